//! Communication with the other members: a link to each one for outgoing messages. `peer_service.rs` receives theirs.
//!
//! - `link.rs`: sends messages to one member.
//! - `outgoing.rs`: sends a whole store to a member that the log can't bring up to date.
//! - `fetch.rs`: asks for a store while this member has only its log.
//! - `received_store.rs`: a store received from another member, until it is in use.
//! - `room.rs`: deletes a damaged store if the new one doesn't fit beside it.
//! - `event.rs`: messages and events for the driver of the replica.
//! - `calls.rs`: calls other members.
//! - `lineage.rs`: keeps members of different lineages apart.
//! - `rejections.rs`: counts and logs invalid messages.
//! - `witnesses.rs`: compares the logs of two members before they exchange messages.

mod calls;
mod context;
mod event;
mod fetch;
pub(crate) mod lineage;
mod link;
mod outgoing;
mod received_store;
mod rejections;
mod room;
mod witnesses;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use stentor_proto::peerpb::MembersResponse;
use stentor_proto::storagepb::MemberRecord;
use stentor_raft::Message;
use stentor_state::Store;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

pub(crate) use self::context::REMOVED;
pub(crate) use self::event::Event;
pub(crate) use self::received_store::ReceivedStore;
pub(crate) use self::witnesses::held_in_log;
use context::LinkContext;
use lineage::Refusals;
use link::Link;
use rejections::Rejections;

use crate::effects::{Effect, Subscriber};
use crate::node::Local;

/// The links to the other members.
pub(crate) struct Peers {
    local: Arc<Local>,
    pub(crate) context: Arc<LinkContext>,
    /// Result of [`held_in_log`] at the start.
    held_in_log: BTreeMap<u64, u64>,
    links: Mutex<BTreeMap<u64, Link>>,
    /// Tasks that send a store, by receiver.
    snapshots: Mutex<BTreeMap<u64, AbortOnDropHandle<()>>>,
    pub(crate) rejections: Rejections,
    /// Notified when a received store didn't fit on the disk.
    pub(crate) lacks_room: Notify,
    /// Time of the last search for an unknown member. One search serves all waiting callers, since any caller can claim
    /// to be a new member.
    last_look: tokio::sync::Mutex<Option<Instant>>,
}

impl Peers {
    /// Creates the links, of which there are none at first.
    pub(crate) fn new(local: Arc<Local>, events: mpsc::Sender<Event>, held_in_log: BTreeMap<u64, u64>) -> Peers {
        Peers {
            rejections: Rejections::new(local.metrics.clone()),
            context: Arc::new(LinkContext {
                local: local.clone(),
                events,
                refusals: Refusals::default(),
                doubts: watch::Sender::default(),
                failed_transfers: Mutex::default(),
            }),
            local,
            held_in_log,
            lacks_room: Notify::new(),
            links: Mutex::default(),
            snapshots: Mutex::default(),
            last_look: tokio::sync::Mutex::default(),
        }
    }

    /// Maintains links to exactly the other members in the store.
    pub(crate) fn update_members(&self) {
        self.context.refusals.update(&self.local);
        let view = self.local.view();
        let members = view.members();
        let own = self.local.id();
        let mut links = self.links.lock();
        links.retain(|id, link| members.get(*id).is_some_and(|member| member.peer_urls == link.urls()));
        for member in members.iter().filter(|member| member.id != own) {
            links
                .entry(member.id)
                .or_insert_with(|| Link::open(self.context.clone(), member.id, member.peer_urls.clone()));
        }
        self.snapshots.lock().retain(|id, _| members.get(*id).is_some());
        if members.is_removed(own) {
            self.local.removed.cancel();
        }
    }

    /// Returns whether there is a link to a member.
    pub(crate) fn knows(&self, id: u64) -> bool {
        self.links.lock().contains_key(&id)
    }

