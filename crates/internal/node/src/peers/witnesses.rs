//! Notices a loss of data that the files of a member don't show, such as an older copy of all of them.
//!
//! A link asks its member as a witness before it sends any message, so no vote or acknowledgement reaches a member that
//! knows better. Both the question and the answer come from drivers, which run only once their logs are replayed.

use std::collections::BTreeMap;

use stentor_proto::log_entry;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{RejoinRequest, RejoinResponse, WitnessRequest};
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{MemberChange, MemberRecord, log_entry::Op};
use stentor_raft::Payload;
use stentor_raft::log::{Entry, Log, LogPosition, ReadError};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use super::{Event, LinkContext, Peers};
use crate::cluster::says_empty;

/// Maximum size in bytes of the entries that are read from the log at a time.
const READ_BYTES: u64 = 4 << 20;

/// Reason why a link sends no messages, although its member answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Objection {
    #[error("its log has another history, and the one that a majority follows will replace the other")]
    Conflict,
    #[error("this member has an older copy of its data")]
    Outdated,
    #[error("it has an older copy of its data")]
    WitnessOutdated,
    #[error("it has no data")]
    WitnessEmpty,
}

impl LinkContext {
    /// Asks a member about the logs of both, and passes its answer to the driver. If this member turns out to be
    /// outdated and the other one leads, also asks for a floor. Cancel safe.
    pub(super) async fn consult(
        &self,
        witness: u64,
        client: &mut PeerClient<Channel>,
    ) -> Result<Option<Objection>, Status> {
        // `held` is taken before the call. A later value could name an entry that the witness has stored after its
        // answer, and make it look outdated.
        let (log, held) = self.ask(|answer| Event::Summary(witness, answer)).await?;
        let sender = Some(self.sender(witness));
        let response = match self.in_time(client.witness(WitnessRequest { sender, log: Some(log) })).await {
            Err(status) if says_empty(&status, self.local.identity.cluster_id, witness) => {
                self.send(Event::Empty(witness)).await?;
                return Ok(Some(Objection::WitnessEmpty));
            }
            response => Box::new(response?),
        };
        self.refusals.accepted(&self.local, witness);
        let leads = response.leader == Some(witness);
        let objection = response.is_outdated.then_some(Objection::WitnessOutdated);
        if self.ask(|answer| Event::Testimony { witness, held, response, answer }).await? {
            return Ok(Some(Objection::Conflict));
        }
        if !self.local.integrity.judge().is_outdated() {
            return Ok(objection);
        }
        // If this fails, the link asks again.
        if leads
            && let Ok(Ok(granted)) =
                timeout(self.local.settings.time_limit(), client.rejoin(RejoinRequest { sender })).await
        {
            let RejoinResponse { floor_term: term, floor_index: index, .. } = granted.into_inner();
            // The driver may have stopped.
            let _ = self.send(Event::Floor(LogPosition { term, index })).await;
        }
        Ok(Some(Objection::Outdated))
    }
}

impl Peers {
    /// Makes all open links ask their members again. The others keep asking anyway.
    pub(crate) fn ask_witnesses(&self) {
        self.context.doubts.send_replace(());
    }

    /// Returns a committed entry that another member has published as being on its disk, or 0.
    pub(crate) fn held_by(&self, id: u64) -> u64 {
        let view = self.local.view();
        // Only a forged entry refers to a later one.
        let in_store =
            view.members().get(id).map(|member| member.held_index).filter(|held| *held < view.applied().index);
        in_store.max(self.held_in_log.get(&id).copied()).unwrap_or(0)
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
