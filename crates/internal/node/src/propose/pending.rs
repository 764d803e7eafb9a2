//! Proposals that wait for their responses.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use stentor_conventions::bug;
use stentor_conventions::invariants::Violation;
use stentor_proto::EtcdError;
use stentor_proto::log_entry::{self, ProposalId};
use stentor_proto::storagepb::LogEntry;
use stentor_state::ApplyOutcome;
use stentor_transport::WaitingCall;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::stamps::{ProposalStage, Stamps};
use crate::admission::{MAX_LIGHT_WRITES, WritePermit};
use crate::error::Halt;

/// Size in bytes of the stranded proposals that go on waiting when further ones are stranded. The oldest ones beyond it
/// fail. Derived: it covers a lane of the applier's gate that is full of small writes.
const MAX_STRANDED_BYTES: usize = 16 << 20;

/// Size in bytes that a stranded proposal counts at least. Guessed from the task that waits for the key of a lock.
const MIN_STRANDED_BYTES: usize = 4 << 10;
const _: () = assert!(MAX_LIGHT_WRITES * MIN_STRANDED_BYTES <= MAX_STRANDED_BYTES);

/// Result for a proposer. The error is the reason why the member has halted.
pub(crate) type ProposalResult = Result<AppliedProposal, Halt>;

/// The store's response to a proposal.
#[derive(Debug)]
pub(crate) struct AppliedProposal {
    pub(crate) outcome: ApplyOutcome,
    /// The [work](stentor_mvcc::internal::work) that applying the entry took.
    pub(crate) work: u64,
    /// Time at which the response was ready.
    pub(crate) at: Instant,
}

/// The proposals of this member that have not been applied.
pub(crate) struct Pending {
    member_id: u64,
    next: AtomicU64,
    /// Number of calls of [`Pending::strand_sent`].
    strandings: AtomicU64,
    waiting: Mutex<HashMap<u64, ProposalState>>,
}

/// The state of a proposal while its [`Ticket`] exists.
struct ProposalState {
    /// `None` once the proposal is being applied, or has failed.
    waiting: Option<Waiting>,
    whereabouts: Whereabouts,
    /// `None` for the member's own writes, and once the proposal is stranded.
    permit: Option<WritePermit>,
    /// Size of the encoded entry.
    bytes: usize,
    stamps: Stamps,
}

/// The place of a proposal's entry.
enum Whereabouts {
    /// The entry is in the queue of the driver. Its call waits at the gate `log`, if the member has that gate.
    Queued(Option<WaitingCall>),
    /// The entry is on its way to the log, or in the log.
    Sent,
    /// The entry was sent, but this member may never apply it.
    Stranded,
}

/// A proposal that is about to be queued.
pub(super) struct NewProposal {
    pub(super) entry: Box<LogEntry>,
    /// Size of the encoded entry.
    pub(super) bytes: usize,
    pub(super) response: oneshot::Sender<ProposalResult>,
    pub(super) permit: Option<WritePermit>,
    /// The call's wait at the gate `log`.
    pub(super) queued_call: Option<WaitingCall>,
    pub(super) stamps: Stamps,
}

impl ProposalState {
    /// Fails the proposal, unless it has ended.
    fn fail_with(&mut self, error: EtcdError) {
        let Some(waiting) = self.waiting.take() else {
            return;
        };

        let refusal = AppliedProposal {
            outcome: Err(error),
            work: 0,
            at: Instant::now(),
        };
        // The proposer may be gone.
        let _ = waiting.response.send(Ok(refusal));
    }

    /// Returns the memory in bytes that the proposal holds without a permit, because it is stranded.
    fn stranded_bytes(&self) -> usize {
        match (&self.whereabouts, &self.waiting) {
            (Whereabouts::Stranded, Some(_)) => self.bytes.max(MIN_STRANDED_BYTES),
            _ => 0,
        }
    }

    /// Takes the proposal if its caller has gone. Dropping it closes its channel, which returns its permit.
    fn take_if_abandoned(&mut self) -> Option<Waiting> {
        self.waiting.take_if(|waiting| waiting.entry.is_none())
    }
}

/// Waiting proposal.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// Original entry, which saves decoding it on the member that proposed it. `None` if the proposal was
    /// [abandoned](Ticket::abandon).
    pub(crate) entry: Option<Box<LogEntry>>,
    pub(crate) response: oneshot::Sender<ProposalResult>,
}

