//! Asks the other members for their running checksums, when one of them seems to differ.
//!
//! Anybody can claim a different checksum in a message. Therefore that only starts a poll, and only the answers to this
//! member's own calls count.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;

use crate::integrity::{Evidence, Poll, Tally, ids};
use crate::node::{Local, Node};
use crate::replication::Backend;

/// Polls the voters whenever the checksum is in doubt, and for as long as it is disputed. Never returns.
pub(crate) async fn settle_doubts(node: Arc<Node>) {
    let local = &node.local;
    loop {
        local.checksums.doubted.notified().await;
        compare_checksums(local, &node.replication.backend).await;
        // Limits the work that forged messages can cause.
        sleep(local.settings.election_timeout).await;
    }
}

/// Polls the voters, and reports the result as evidence. Returns false if that tells nothing: no voter differs, but
/// neither a majority nor the leader agrees. Cancel safe.
pub(crate) async fn compare_checksums(local: &Local, backend: &Arc<dyn Backend>) -> bool {
    let Some(own) = local.checksums.newest() else { return false };
    let id = local.id();
    let index = own.index;
    let members = local.view().members().clone();
    let mut poll = Poll::new(&members, id, own.checksum);
    let ask = |voter| async move { (voter, backend.checksum(voter, index).await) };
    let mut answers: FuturesUnordered<_> = members.voters().filter(|voter| *voter != id).map(ask).collect();
    let deadline = Instant::now() + 2 * local.settings.election_timeout;
    while matches!(poll.tally(), Tally::Open | Tally::Disputed(_))
        && let Ok(Some((voter, answer))) = timeout_at(deadline, answers.next()).await
    {
        if let Ok(Some(checksum)) = answer {
            poll.add(voter, checksum);
        }
    }
    let differing = poll.differing();
    if !differing.is_empty() {
        local.metrics.corruption.different.inc();
        if poll.tally() == Tally::Confirmed {
            warn!(index, members = ids(&differing), "other members have different data than the majority");
        }
    }
    local.integrity.weigh(Evidence::Checksums(index, poll.tally()));
    if local.integrity.is_disputed() {
        local.checksums.doubted.notify_one();
    }
    poll.tally() != Tally::Open || local.raft_status.borrow().leader.is_some_and(|leader| poll.agrees(leader))
}
