//! Proposals that wait for their responses.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use stentor_proto::EtcdError;
use stentor_proto::bug;
use stentor_proto::log_entry::{self, ProposalId};
use stentor_proto::storagepb::LogEntry;
use stentor_state::Outcome;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::stamps::{Stage, Stamps};
use crate::error::Halt;

/// Result for a proposer: the store's response, the [work](stentor_mvcc::internal::work) that it took and when it
/// was ready, or the reason why the member has halted.
pub(crate) type Applied = Result<(Outcome, u64, Instant), Halt>;

/// The proposals of this member that have not been applied.
#[derive(Debug)]
pub(crate) struct Pending {
    member_id: u64,
    next: AtomicU64,
    waiting: Mutex<HashMap<u64, Slot>>,
}

/// The state of a proposal while its [`Ticket`] exists.
#[derive(Debug)]
struct Slot {
    /// `None` once the proposal is being applied, or has failed.
    waiting: Option<Waiting>,
    stamps: Stamps,
}

/// Waiting proposal.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// Original entry, which saves decoding it on the member that proposed it.
    pub(crate) entry: Box<LogEntry>,
    pub(crate) response: oneshot::Sender<Applied>,
}

/// Registration of a waiting proposal, which ends when this is dropped. That also adds its steps to the current call.
pub(crate) struct Ticket {
    pending: Arc<Pending>,
    pub(crate) id: ProposalId,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let slot = self.pending.waiting.lock().remove(&self.id.number);
        if let Some(slot) = slot {
            slot.stamps.record();
        }
    }
}

impl Pending {
    /// Creates the table. The first proposal gets the number `first`; earlier runs of the member must not have used
    /// this number or any higher one.
    pub(crate) fn new(member_id: u64, first: u64) -> Pending {
        Pending {
            member_id,
            next: AtomicU64::new(first),
            waiting: Mutex::default(),
        }
    }

    /// Returns the id of the next proposal.
    pub(crate) fn next_id(&self) -> ProposalId {
        ProposalId {
            member_id: self.member_id,
            number: self.next.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Registers a waiting proposal.
    pub(crate) fn wait(
        self: &Arc<Self>,
        id: ProposalId,
        entry: Box<LogEntry>,
        response: oneshot::Sender<Applied>,
    ) -> Ticket {
        let slot = Slot {
            waiting: Some(Waiting { entry, response }),
            stamps: Stamps::default(),
        };
        if self.waiting.lock().insert(id.number, slot).is_some() {
            // The earlier caller is told that the member is stopping.
            bug!("two proposals have the number {}", id.number);
        }
        Ticket {
            pending: self.clone(),
            id,
        }
    }

    /// Returns whether a caller still waits for this proposal.
    pub(crate) fn has(&self, id: ProposalId) -> bool {
        let slots = self.waiting.lock();
        slots
            .get(&id.number)
            .is_some_and(|slot| slot.waiting.is_some())
    }

    /// Returns the id of an encoded entry, if this member has proposed it.
    pub(crate) fn own_id(&self, entry: &Bytes) -> Option<ProposalId> {
        let (id, _) = log_entry::split(entry.clone()).ok()?;
        (id.member_id == self.member_id).then_some(id)
    }

    /// Notes that these proposals of this member have now reached a stage.
    pub(crate) fn stamp(&self, stage: Stage, ids: impl IntoIterator<Item = ProposalId>) {
        let mut slots = self.waiting.lock();
        if slots.is_empty() {
            return;
        }

        let now = Instant::now();
        for id in ids {
            if let Some(slot) = slots.get_mut(&id.number) {
                slot.stamps.set(stage, now);
            }
        }
    }

    /// Adds the steps of a proposal to the current call, if its ticket hasn't done so yet.
    pub(crate) fn record_steps(&self, id: ProposalId) {
        let stamps = self.waiting.lock().get(&id.number).map(|slot| slot.stamps);
        stamps.unwrap_or_default().record();
    }

    /// Pairs each entry with its proposal, if a caller waits for it, and removes these proposals.
    pub(crate) fn take<E>(
        &self,
        entries: Vec<E>,
        id_of: impl Fn(&E) -> ProposalId,
    ) -> Vec<(E, Option<Waiting>)> {
        let mut waiting = self.waiting.lock();
        let with_proposal = |entry| {
            let id = id_of(&entry);
            (
                entry,
                if id.member_id == self.member_id {
                    waiting
                        .get_mut(&id.number)
                        .and_then(|slot| slot.waiting.take())
                } else {
                    None
                },
            )
        };
        entries.into_iter().map(with_proposal).collect()
    }

    /// Fails a proposal that will not be committed.
    pub(crate) fn refuse(&self, id: ProposalId, error: EtcdError) {
        if let Some(slot) = self.waiting.lock().get_mut(&id.number)
            && let Some(waiting) = slot.waiting.take()
        {
            // The proposer may be gone.
            let _ = waiting.response.send(Ok((Err(error), 0, Instant::now())));
        }
    }

    /// Fails all waiting proposals, since no more entries will be applied.
    pub(crate) fn fail(&self, cause: &Halt) {
        for waiting in self.take_all().into_values() {
            // The proposer may be gone.
            let _ = waiting.response.send(Err(cause.clone()));
        }
    }

    /// Ends all waiting proposals, because the member is stopping.
    pub(crate) fn stop(&self) {
        self.take_all();
    }

    /// Removes all proposals. They are sorted, so that callers are woken in the order of their proposals.
    fn take_all(&self) -> BTreeMap<u64, Waiting> {
        self.waiting
            .lock()
            .iter_mut()
            .filter_map(|(number, slot)| Some((*number, slot.waiting.take()?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::log_entry::LogEntryError;

    use super::*;

    #[test]
    fn reads_wait_until_served_or_cancelled() {
        let pending = Arc::new(Pending::new(7, u64::MAX));
        let first = pending.next_id();
        let second = pending.next_id();
        assert_eq!((first.number, second.number), (u64::MAX, 0));
        let (response, mut given_up) = oneshot::channel();
        let first = pending.wait(first, Box::default(), response);
        let (response, mut failed) = oneshot::channel();
        let second = pending.wait(second, Box::default(), response);
        let of_another = ProposalId {
            member_id: 8,
            number: second.id.number,
        };
        assert!(matches!(
            pending.take(vec![of_another], |id| *id)[..],
            [(_, None)]
        ));
        let id = first.id;
        assert!(pending.has(id));
        drop(first);
        assert!(!pending.has(id));
        assert!(given_up.try_recv().is_err() && pending.waiting.lock().len() == 1);
        pending.fail(&Halt::Entry(LogEntryError::TooNew(9)));
        assert!(failed.try_recv().unwrap().is_err());
        assert!(matches!(
            pending.take(vec![second.id], |id| *id)[..],
            [(_, None)]
        ));
    }
}
