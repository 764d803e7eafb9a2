//! Tracks whether this member's data can be trusted. See docs/design/integrity.md.
//!
//! - `judge.rs`: turns all evidence into a verdict.
//! - `poll.rs`: counts the members that agree on a checksum or a hash.

mod judge;
mod poll;

use std::mem::discriminant;
use std::sync::Arc;

use prometheus_client::metrics::gauge::Gauge;
use stentor_mvcc::LogPosition;
use tokio::sync::watch;
use tonic::Code;
use tracing::{error, info};

pub(crate) use self::judge::{Account, Evidence, Judge, Promises, Testimony};
use self::judge::{Loss, Verdict};
pub(crate) use self::poll::{Poll, Tally, ids};
use crate::metrics::CorruptionMetrics;
use crate::proposals::Halt;
use crate::wait::{until, until_found};

/// A defect in this member's data. Unless it passes, the member must [`rejoin`](crate::Rejoin) its cluster
/// without this data.
///
/// The messages give no advice, since that depends on the cluster and on where the data is stored.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Damage {
    /// The store can't be read, or contradicts itself.
    #[error(transparent)]
    Store(stentor_mvcc::Error),
    /// The log can't be read, or contradicts itself.
    #[error(transparent)]
    Log(Arc<dyn std::error::Error + Send + Sync>),
    /// The program that provides the [`Storage`](crate::Storage) has found damaged files.
    #[error(transparent)]
    Files(Arc<dyn std::error::Error + Send + Sync>),
    /// There is a log, but the store is missing or empty.
    #[error("the store is missing or empty, although this member has a log")]
    StoreMissing,
    /// The store was damaged, and no member has sent another in [time](crate::Settings::repair_patience).
    #[error("no other member can replace the damaged store, so it is checked again")]
    Unreplaced,
    /// The store had a log, which is missing now.
    #[error("the log of this store is missing")]
    LogMissing,
    /// The log belongs to a different store.
    #[error("the log belongs to another store, such as another member's or an earlier one")]
    LogOfAnother,
    /// The log doesn't continue the store: one of them is an older copy, or incomplete.
    #[error(
        "the store has applied entry {} of term {}, which is not in the log: that begins after entry {} and ends with \
         entry {} of term {}",
        .applied.index, .applied.term, .start.index, .last.index, .last.term
    )]
    Apart {
        /// Position of the store.
        applied: LogPosition,
        /// Position before the first entry of the log.
        start: LogPosition,
        /// Position of the last entry of the log.
        last: LogPosition,
    },
    /// The data and the flags describe different members of this cluster.
    #[error("the data belongs to member {owner:x}, but the name and the URLs are those of member {own:x}")]
    OfAnotherMember {
        /// Id of the member that wrote the data.
        owner: u64,
        /// Id of the member that the flags describe.
        own: u64,
    },
    /// There is no data, but the other members know that this one has run before.
    #[error("this member has been part of its cluster before, but has no data")]
    Empty,
    /// A majority of the voters agrees on other data.
    #[error("the data of this member differs from that of the majority ({majority}) in the {what}")]
    Diverged {
        /// The checksum or hash that was compared.
        what: String,
        /// Ids of the members of that majority.
        majority: String,
    },
    /// A majority follows a leader whose log contradicts that of this member.
    #[error(
        "the majority around leader {leader:x} has continued without writes that this member has, since one of them went \
         back to an older copy of its data"
    )]
    Conflict {
        /// Id of the leader.
        leader: u64,
    },
}

/// Collects the evidence about a member's data, and takes the member out of service if that is necessary.
#[derive(Debug)]
pub struct Integrity {
    /// Subscribers are woken only when the verdict changes.
    judge: watch::Sender<Judge>,
    is_damaged: Gauge,
    /// Calls read this without a lock.
    is_disputed: Gauge,
}

