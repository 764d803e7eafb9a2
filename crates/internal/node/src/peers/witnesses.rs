//! Notices a loss of data that the files of this member don't show, such as an older copy of all of them.
//!
//! Members remember which entries the others have had, and tell them when they connect. The messages of a leader reveal
//! a loss as well. Since anybody can forge both, they only raise a *doubt*: the member stops voting, and calls the
//! members that it knows. Their answers decide.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use stentor_proto::log_entry;
use stentor_proto::peerpb::{WitnessRequest, WitnessResponse};
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{MemberChange, MemberRecord, log_entry::Op};
use stentor_raft::log::{Entry, Log, LogPosition, ReadError};
use stentor_raft::{Payload, Replica};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Event, Peers};
use crate::integrity::Damage;

/// Maximum time for a member to answer.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size in bytes of the entries that are read from the log at a time.
const READ_BYTES: u64 = 4 << 20;

/// The state of this member when a message suggested that it has lost data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Doubt {
    /// Distinguishes this doubt from earlier ones.
    number: u64,
    term: u64,
    committed: LogPosition,
}

/// The answers of the other members to a doubt, by member.
pub(crate) struct Testimony {
    doubt: Doubt,
    answers: Vec<(u64, WitnessResponse)>,
}

/// The doubts of the driver.
#[derive(Default)]
pub(crate) struct Doubts(watch::Sender<Doubt>);

impl Doubts {
    /// Returns the receiver for [`Peers::ask_witnesses`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<Doubt> {
        self.0.subscribe()
    }

    /// Keeps the replica out of elections until the other members were asked.
    pub(crate) fn raise(&self, replica: &mut Replica) {
        replica.abstain(true);
        let (term, committed) = (replica.term(), replica.committed_position());
        self.0.send_modify(|doubt| *doubt = Doubt { number: doubt.number + 1, term, committed });
    }

    /// Lets the replica vote again, unless there is a newer doubt.
    ///
    /// # Errors
    /// Returns the damage that a witness has confirmed.
    pub(crate) fn settle(&self, replica: &mut Replica, Testimony { doubt, answers }: Testimony) -> Result<(), Damage> {
        for (witness, WitnessResponse { held_index: held, conflicts }) in answers {
            if replica.has_lost(held) {
                return Err(Damage::Forgotten { witness, held, last: replica.log().last().index });
            }
            if conflicts {
                return Err(Damage::Conflict { leader: witness, index: doubt.committed.index });
            }
        }
        replica.abstain(*self.0.borrow() != doubt);
        Ok(())
    }
}

impl Peers {
    /// Asks all other members about each doubt, and passes their answers to the driver. Runs until stopped.
    pub(crate) async fn ask_witnesses(self: Arc<Self>, mut doubts: watch::Receiver<Doubt>, stop: CancellationToken) {
        let asking = async {
            while doubts.changed().await.is_ok() {
                let doubt = *doubts.borrow_and_update();
                let others: Vec<u64> = self.links.lock().keys().copied().collect();
                let answers = join_all(others.into_iter().map(|id| self.ask_witness(id, doubt))).await;
                let testimony = Testimony { doubt, answers: answers.into_iter().flatten().collect() };
                // The driver may have stopped.
                let _ = self.shared.parts.events.send(Event::Testimony(testimony)).await;
                // Limits the calls that forged messages can cause.
                sleep(self.shared.pause()).await;
            }
        };
        stop.run_until_cancelled(asking).await;
    }

    async fn ask_witness(&self, id: u64, Doubt { term, committed, .. }: Doubt) -> Option<(u64, WitnessResponse)> {
        let sender = Some(self.shared.sender(id));
        let request = WitnessRequest { sender, term, committed_term: committed.term, committed_index: committed.index };
        let answer = timeout(WITNESS_TIMEOUT, self.client(id).ok()?.witness(request)).await.ok()?.ok()?;
        Some((id, answer.into_inner()))
    }

    /// Returns a committed entry that another member has published as being on its disk, or 0.
    pub(crate) fn held_by(&self, id: u64) -> u64 {
        self.shared.held_by(id)
    }
}

/// Returns what members have published about their logs in the entries that are not known to be committed, as is usual
/// for the last ones after a crash. It is true even if those entries are never committed.
///
/// # Errors
/// Returns an error if the log can't be read.
pub(crate) fn held_in_log(log: &Log, applied: u64) -> Result<BTreeMap<u64, u64>, ReadError> {
    let mut held = BTreeMap::new();
    let mut next = applied.max(log.hard_state().commit).max(log.start().index) + 1;
    while next <= log.last().index {
        let entries = log.entries(next, log.last().index + 1, READ_BYTES)?;
        next += entries.len().max(1) as u64;
        held.extend(entries.into_iter().filter_map(published).map(|member| (member.id, member.held_index)));
    }
    Ok(held)
}

fn published(entry: Entry) -> Option<MemberRecord> {
    let index = entry.position.index;
    let Payload::Entry(data) = Payload::of(entry).ok()? else { return None };
    let (_, body) = log_entry::split(data).ok()?;
    match log_entry::decode(body).ok()?.op? {
        Op::Member(MemberChange { change: Some(Change::Publish(member)), .. }) if member.held_index < index => {
            Some(member)
        }
        _ => None,
    }
}
