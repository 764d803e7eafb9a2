//! Checks before a promotion. They change nothing, and clients continue meanwhile.

use std::time::Duration;

use stentor_client::raw::{self, Client};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::{MemberListRequest, RangeRequest, ResponseHeader, StatusRequest};
use stentor_proto::relaypb;
use stentor_proto::relaypb::status_response::State;
use tokio::time::timeout;

use super::error::PromoteError;
use super::fence;
use crate::relay::Relay;

/// Maximum time for the copy to reach a revision of the source.
const CATCH_UP_TIME: Duration = Duration::from_secs(3);

/// Checks that the local store could accept writes.
pub(super) fn local(relay: &Relay) -> Result<(), PromoteError> {
    let view = relay.node().view();
    let used = view.used_bytes();
    let quota = relay.node().writes.quota_bytes();
    if !relay.source().prefix().is_empty() {
        Err(PromoteError::Prefix)
    } else if view.compacted().is_none() {
        Err(PromoteError::Behind)
    } else if view.all_alarms().next().is_some() {
        Err(PromoteError::OwnAlarm)
    } else if quota > 0 && used >= quota {
        Err(PromoteError::Quota { used, quota })
    } else {
        Ok(())
    }
}

/// Checks that the source can be fenced. Returns the number of its members, and warnings for the operator.
pub(super) async fn source(relay: &Relay, source: &Client) -> Result<(usize, Vec<String>), PromoteError> {
    match source.call(relaypb::StatusRequest {}).await {
        Ok(status) if status.state() != State::Promoted => return Err(PromoteError::SourceIsRelay),
        // etcd doesn't know the method, and other members of Stentor refuse it.
        Ok(_) | Err(raw::Error::Server { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    fence::check(source, None).await?;
    let members = source.call(MemberListRequest { linearizable: false }).await?.members;
    let theirs = members.iter().filter(|member| !member.is_learner).count();
    let ours = relay.node().view().members().voters().count();
    let warning =
        (ours < theirs).then(|| format!("the source has {theirs} voting members, but this cluster has {ours}"));
    Ok((members.len(), Vec::from_iter(warning)))
}

/// Returns a warning if the source may stop checking permissions when an alarm is raised.
pub(super) async fn permissions_while_fenced(source: &Client) -> raw::Result<Option<String>> {
    let version = source.call(StatusRequest {}).await?.version;
    let is_affected = version.starts_with("3.4.") || version.starts_with("3.5.");
    Ok(is_affected.then(|| {
        format!(
            "etcd {version} may let any client manage users while it has an alarm: block its clients, or stop it soon"
        )
    }))
}

/// Waits until the copy has everything that the source has now. Returns the header of the source's answer.
pub(super) async fn catch_up(relay: &Relay, source: &Client) -> Result<ResponseHeader, PromoteError> {
    // Read this before asking. The copy may overtake the answer, which would then look like that of a restored source.
    let copied = relay.revision();
    let request = RangeRequest { key: relay.source().first_key(), count_only: true, ..RangeRequest::default() };
    let header = source.call(request).await?.header.unwrap_or_default();
    let newest = Revision::new(header.revision).unwrap_or_default();
    if header.cluster_id != relay.node().identity().cluster_id || newest < copied {
        return Err(PromoteError::Differs("its history".to_owned()));
    }
    timeout(CATCH_UP_TIME, relay.reached(newest)).await.map_err(|_| PromoteError::Behind)?;
    Ok(header)
}
