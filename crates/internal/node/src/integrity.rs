//! Tracks whether this member's data can be trusted. See docs/design/integrity.md.

use std::sync::Arc;

use prometheus_client::metrics::gauge::Gauge;
use stentor_mvcc::LogPosition;
use tokio::sync::watch;
use tonic::Code;
use tracing::error;

use crate::metrics::CorruptionMetrics;
use crate::proposals::Halt;

/// A defect in this member's data. A restart doesn't help: the member must [`rejoin`](crate::rejoin) its cluster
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
    /// This member lacks entries that another member saw it acknowledge.
    #[error("member {witness:x} knows that this member once had log entry {held}, but its log ends with entry {last}")]
    Forgotten {
        /// Id of the other member.
        witness: u64,
        /// Index of an entry that this member had.
        held: u64,
        /// Index of the last entry of the log.
        last: u64,
    },
    /// A majority of the voters agrees on other data.
    #[error("the data of this member differs from that of the majority ({majority}) in the {what}")]
    Diverged {
        /// The checksum or hash that was compared.
        what: String,
        /// Ids of the members of that majority.
        majority: String,
    },
    /// The leader lacks an entry that is committed here.
    #[error("log entry {index} is committed here, but the leader {leader:x} has a different one")]
    Conflict {
        /// Id of the leader.
        leader: u64,
        /// Index of the entry.
        index: u64,
    },
}

/// Takes a member out of service once its data is known to be damaged.
#[derive(Debug)]
pub struct Integrity {
    damage: watch::Sender<Option<Damage>>,
    is_damaged: Gauge,
    disputed: watch::Sender<bool>,
    /// A copy of `disputed` that calls can read without a lock.
    is_disputed: Gauge,
}

impl Integrity {
    /// Status of calls to a damaged member. With this code, clients try another member.
    pub const REFUSAL: (Code, &str) = (Code::Unavailable, "stentor: the data of this member is damaged");

    /// Status of calls for keys while the data is [disputed](Integrity::is_disputed).
    pub const DISPUTE: (Code, &str) =
        (Code::Unavailable, "stentor: the members have different data, and no majority shows which is right");

    pub(crate) fn new(metrics: &CorruptionMetrics) -> Integrity {
        let (is_damaged, is_disputed) = (metrics.damaged.clone(), metrics.disputed.clone());
        is_damaged.set(0);
        is_disputed.set(0);
        Integrity { damage: watch::Sender::new(None), is_damaged, disputed: watch::Sender::new(false), is_disputed }
    }

    /// Returns whether another voter has different data, while no majority shows which is right. The member then serves
    /// no keys and sends no snapshot, but keeps its files and its place in the cluster.
    pub fn is_disputed(&self) -> bool {
        self.is_disputed.get() != 0
    }

    /// Begins or ends a dispute. Returns whether that is a change.
    pub(crate) fn set_disputed(&self, is_disputed: bool) -> bool {
        self.disputed.send_if_modified(|disputed| {
            self.is_disputed.set(is_disputed.into());
            std::mem::replace(disputed, is_disputed) != is_disputed
        })
    }

    /// Waits until the data is disputed. Cancel safe.
    pub fn disputed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut disputed = self.disputed.subscribe();
        async move {
            if disputed.wait_for(|disputed| *disputed).await.is_err() {
                // The member has ended, which callers learn in other ways.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Reports damage. From now on, the member gives no data to clients or other members, and is not ready. A leader
    /// asks another voter to take over. Then the member sends no more Raft messages.
    ///
    /// The first report is kept as the cause. This doesn't block, and may be called from any thread.
    pub fn report(&self, damage: Damage) {
        self.damage.send_if_modified(|known| {
            let is_first = known.is_none();
            if is_first {
                error!(error = %damage, "the data of this member is damaged: it stops serving");
                self.is_damaged.set(1);
                *known = Some(damage);
            }
            is_first
        });
    }

    /// Reports a failure if damage has caused it.
    pub(crate) fn report_halt(&self, halt: &Halt) {
        if let Some(damage) = halt.damage() {
            self.report(damage);
        }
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
        self.damage.borrow().clone()
    }

    /// Waits until damage is reported. Cancel safe.
    pub fn damaged(&self) -> impl Future<Output = Damage> + Send + use<> {
        let mut damage = self.damage.subscribe();
        async move {
            let reported = damage.wait_for(Option::is_some).await.ok().and_then(|damage| damage.clone());
            match reported {
                Some(damage) => damage,
                // The member has ended, which callers learn in other ways.
                None => std::future::pending().await,
            }
        }
    }
}
