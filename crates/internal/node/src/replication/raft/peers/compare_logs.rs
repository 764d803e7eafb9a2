//! Compares the logs of two members, to notice a loss that a member's own files can't show, such as an older copy of
//! all of them.
//!
//! A link does this, with the RPC `CompareLogs`, before it sends any Raft message. So a member that has lost data can't
//! vote or acknowledge to a peer that knows of the loss. Request and response both come from drivers, which run only
//! once their logs are replayed.

use std::collections::BTreeMap;

use stentor_proto::log_entry;
use stentor_proto::peerpb::peer_client::PeerClient;
use stentor_proto::peerpb::{CompareLogsRequest, RejoinRequest, Sender};
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{MemberChange, MemberRecord, log_entry::Op};
use stentor_raft::Payload;
use stentor_raft::log::{Log, LogPosition, RaftLogEntry, ReadError};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use super::{Event, LinkContext, Peers};
use crate::bootstrap::says_empty;

/// Maximum size in bytes of the entries that are read from the log at a time.
const READ_BYTES: u64 = 4 << 20;

/// Reason why a link sends no messages, although its peer is reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Blocker {
    #[error(
        "its log has another history, and the one that a majority follows will replace the other"
    )]
    Conflict,
    #[error("this member has an older copy of its data")]
    Outdated,
    #[error("it has an older copy of its data")]
    PeerOutdated,
    #[error("it has no data")]
    PeerEmpty,
}

impl LinkContext {
    /// Compares this member's log with that of `peer`, and passes the peer's report to the driver. Returns
    /// the reason why no Raft messages may be sent to the peer, if any. Cancel safe.
    ///
    /// If this member turns out to be outdated and the peer leads, also asks it for a minimum vote position.
    pub(super) async fn compare_logs(
        &self,
        peer: u64,
        client: &mut PeerClient<Channel>,
    ) -> Result<Option<Blocker>, Status> {
        // Take `durable_index` before the call. A later value could name an entry that the peer stored after it
        // responded, and make it look outdated.
        let (log, durable_index) = self.ask(|reply| Event::Summary(peer, reply)).await?;

        let sender = self.sender(peer);
        let request = CompareLogsRequest {
            sender: Some(sender),
            log: Some(log),
            members: self.local.view().members().iter().cloned().collect(),
            is_in_service: self.local.raft_status.borrow().leader.is_some()
                && self.local.lineage_status.borrow().may_serve(),
        };
        let response = match self.first_response(client.compare_logs(request)).await {
            Err(status) if says_empty(&status, self.local.identity.cluster_id, peer) => {
                self.send(Event::Empty(peer)).await?;
                return Ok(Some(Blocker::PeerEmpty));
            }
            response => Box::new(response?),
        };
        self.refusals.accepted(&self.local, peer);
        self.learn_of(response.rivals.unwrap_or_default()).await;

        let is_peer_leader = response.leader == Some(peer);
        let is_peer_outdated = response.is_outdated;
        let conflicts = self
            .ask(|reply| Event::Report {
                peer,
                durable_index,
                response,
                reply,
            })
            .await?;
        if conflicts {
            return Ok(Some(Blocker::Conflict));
        }

        if self.integrity.detector().is_outdated() {
            if is_peer_leader {
                self.request_min_vote_position(sender, client).await;
            }
            return Ok(Some(Blocker::Outdated));
        }
        Ok(is_peer_outdated.then_some(Blocker::PeerOutdated))
    }

    /// Asks the leader for a minimum vote position, and passes it to the driver. If that fails, the link asks again.
    async fn request_min_vote_position(&self, sender: Sender, leader: &mut PeerClient<Channel>) {
        let call = leader.rejoin(RejoinRequest {
            sender: Some(sender),
        });
        let Ok(Ok(response)) = timeout(self.local.settings.time_limit(), call).await else {
            return;
        };

        let response = response.into_inner();
        let position = LogPosition {
            term: response.min_vote_term,
            index: response.min_vote_index,
        };
        // The driver may have stopped.
        let _ = self.send(Event::MinVotePosition(position)).await;
    }
}

impl Peers {
    /// Makes all open links compare the logs again. A link that isn't open does so anyway.
    pub(crate) fn compare_logs_again(&self) {
        self.context.compare_again.send_replace(());
    }

    /// Returns a committed entry that another member has published as being on its disk, or 0.
    pub(crate) fn durable_index_of(&self, id: u64) -> u64 {
        let view = self.local.view();
        let in_store = match view.members().get(id) {
            // A member can only publish an index before that of the publishing entry. Anything else is
            // forged.
            Some(member) if member.durable_index < view.applied().index => member.durable_index,
            _ => 0,
        };

        let in_log = self.durable_indexes_in_log.get(&id).copied().unwrap_or(0);
        in_store.max(in_log)
    }
}

/// Returns the durable indexes that members have published in the uncommitted end of the log, by member.
/// After a crash, the last entries are usually not known to be committed. A published index is valid even if
/// its entry never gets committed.
///
/// # Errors
/// Returns an error if the log can't be read.
pub(crate) fn durable_indexes_in_log(
    log: &Log,
    applied: u64,
) -> Result<BTreeMap<u64, u64>, ReadError> {
    let mut indexes = BTreeMap::new();
    let mut next = applied.max(log.hard_state().commit).max(log.start().index) + 1;

    while next <= log.last().index {
        let entries = log.entries(next, log.last().index + 1, READ_BYTES)?;
        next += entries.len().max(1) as u64;

        for member in entries.into_iter().filter_map(published_record) {
            indexes.insert(member.id, member.durable_index);
        }
    }
    Ok(indexes)
}

/// Returns the record that a member has published with this entry, if it is plausible.
fn published_record(entry: RaftLogEntry) -> Option<MemberRecord> {
    let index = entry.position.index;
    let Payload::Entry(data) = Payload::of(entry).ok()? else {
        return None;
    };

    let (_, body) = log_entry::split(data).ok()?;
    match log_entry::decode(body).ok()?.op? {
        Op::Member(MemberChange {
            change: Some(Change::Publish(member)),
            ..
        }) if member.durable_index < index => Some(member),
        _ => None,
    }
}
