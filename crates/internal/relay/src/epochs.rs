//! Copies the epochs and skips of the source, so that clients can tell at a relay what they could tell at the source.

use stentor_client::ErrorKind;
use stentor_mvcc::Skips;
use stentor_proto::Revision;
use stentor_proto::introspectionpb::{EpochsRequest, EpochsResponse};
use stentor_proto::storagepb::{EpochsRecord, Relayed};

use crate::copy::{self, CopyError};
use crate::list::AttemptError;
use crate::relay::Relay;
use crate::source::SourceCluster;

impl SourceCluster {
    /// Returns all epochs and skips of the source. There are none if it is etcd, or an older release.
    async fn epochs(&self) -> stentor_client::Result<EpochsResponse> {
        match self.client().raw_read(EpochsRequest::default()).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(EpochsResponse::default()),
            epochs => epochs,
        }
    }

    /// Returns the revisions that the source has jumped over.
    pub(crate) async fn skips(&self) -> stentor_client::Result<Skips> {
        if self.newest().await?.epoch() == 0 {
            return Ok(Skips::default());
        }
        Ok(Skips::new(&self.epochs().await?.skips))
    }
}

/// Like [`copy()`], for the source's current epoch. A read names that even if a watch doesn't.
pub(crate) async fn copy_current(relay: &Relay, revision: Revision) -> Result<(), AttemptError> {
    let epoch = relay.source().newest().await?.epoch();
    copy(relay, epoch, revision).await
}

/// Makes sure that the copy has the epoch which the source has named for a revision. Call it before the copy advances
/// to that revision.
///
/// `epoch` is 0 if the source has named none. A relay does that for the changes that it passes on without having them.
pub(crate) async fn copy(
    relay: &Relay,
    epoch: u64,
    revision: Revision,
) -> Result<(), AttemptError> {
    let is_known = match epoch {
        0 => relay.node().view().epoch() == 0,
        epoch => relay.node().view().has_epoch(epoch),
    };
    if is_known {
        return Ok(());
    }

    let of_source = relay.source().epochs().await?;
    if of_source.header.is_none() {
        return Ok(());
    }
    if epoch != 0 && !of_source.continues(epoch, revision) {
        return Err(CopyError::Restored(revision).into());
    }

    let record = EpochsRecord {
        epochs: of_source.epochs,
        skips: of_source.skips,
        ..EpochsRecord::default()
    };
    let entry = Relayed {
        epochs: Some(record),
        ..Relayed::default()
    };
    Ok(copy::apply(relay, entry).await?)
}
