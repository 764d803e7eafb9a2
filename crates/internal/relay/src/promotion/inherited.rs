//! Releases the leases that a promoted cluster has inherited.
//!
//! The fenced source still confirms renewals, so its clients believe that they hold their locks. An inherited lease
//! therefore doesn't expire here until it has expired there. Only an answer of the source can show that: while it is
//! unreachable, its clients may still reach it. Each member that knows the source asks it, whether it leads or not.
//!
//! An election at the source revives its expired leases. Stentor then refuses to renew them, but etcd doesn't.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use stentor_mvcc::LeaseId;
use stentor_proto::etcdserverpb::LeaseTimeToLiveRequest;
use stentor_proto::storagepb::LeaseIds;
use stentor_proto::storagepb::promotion_step::Step;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::CONCURRENT_CALLS;
use crate::relay::Relay;

/// Pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(250);

/// Maximum number of leases in a round.
const ROUND_LEASES: usize = 4_096;

/// Maximum time for a round, and the delay before a question without an answer is repeated.
const ROUND_TIME: Duration = Duration::from_secs(2);

/// Maximum time between two questions for a lease.
const MAX_DELAY_SECONDS: u64 = 3600;

/// Time between warnings while the source doesn't answer.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The state of a lease at the source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    /// The lease can no longer be renewed.
    Expired,
    /// Unless it is renewed, it expires within this time.
    Lasts(Duration),
}

impl Relay {
    /// Returns whether the source from which this cluster has inherited leases still answers. Cancel safe.
    pub(crate) async fn former_source_answers(&self) -> bool {
        // No lease has this id.
        matches!(timeout(ROUND_TIME, ask(self, 0)).await, Ok(Some(_)))
    }
}

/// Releases each inherited lease when it has expired at the source. Returns when none is left.
pub(crate) fn release(relay: &Relay) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let node = relay.node();
        let start = Instant::now();
        let mut queue: BinaryHeap<_> = node.view().leases().inherited().map(|id| Reverse((start, id.get()))).collect();
        let is_inherited = |id: &i64| LeaseId::new(*id).is_some_and(|id| node.view().leases().is_inherited(id));
        let mut warned_at: Option<Instant> = None;
        while node.view().leases().inherited().len() > 0 {
            let now = Instant::now();
            let due = std::iter::from_fn(|| queue.peek().is_some_and(|next| next.0.0 <= now).then(|| queue.pop())?);
            let due: Vec<i64> = due.map(|Reverse((_, id))| id).filter(is_inherited).take(ROUND_LEASES).collect();
            let answers = ask_all(relay, due.clone()).await;
            for id in &due {
                // An expired lease stays in the queue, in case its release fails.
                let delay = if let Some(Answer::Lasts(time)) = answers.get(id) { *time } else { ROUND_TIME };
                queue.push(Reverse((Instant::now() + delay, *id)));
            }
            if !due.is_empty() && answers.is_empty() && warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                warned_at = Some(now);
                warn!(
                    leases = node.view().leases().inherited().len(),
                    "inherited leases don't expire, since the fenced source doesn't answer and its clients may still \
                     renew them: once it has stopped for good, run `stentorctl relay detach`"
                );
            }
            let ids: Vec<i64> = due.into_iter().filter(|id| answers.get(id) == Some(&Answer::Expired)).collect();
            if !ids.is_empty()
                && let Err(error) = node.promotion.advance(Step::Release(LeaseIds { ids })).await
            {
                debug!(%error, "can't release inherited leases: retrying");
            }
            sleep(PAUSE).await;
        }
        info!("no lease depends on the source any more");
    })
}

/// Returns the answers that arrive in time.
async fn ask_all(relay: &Relay, ids: Vec<i64>) -> HashMap<i64, Answer> {
    let answers = stream::iter(ids).map(|id| async move { Some((id, ask(relay, id).await?)) });
    answers
        .buffer_unordered(CONCURRENT_CALLS)
        .take_until(sleep(ROUND_TIME))
        .filter_map(std::future::ready)
        .collect()
        .await
}

/// Returns `None` unless the fenced source answers. Its address may belong to another cluster by now.
async fn ask(relay: &Relay, id: i64) -> Option<Answer> {
    let lease = relay.source().client().pooled_read(LeaseTimeToLiveRequest { id, keys: false }).await.ok()?;
    let header = lease.header?;
    let fenced = (relay.node().identity().cluster_id, relay.promotion().state().revision);
    // The TTL is rounded towards zero, so a lease with 0 may still be renewed.
    ((header.cluster_id, header.revision) == fenced).then(|| match u64::try_from(lease.ttl) {
        Ok(ttl) => {
            Answer::Lasts(Duration::from_secs(ttl.min(lease.granted_ttl.unsigned_abs()).min(MAX_DELAY_SECONDS) + 1))
        }
        Err(_) => Answer::Expired,
    })
}