/// Registration of a waiting proposal. Dropping it unregisters the proposal, returns its permit, and adds its timings to
/// the current call's timeline.
pub(crate) struct Ticket {
    pending: Arc<Pending>,
    pub(crate) id: ProposalId,
    is_registered: bool,
}

impl Ticket {
    /// Records that the caller has gone, and adds the timings so far to its call. The entry is dropped unless the driver
    /// has taken it already. In either case the response's channel tells when that has happened.
    ///
    /// Returns the time at which the proposal's permit expires, or `None` if it has no permit.
    pub(super) fn abandon(&self) -> Option<Instant> {
        let mut slots = self.pending.waiting.lock();
        let slot = slots.get_mut(&self.id.number)?;
        let deadline = slot.permit.as_ref()?.deadline;

        let entry = slot
            .waiting
            .as_mut()
            .and_then(|waiting| waiting.entry.take());
        // Take the stamps, so that they aren't recorded twice.
        let stamps = std::mem::take(&mut slot.stamps);
        if let Whereabouts::Queued(call) = &mut slot.whereabouts {
            *call = None;
        }

        // Freeing a large entry takes time, so release the lock first.
        drop(slots);
        drop(entry);
        stamps.record();
        Some(deadline)
    }

    /// Like dropping the ticket, but passes the permit to the caller, if the proposal has one.
    pub(super) fn into_permit(mut self) -> Option<WritePermit> {
        self.unregister()
    }

    fn unregister(&mut self) -> Option<WritePermit> {
        if !std::mem::take(&mut self.is_registered) {
            return None;
        }

        let slot = self.pending.waiting.lock().remove(&self.id.number)?;
        slot.stamps.record();
        slot.permit
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.unregister();
    }
}

impl Pending {
    /// Creates the table. The first proposal gets the number `first`; earlier runs of the member must not have used
    /// this number or any higher one.
    pub(crate) fn new(member_id: u64, first: u64) -> Pending {
        Pending {
            member_id,
            next: AtomicU64::new(first),
            strandings: AtomicU64::new(0),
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
    pub(super) fn wait(
        self: &Arc<Self>,
        id: ProposalId,
        proposal: NewProposal,
    ) -> Result<Ticket, Violation> {
        let slot = ProposalState {
            waiting: Some(Waiting {
                entry: Some(proposal.entry),
                response: proposal.response,
            }),
            whereabouts: Whereabouts::Queued(proposal.queued_call),
            permit: proposal.permit,
            bytes: proposal.bytes,
            stamps: proposal.stamps,
        };
        match self.waiting.lock().entry(id.number) {
            Entry::Vacant(vacant) => vacant.insert(slot),
            // The applier would take this proposal's entry for the earlier one's.
            Entry::Occupied(_) => return Err(bug!("two proposals have the number {}", id.number)),
        };

        Ok(Ticket {
            pending: self.clone(),
            id,
            is_registered: true,
        })
    }

    /// Records that the driver sends a proposal to the log, provided that a caller still waits for it. Otherwise returns
    /// false, and the driver must drop the entry, since it could overwrite newer writes of that caller.
    pub(crate) fn send_if_wanted(&self, id: ProposalId) -> bool {
        let mut slots = self.waiting.lock();
        let Some(slot) = slots.get_mut(&id.number) else {
            return false;
        };

        drop(slot.take_if_abandoned());
        if slot.waiting.is_none() {
            return false;
        }

        if let Whereabouts::Queued(call) = &mut slot.whereabouts {
            if let Some(call) = call.take() {
                call.pass();
            }
            slot.whereabouts = Whereabouts::Sent;
        }
        true
    }

    /// Makes all proposals that were sent give up their places in the gates. Call this whenever some of them may be
    /// lost, or may have entered the log without passing this member's applier. Their callers go on waiting.
    pub(crate) fn strand_sent(&self) {
        self.strandings.fetch_add(1, Ordering::Relaxed);
        let mut slots = self.waiting.lock();
        let mut oldest_first = self.oldest_first(&mut slots);

        let is_sent = |slot: &ProposalState| {
            matches!(slot.whereabouts, Whereabouts::Sent) && slot.waiting.is_some()
        };
        if !oldest_first.iter().any(|slot| is_sent(slot)) {
            return;
        }
        limit_stranded(&mut oldest_first);

        let mut permits = Vec::new();
        for slot in oldest_first.into_iter().filter(|slot| is_sent(slot)) {
            slot.whereabouts = Whereabouts::Stranded;
            permits.extend(slot.permit.take());
            // A proposal without a caller was only kept for its permit.
            drop(slot.take_if_abandoned());
        }

        drop(slots);
        permits.into_iter().for_each(WritePermit::leave_all_gates);
    }

    /// Returns a number that changes whenever proposals may have been [stranded](Pending::strand_sent).
    pub(crate) fn strandings(&self) -> u64 {
        self.strandings.load(Ordering::Relaxed)
    }

    /// Fails the proposals that have an effect only if they enter the log in an earlier term than this one. An entry
    /// that is in the log already is still applied.
    pub(crate) fn fail_before_term(&self, term: u64) {
        let mut slots = self.waiting.lock();
        for slot in self.oldest_first(&mut slots) {
            let entry = slot
                .waiting
                .as_ref()
                .and_then(|waiting| waiting.entry.as_ref());
            if entry.is_some_and(|entry| (1..term).contains(&entry.only_in_term)) {
                slot.fail_with(EtcdError::NotLeader);
            }
        }
    }

    /// Sorts proposals by their age. That also wakes their tasks in the same order on every run, which the simulation
    /// relies on.
    fn oldest_first<'a>(
        &self,
        slots: &'a mut HashMap<u64, ProposalState>,
    ) -> Vec<&'a mut ProposalState> {
        // Numbers wrap around, so the oldest proposal is the first one after the next number.
        let next = self.next.load(Ordering::Relaxed);
        let mut numbered: Vec<_> = slots.iter_mut().collect();
        numbered.sort_unstable_by_key(|(number, _)| number.wrapping_sub(next));
        numbered.into_iter().map(|(_, slot)| slot).collect()
    }

