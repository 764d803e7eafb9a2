//! Chooses the members to read history from. Each keeps compacted history for itself, so one with a new disk has less.

use std::slice;
use std::time::Duration;

use futures::future::join_all;
use stentor_proto::etcdserverpb::StatusRequest;
use stentor_proto::introspectionpb::{MemberProgress, ReplicationRequest};
use tokio::time::timeout;

use crate::session::Session;

/// Maximum time for each of the two steps of the choice. A member waits a second for others that don't respond.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

impl Session {
    /// Returns these settings with only the endpoints whose history goes back furthest. Keeps all endpoints if no member
    /// lacks history or if that can't be found out, so that the command itself reports any failure.
    pub(crate) async fn with_longest_history(&self) -> Session {
        let mut session = self.clone();
        if self.endpoints.len() > 1
            && let Some(endpoints) = choose_endpoints(self).await
        {
            session.endpoints = endpoints;
        }
        session
    }
}

async fn choose_endpoints(session: &Session) -> Option<Vec<String>> {
    let asking = async {
        let client = session.connect().await?;
        client.call(ReplicationRequest { details: true }).await
    };
    let cluster = timeout(STEP_TIMEOUT, asking).await.ok()?.ok()?;
    if !cluster.members.iter().any(|member| member.lacks_history) {
        return None;
    }

    let cluster_id = cluster.header?.cluster_id;
    let members = &cluster.members;
    let starts = session.endpoints.iter().map(|endpoint| async move {
        let id = voter_at(session, endpoint, cluster_id).await?;
        Some((history_start(members, id)?, endpoint.clone()))
    });
    let mut starts: Vec<_> = join_all(starts).await.into_iter().flatten().collect();

    let earliest = starts.iter().map(|(start, _)| *start).min()?;
    starts.retain(|(start, _)| *start == earliest);
    Some(starts.into_iter().map(|(_, endpoint)| endpoint).collect())
}

/// Returns the id of the voter of this cluster that responds at an endpoint, which needn't be one of its client URLs.
async fn voter_at(session: &Session, endpoint: &String, cluster_id: u64) -> Option<u64> {
    let asking = async {
        let client = session.connect_once(slice::from_ref(endpoint)).await?;
        client.call(StatusRequest {}).await
    };
    let status = timeout(STEP_TIMEOUT, asking).await.ok()?.ok()?;
    let header = status.header?;
    (header.cluster_id == cluster_id && !status.is_learner).then_some(header.member_id)
}

fn history_start(members: &[MemberProgress], id: u64) -> Option<i64> {
    let member = members.iter().find(|member| member.id == id)?;
    let start = member.details.as_ref()?.history_start_revision;
    (start > 0).then_some(start)
}
