//! Asks the other members for their running checksums, when one of them seems to differ.
//!
//! Anybody can claim a different checksum in a message. Such a claim therefore only makes this member ask the
//! voters, and only the responses to its own calls count.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;

use super::{Checker, ChecksumMark, Evidence, HashVotes, Tally, ids};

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
        let Some(own_mark) = self.integrity.checksums.newest() else {
            return false;
        };
        let votes = self.poll_voters(own_mark).await;

        let differing = votes.differing();
        if !differing.is_empty() {
            self.local.metrics.corruption.different.inc();
            if votes.tally() == Tally::Confirmed {
                warn!(
                    index = own_mark.index,
                    members = ids(&differing),
                    "other members have different data than the majority"
                );
            }
        }

        self.integrity
            .observe(Evidence::Checksums(own_mark.index, votes.tally()));
        if self.integrity.is_disputed() {
            // Only another poll can end the dispute.
            self.integrity.checksums.mismatch.notify_one();
        }

        let leader = self.local.raft_status.borrow().leader;
        votes.tally() != Tally::Open || leader.is_some_and(|leader| votes.agrees(leader))
    }

    /// Asks the other voters for their checksums after the entry of `own_mark`. Returns once a majority agrees, all have
    /// responded, or two election timeouts have passed.
    async fn poll_voters(&self, own_mark: ChecksumMark) -> HashVotes {
        let id = self.local.id();
        let members = self.local.view().members().clone();
        let backend = &self.replication.backend;
        let mut responses: FuturesUnordered<_> = members
            .voters()
            .filter(|voter| *voter != id)
            .map(|voter| async move { (voter, backend.checksum(voter, own_mark.index).await) })
            .collect();

        let mut votes = HashVotes::new(&members, id, own_mark.checksum);
        let deadline = Instant::now() + 2 * self.local.settings.election_timeout;
        while matches!(votes.tally(), Tally::Open | Tally::Disputed(_))
            && let Ok(Some((voter, response))) = timeout_at(deadline, responses.next()).await
        {
            if let Ok(Some(checksum)) = response {
                votes.add(voter, checksum);
            }
        }
        votes
    }
}
