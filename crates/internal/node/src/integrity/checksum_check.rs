//! Asks the other members for their running checksums, when one of them seems to differ.
//!
//! Anybody can claim a different checksum in a message. Therefore that only starts a poll, and only the responses to
//! this member's own calls count.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;

use super::{Checker, Evidence, Poll, Tally, ids};

impl Checker {
    /// Polls the voters whenever a member claims another checksum, and for as long as the data is disputed. Never
    /// returns.
    pub(crate) async fn run_checksum_polls(self: Arc<Self>) {
        loop {
            self.integrity.checksums.mismatch.notified().await;
            self.compare_checksums().await;
            // Limits the work that forged messages can cause.
            sleep(self.local.settings.election_timeout).await;
        }
    }

    /// Polls the voters, and reports the result as evidence. Returns false if it is inconclusive: no voter differs, but
    /// neither a majority nor the leader agrees. Cancel safe.
    pub(crate) async fn compare_checksums(&self) -> bool {
        let Checker {
            local,
            integrity,
            replication,
            ..
        } = self;
        let Some(own) = integrity.checksums.newest() else {
            return false;
        };
        let id = local.id();
        let index = own.index;
        let members = local.view().members().clone();
        let mut poll = Poll::new(&members, id, own.checksum);
        let ask = |voter| async move { (voter, replication.backend.checksum(voter, index).await) };
        let mut responses: FuturesUnordered<_> = members
            .voters()
            .filter(|voter| *voter != id)
            .map(ask)
            .collect();
        let deadline = Instant::now() + 2 * local.settings.election_timeout;
        while matches!(poll.tally(), Tally::Open | Tally::Disputed(_))
            && let Ok(Some((voter, response))) = timeout_at(deadline, responses.next()).await
        {
            if let Ok(Some(checksum)) = response {
                poll.add(voter, checksum);
            }
        }
        let differing = poll.differing();
        if !differing.is_empty() {
            local.metrics.corruption.different.inc();
            if poll.tally() == Tally::Confirmed {
                warn!(
                    index,
                    members = ids(&differing),
                    "other members have different data than the majority"
                );
            }
        }
        integrity.observe(Evidence::Checksums(index, poll.tally()));
        if integrity.is_disputed() {
            integrity.checksums.mismatch.notify_one();
        }
        poll.tally() != Tally::Open
            || local
                .raft_status
                .borrow()
                .leader
                .is_some_and(|leader| poll.agrees(leader))
    }
}