impl Integrity {
    /// Status of calls to a damaged member. With this code, clients try another member.
    pub const REFUSAL: (Code, &str) = (Code::Unavailable, "stentor: the data of this member is damaged");

    /// Status of calls for keys while the data is [disputed](Integrity::is_disputed).
    pub const DISPUTE: (Code, &str) =
        (Code::Unavailable, "stentor: the members have different data, and no majority shows which is right");

    pub(crate) fn new(judge: Judge, metrics: &CorruptionMetrics) -> Integrity {
        metrics.damaged.set(0);
        metrics.disputed.set(0);
        Integrity {
            judge: watch::Sender::new(judge),
            is_damaged: metrics.damaged.clone(),
            is_disputed: metrics.disputed.clone(),
        }
    }

    /// Returns the judge. Evidence waits while it is borrowed, so don't use the store or the log meanwhile.
    pub(crate) fn judge(&self) -> watch::Ref<'_, Judge> {
        self.judge.borrow()
    }

    /// Passes evidence to the judge, and announces a new verdict.
    pub(crate) fn weigh(&self, evidence: Evidence) {
        self.judge.send_if_modified(|judge| {
            let before = discriminant(&judge.verdict());
            judge.weigh(evidence);
            let verdict = judge.verdict();
            self.is_damaged.set(matches!(verdict, Verdict::Damaged(_) | Verdict::Outdated(_)).into());
            self.is_disputed.set(judge.is_disputed().into());
            let is_new = discriminant(&verdict) != before;
            if is_new {
                log(verdict);
            }
            is_new
        });
    }

    /// Returns whether another voter has different data, while no majority shows which is right. The member then serves
    /// no keys and sends no snapshot, but keeps its files and its place in the cluster.
    pub fn is_disputed(&self) -> bool {
        self.is_disputed.get() != 0
    }

    /// Waits until the data is disputed. Cancel safe.
    pub fn disputed(&self) -> impl Future<Output = ()> + Send + use<> {
        until(self.judge.subscribe(), Judge::is_disputed)
    }

    /// Reports damage. From now on, the member gives no data to clients or other members, and is not ready. A leader
    /// asks another voter to take over. Then the member sends no more Raft messages.
    ///
    /// The first report is kept as the cause. This doesn't block, and may be called from any thread.
    pub fn report(&self, damage: Damage) {
        self.weigh(Evidence::Damage(damage));
    }

    /// Refuses to use damaged data.
    ///
    /// # Errors
    /// Returns [`Halt::Damaged`] if damage was reported.
    pub fn check(&self) -> Result<(), Halt> {
        self.damage().map_or(Ok(()), |damage| Err(Halt::Damaged(damage)))
    }

    /// Returns the damage, if any was reported.
    pub fn damage(&self) -> Option<Damage> {
        self.judge().damage().cloned()
    }

    /// Waits until damage is reported. Cancel safe.
    pub fn damaged(&self) -> impl Future<Output = Damage> + Send + use<> {
        until_found(self.judge.subscribe(), |judge| judge.damage().cloned())
    }
}

fn log(verdict: Verdict) {
    match verdict {
        Verdict::Sound => info!("the data of this member is no longer in question: it takes part again"),
        Verdict::Disputed(members) => error!(
            members = ids(&members),
            "this member has different data than others, and no majority shows which is right: it serves no keys until \
             one does. Start the members that are down. If all are running, see \"When a member's data differs\" in \
             docs/guides/recovery.md"
        ),
        Verdict::Outdated(Loss { witness, index }) => error!(
            witness = ids(&[witness]),
            lost_entry = index,
            help = "start the members that are down, even with empty disks, and read their logs. If that doesn't help, \
                    see `Other failures` in docs/guides/recovery.md",
            "this member has an older copy of its data: it catches up once the others have a leader, or all voters answer"
        ),
        Verdict::Damaged(damage) => error!(error = %damage, "the data of this member is damaged: it stops serving"),
    }
}