    /// Returns the id of an encoded entry, if this member has proposed it.
    pub(crate) fn own_id(&self, entry: &Bytes) -> Option<ProposalId> {
        let (id, _) = log_entry::split(entry.clone()).ok()?;
        (id.member_id == self.member_id).then_some(id)
    }

    /// Notes that these proposals of this member have now reached a stage.
    pub(crate) fn stamp(&self, stage: ProposalStage, ids: impl IntoIterator<Item = ProposalId>) {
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

    /// Pairs each entry with its proposal, if a caller waits for it, and removes these proposals.
    pub(crate) fn take<E>(
        &self,
        entries: Vec<E>,
        id_of: impl Fn(&E) -> ProposalId,
    ) -> Vec<(E, Option<Waiting>)> {
        let mut paired = Vec::with_capacity(entries.len());
        let mut slots = self.waiting.lock();

        for entry in entries {
            let id = id_of(&entry);
            let waiting = if id.member_id == self.member_id
                && let Some(slot) = slots.get_mut(&id.number)
            {
                slot.waiting.take()
            } else {
                None
            };
            paired.push((entry, waiting));
        }
        paired
    }

    /// Fails a proposal that will not be committed.
    pub(crate) fn refuse(&self, id: ProposalId, error: EtcdError) {
        if let Some(slot) = self.waiting.lock().get_mut(&id.number) {
            slot.fail_with(error);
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
        // Dropping the senders makes the callers fail with `Stopped`.
        self.take_all();
    }

    /// Removes all proposals. They are sorted, so that callers are woken in the order of their proposals.
    fn take_all(&self) -> BTreeMap<u64, Waiting> {
        let mut taken = BTreeMap::new();
        for (number, slot) in self.waiting.lock().iter_mut() {
            if let Some(waiting) = slot.waiting.take() {
                taken.insert(*number, waiting);
            }
        }
        taken
    }
}

/// Fails the oldest stranded proposals until the rest fits into [`MAX_STRANDED_BYTES`]. No permits limit their memory,
/// and the older they are, the less likely they are to be applied.
fn limit_stranded(oldest_first: &mut [&mut ProposalState]) {
    let mut total_bytes = 0;
    for slot in oldest_first.iter_mut().rev() {
        let bytes = slot.stranded_bytes();
        total_bytes += bytes;
        if bytes > 0 && total_bytes > MAX_STRANDED_BYTES {
            slot.fail_with(EtcdError::Timeout);
        }
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::log_entry::LogEntryError;

    use super::*;

    /// A proposal, as its caller sees it.
    struct Caller {
        ticket: Ticket,
        response: oneshot::Receiver<ProposalResult>,
    }

    impl Caller {
        fn error(&mut self) -> Option<EtcdError> {
            self.response.try_recv().ok()?.unwrap().outcome.err()
        }
    }

    fn queue(pending: &Arc<Pending>, entry: LogEntry, bytes: usize) -> Caller {
        let (sender, response) = oneshot::channel();
        let proposal = NewProposal {
            entry: Box::new(entry),
            bytes,
            response: sender,
            permit: None,
            queued_call: None,
            stamps: Stamps::default(),
        };
        let ticket = pending.wait(pending.next_id(), proposal).unwrap();
        Caller { ticket, response }
    }

    fn send(pending: &Arc<Pending>, bytes: usize) -> Caller {
        let caller = queue(pending, LogEntry::default(), bytes);
        assert!(pending.send_if_wanted(caller.ticket.id));
        caller
    }

    #[test]
    fn only_the_newest_stranded_proposals_go_on_waiting() {
        const PER_LEADER: usize = MAX_STRANDED_BYTES / MIN_STRANDED_BYTES / 2;
        let pending = Arc::new(Pending::new(7, u64::MAX - 100));
        let mut unsent = queue(&pending, LogEntry::default(), 10);

        let mut callers = Vec::new();
        for _ in 0..10 {
            callers.extend((0..PER_LEADER).map(|_| send(&pending, 10)));
            pending.strand_sent();
        }

        let errors: Vec<_> = callers.iter_mut().map(Caller::error).collect();
        let (old, new) = errors.split_at(7 * PER_LEADER);
        assert!(old.iter().all(|error| *error == Some(EtcdError::Timeout)));
        assert!(new.iter().all(Option::is_none));
        assert_eq!(unsent.error(), None);
    }

    #[test]
    fn one_election_fails_no_proposal_however_large() {
        let pending = Arc::new(Pending::new(7, 0));
        let mut caller = send(&pending, 10 * MAX_STRANDED_BYTES);
        pending.strand_sent();
        pending.strand_sent();

        assert_eq!(caller.error(), None);
        let taken = pending.take(vec![caller.ticket.id], |id| *id);
        assert!(matches!(taken[..], [(_, Some(_))]));
    }

    #[test]
    fn a_new_term_ends_only_the_proposals_that_need_an_earlier_one() {
        let pending = Arc::new(Pending::new(7, 0));
        let mut callers = [0, 4, 5].map(|only_in_term| {
            let entry = LogEntry {
                only_in_term,
                ..LogEntry::default()
            };
            queue(&pending, entry, 10)
        });

        pending.fail_before_term(5);
        assert_eq!(
            callers.each_mut().map(Caller::error),
            [None, Some(EtcdError::NotLeader), None]
        );
    }

    #[test]
    fn proposals_wait_until_they_fail_or_are_cancelled() {
        let pending = Arc::new(Pending::new(7, u64::MAX));
        let Caller {
            ticket: first,
            response: mut given_up,
        } = queue(&pending, LogEntry::default(), 0);
        let Caller {
            ticket: second,
            response: mut failed,
        } = queue(&pending, LogEntry::default(), 0);
        assert_eq!((first.id.number, second.id.number), (u64::MAX, 0));

        let of_another = ProposalId {
            member_id: 8,
            number: second.id.number,
        };
        assert!(matches!(
            pending.take(vec![of_another], |id| *id)[..],
            [(_, None)]
        ));

        let id = first.id;
        assert!(pending.send_if_wanted(id));
        drop(first);
        assert!(!pending.send_if_wanted(id));
        assert!(given_up.try_recv().is_err() && pending.waiting.lock().len() == 1);

        pending.fail(&Halt::Entry(LogEntryError::TooNew(9)));
        assert!(failed.try_recv().unwrap().is_err());
        assert!(matches!(
            pending.take(vec![second.id], |id| *id)[..],
            [(_, None)]
        ));
    }
}
