//! Decides which store a member receives. It has room for one at a time, and a dead transfer mustn't keep out a live one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

/// The precedence of a transfer. It gives way to a later one of at least the same rank: a leader sends one store at a
/// time, and a member requests one at a time, so an earlier transfer of equal rank has been given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) term: u64,
    pub(super) initiator: Initiator,
}

/// The member that has started a transfer. Both may repeat theirs, so with equal ranks neither would ever finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Initiator {
    Receiver,
    Leader,
}

/// The room for one incoming store.
pub(super) struct StoreSlot {
    permits: Arc<Semaphore>,
    /// The last transfer that was admitted. Its token is cancelled once it has ended or must give way.
    newest: Mutex<Option<(Rank, CancellationToken)>>,
}

/// Keeps transfers of a lower rank out, until it is dropped.
pub(super) struct Claim {
    superseded: CancellationToken,
    _ended: DropGuard,
}

impl StoreSlot {
    pub(super) fn new() -> StoreSlot {
        StoreSlot {
            permits: Arc::new(Semaphore::new(1)),
            newest: Mutex::default(),
        }
    }

    /// Asks the current transfer to give way, and waits for its permit. A store that has arrived completely keeps the
    /// permit until it is installed or rejected. Cancel safe.
    ///
    /// # Errors
    /// Fails if another transfer takes precedence, or if the permit isn't free within `time_limit`.
    pub(super) async fn claim(
        &self,
        rank: Rank,
        time_limit: Duration,
    ) -> Result<(Claim, OwnedSemaphorePermit), Status> {
        let claim = self.supersede(rank)?;

        let acquiring = timeout(time_limit, self.permits.clone().acquire_owned());
        match claim.unless_superseded(acquiring).await? {
            Ok(Ok(permit)) => Ok((claim, permit)),
            _ => Err(busy_status()),
        }
    }

    fn supersede(&self, rank: Rank) -> Result<Claim, Status> {
        let mut newest = self.newest.lock();
        if let Some((current_rank, current)) = &*newest {
            if *current_rank > rank && !current.is_cancelled() {
                return Err(busy_status());
            }
            current.cancel();
        }

        let superseded = CancellationToken::new();
        *newest = Some((rank, superseded.clone()));
        Ok(Claim {
            _ended: superseded.clone().drop_guard(),
            superseded,
        })
    }
}

impl Claim {
    /// Waits for `future`, or drops it and fails once this transfer must give way.
    pub(super) async fn unless_superseded<T>(
        &self,
        future: impl Future<Output = T>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            () = self.superseded.cancelled() => Err(busy_status()),
            output = future => Ok(output),
        }
    }
}

fn busy_status() -> Status {
    Status::unavailable("stentor: this member is receiving another store")
}

#[cfg(test)]
mod tests {
    use super::Initiator::{Leader, Receiver};
    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    fn rank(term: u64, initiator: Initiator) -> Rank {
        Rank { term, initiator }
    }

    #[test]
    fn a_transfer_gives_way_unless_it_has_the_higher_rank() {
        for (later, wins) in [
            (rank(4, Leader), false),
            (rank(5, Receiver), false),
            (rank(5, Leader), true),
            (rank(6, Receiver), true),
        ] {
            let slot = StoreSlot::new();
            let first = slot.supersede(rank(5, Leader)).unwrap();
            assert_eq!(slot.supersede(later).is_ok(), wins, "{later:?}");
            assert_eq!(first.superseded.is_cancelled(), wins, "{later:?}");

            drop(first);
            assert!(slot.supersede(rank(1, Receiver)).is_ok());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_transfer_begins_while_a_store_is_installed() {
        let slot = StoreSlot::new();
        let (_, installing) = slot.claim(rank(5, Leader), LIMIT).await.unwrap();
        assert!(slot.claim(rank(6, Leader), LIMIT).await.is_err());

        drop(installing);
        assert!(slot.claim(rank(6, Leader), LIMIT).await.is_ok());
    }
}