    /// Returns the URLs of all links.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.links.lock().values().flat_map(Link::urls).cloned().collect()
    }

    /// Returns whether `id` is another member of this cluster. The store may not contain a member that joined a moment
    /// ago, so the known members are asked as well. Cancel safe.
    pub(crate) async fn is_member(&self, id: u64) -> bool {
        let local = &self.local;
        if id == local.id() {
            return false;
        }
        if local.view().members().get(id).is_some() || self.knows(id) {
            return true;
        }
        self.look_up(id).await;
        self.knows(id)
    }

    /// Finds the address of a member that the store doesn't know yet by asking the known members. A member that was
    /// offline may have missed how the leader joined, and must answer the leader to receive that entry. Cancel safe.
    pub(crate) async fn look_up(&self, id: u64) {
        let arrived = Instant::now();
        let mut last_look = self.last_look.lock().await;
        let is_removed = self.local.view().members().is_removed(id);
        if self.knows(id) || is_removed || last_look.is_some_and(|began| began > arrived) {
            return;
        }
        let began = Instant::now();
        let known: Vec<u64> = self.links.lock().keys().copied().collect();
        // The members are asked in parallel, since some may be down and the new member doesn't wait long.
        let ask = |other| timeout(self.local.settings.answer_time(), self.members(other));
        let mut answers: FuturesUnordered<_> = known.into_iter().map(ask).collect();
        while !self.knows(id)
            && let Some(answer) = answers.next().await
        {
            if let Ok(Ok(answer)) = answer {
                self.link_to_new(answer);
            }
        }
        *last_look = Some(began);
    }

    /// Creates links to the members in `answer` that this member doesn't know.
    fn link_to_new(&self, answer: MembersResponse) {
        let Local { identity, store, .. } = &*self.local;
        if answer.cluster_id != identity.cluster_id {
            return;
        }
        let view = store.view();
        let is_new = |member: &MemberRecord| member.id != identity.member_id && !view.members().is_removed(member.id);
        let mut links = self.links.lock();
        for member in answer.members.into_iter().filter(is_new) {
            links.entry(member.id).or_insert_with(|| Link::open(self.context.clone(), member.id, member.peer_urls));
        }
    }

    /// Aborts all transfers of stores to other members.
    pub(crate) fn stop_snapshots(&self) {
        self.snapshots.lock().clear();
    }

    /// Closes all links.
    pub(crate) fn close(&self) {
        self.links.lock().clear();
        self.snapshots.lock().clear();
    }

    /// Sends messages. Messages without a link or without room in its queue are dropped, and Raft repeats them.
    pub(crate) fn send(&self, messages: Vec<Message>) {
        let links = self.links.lock();
        for message in messages {
            let to = message.to();
            if message.is_snapshot() {
                let urls = links.get(&to).map(|link| link.urls().to_vec()).unwrap_or_default();
                let sending = tokio::spawn(outgoing::send_snapshot(self.context.clone(), to, urls, message));
                self.snapshots.lock().insert(to, AbortOnDropHandle::new(sending));
                continue;
            }
            let Some(link) = links.get(&to) else {
                debug!(to = format!("{to:x}"), "no connection to a member");
                continue;
            };
            match message.to_wire() {
                Ok(wire) => link.send(wire),
                Err(error) => warn!(%error, "can't encode a message to another member"),
            }
        }
    }

    /// Sends the store to a member that has asked for it.
    pub(crate) async fn send_store(&self, to: u64) -> Result<(), tonic::Status> {
        let urls = self.links.lock().get(&to).map(|link| link.urls().to_vec()).unwrap_or_default();
        outgoing::send(&self.context, to, &urls, None).await
    }
}

impl Subscriber for Peers {
    fn notify(&self, effect: Effect<'_>, _: &Store) {
        if matches!(effect, Effect::MembersChanged | Effect::LineageBegun | Effect::StoreReplaced) {
            self.update_members();
        }
    }
}
