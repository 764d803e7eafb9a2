//! Asks Stentor whether it still has the history that the client has seen. See docs/design/rollbacks.md.
//!
//! A store that has gone back in time keeps its cluster id, and its revision may have passed the client's again. But the
//! client also knows an *epoch* whose history includes its revision, and the store knows where each of its epochs ends.

use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::introspectionpb::{EpochsRequest, EpochsResponse};

use crate::keyspace::revision;
use crate::kv::ReadPoint;
use crate::transport::{Core, Purpose, RetryRule, Timeouts};
use crate::{Error, ErrorKind, Result, Revision};

/// The state of a store after a linearizable read.
#[derive(Clone, Debug)]
pub(crate) struct StoreState {
    pub(crate) header: ResponseHeader,
    /// `None` if the header tells all that can be known.
    pub(crate) epochs: Option<EpochsResponse>,
}

impl StoreState {
    /// Completes the header of a read, so that these points can be [checked](Self::check). That takes a call only if
    /// the store has another epoch than one of them.
    pub(crate) async fn for_points(
        core: &Core,
        timeouts: Timeouts,
        header: ResponseHeader,
        points: &[ReadPoint],
    ) -> Result<StoreState> {
        let doubtful = points
            .iter()
            .filter(|point| header.has_other_epoch_than(point.epoch));
        let epochs = match doubtful.map(|point| point.revision).min() {
            Some(oldest) => list_epochs(core, timeouts, header.cluster_id, oldest).await?,
            None => None,
        };
        Ok(StoreState { header, epochs })
    }

    /// Returns the store's newest revision.
    pub(crate) fn revision(&self) -> Revision {
        revision(self.header.revision)
    }

    /// Fails if the store has left the epoch of a point before the revision of that point.
    pub(crate) fn check(&self, point: ReadPoint) -> Result<()> {
        if self.header.has_other_epoch_than(point.epoch)
            && let Some(epochs) = &self.epochs
            && !epochs.continues(point.epoch, point.revision)
        {
            let text = format!(
                "the changes up to revision {} are not those seen before",
                point.revision
            );
            return Err(Error::history_reset(self.header.cluster_id, text));
        }
        Ok(())
    }
}

/// Returns the epochs of a cluster from a revision on, or `None` if the call has reached an older release.
async fn list_epochs(
    core: &Core,
    timeouts: Timeouts,
    cluster: u64,
    from: Revision,
) -> Result<Option<EpochsResponse>> {
    let request = EpochsRequest {
        revision: from.get(),
    };
    let call = core.call_within(timeouts, Purpose::Call, RetryRule::Always, request);

    match call.await.map(|completed| completed.response) {
        Ok(epochs) if epochs.header.unwrap_or_default().cluster_id == cluster => Ok(Some(epochs)),
        Ok(_) => Err(Error::with(
            ErrorKind::Unavailable,
            "the cluster was replaced between two calls",
        )),
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(None),
        Err(error) => Err(error),
    }
}
