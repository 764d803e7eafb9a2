//! Tells the parts of a member about applied entries that change more than keys.
//!
//! The applier derives an [`Effect`] from each such entry and passes it to all [`EffectListener`]s. It does so in the
//! order of the log, after the store has published the entry's group, and before any proposer of that group gets a
//! response. A client that has its response can therefore renew its new lease or use its new token at once.

use stentor_proto::storagepb::{AuthChange, Login, auth_change::Change, log_entry::Op};
use stentor_state::StateStore;
use tokio::sync::watch;

/// A change of the replicated state that other parts of the member react to.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Effect<'a> {
    LeaseGranted {
        id: i64,
        ttl_seconds: i64,
    },
    LeaseRevoked {
        id: i64,
    },
    LoggedIn(&'a Login),
    /// Users, roles or authentication were changed.
    AccountsChanged,
    MembersChanged,
    Compacted,
    /// A freeze may have begun or ended.
    FreezeChanged,
    /// A lineage has begun after a restore or a fork, which may have compacted all history.
    LineageBegun,
    /// The store was replaced by that of another member, so anything may have changed.
    StoreReplaced,
}

impl Effect<'_> {
    /// Returns the effect of an operation that has succeeded. Writes of keys have none: watchers observe the store.
    pub(crate) fn of(op: &Op) -> Option<Effect<'_>> {
        match op {
            Op::LeaseGrant(grant) => Some(Effect::LeaseGranted {
                id: grant.id,
                ttl_seconds: grant.ttl,
            }),
            Op::LeaseRevoke(revoke) => Some(Effect::LeaseRevoked { id: revoke.id }),
            Op::Auth(AuthChange {
                change: Some(Change::Login(login)),
            }) => Some(Effect::LoggedIn(login)),
            Op::Auth(_) => Some(Effect::AccountsChanged),
            Op::Member(_) => Some(Effect::MembersChanged),
            Op::Compact(_) => Some(Effect::Compacted),
            Op::Freeze(_) => Some(Effect::FreezeChanged),
            Op::BeginLineage(_) => Some(Effect::LineageBegun),
            Op::Put(_)
            | Op::DeleteRange(_)
            | Op::Txn(_)
            | Op::Relayed(_)
            | Op::LeaseCheckpoint(_)
            | Op::BeginEpoch(_)
            | Op::ClockJump(_)
            | Op::JournalCursor(_)
            | Op::Alarm(_) => None,
        }
    }
}

/// A part of the member that reacts to effects.
pub(crate) trait EffectListener: Send + Sync {
    /// Reacts to an effect, which `store` already contains. All writes wait meanwhile, so this must not block.
    fn notify(&self, effect: Effect<'_>, store: &StateStore);

    /// [Audits](stentor_conventions::invariants) what the listener has derived from `store`. Called after the last effect
    /// of a group, since the store is ahead of the listener until then.
    fn audit(&self, _store: &StateStore) {}
}

/// A listener that wakes tasks, which then read the store themselves.
pub(crate) struct Signal {
    is_relevant: fn(Effect<'_>) -> bool,
    changed: watch::Sender<()>,
}

impl Signal {
    pub(crate) fn new(is_relevant: fn(Effect<'_>) -> bool) -> Signal {
        Signal {
            is_relevant,
            changed: watch::Sender::default(),
        }
    }

    /// Returns a receiver that is notified of later effects. It is closed when the signal is dropped.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

impl EffectListener for Signal {
    fn notify(&self, effect: Effect<'_>, _: &StateStore) {
        if (self.is_relevant)(effect) {
            self.changed.send_replace(());
        }
    }
}
