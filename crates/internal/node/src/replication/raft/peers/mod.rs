//! The outgoing links to the other members. `../service/` is the receiving side.
//!
//! - `link.rs`: sends Raft messages to one member.
//! - `lane.rs`: one of the two connections of a link.
//! - `context.rs`: the state that all links share.
//! - `event.rs`: what links and the service tell the driver.
//! - `backend.rs`: calls to other members, and the rest of Raft's [`Backend`](crate::log_backend::Backend).
//! - `compare_logs.rs`: compares the logs of two members before they exchange messages.
//! - `incoming.rs`: notices members that can't connect back.
//! - `lineage.rs`: keeps members of different lineages apart.
//! - `rivals.rs`: recognises other clusters that serve in place of this one.
//! - `rejections.rs`: counts and logs invalid messages.
//! - `send_store.rs`: sends a snapshot to a member that the log can't bring up to date.
//! - `fetch_store.rs`: asks for a snapshot while this member has only its log.

mod backend;
mod compare_logs;
mod context;
mod event;
mod fetch_store;
mod incoming;
mod lane;
pub(super) mod lineage;
mod link;
mod rejections;
mod rivals;
mod send_store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use stentor_proto::peerpb::{CompareLogsRequest, MembersResponse};
use stentor_proto::storagepb::Rivals;
use stentor_raft::{Lane, ReplicaMessage};
use stentor_state::StateStore;
use stentor_transport::GroupSpawner;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

pub(crate) use self::compare_logs::durable_indexes_in_log;
pub(crate) use self::context::REMOVED;
pub(crate) use self::event::{Event, StoreOffer};
use context::LinkContext;
use incoming::IncomingStreams;
use lineage::Refusals;
use link::PeerLink;
use rejections::Rejections;

use crate::effects::{Effect, EffectListener};
use crate::integrity::Integrity;
use crate::local_state::LocalState;

/// The links to the other members.
pub(crate) struct Peers {
    local: Arc<LocalState>,
    pub(crate) context: Arc<LinkContext>,
    /// Result of [`durable_indexes_in_log`] at the start.
    durable_indexes_in_log: BTreeMap<u64, u64>,
    links: Mutex<BTreeMap<u64, PeerLink>>,
    /// Tasks that send a store, by receiver.
    snapshots: Mutex<BTreeMap<u64, AbortOnDropHandle<()>>>,
    pub(crate) rejections: Rejections,
    /// The term that this member states as a [witness](stentor_raft::Witness) in its calls, or 0.
    witness_term: AtomicU64,
    /// Start of the last lookup of an unknown member. One lookup serves all waiting callers, since any caller can claim
    /// to be a new member.
    last_lookup: tokio::sync::Mutex<Option<Instant>>,
}

impl Peers {
    /// Creates the state without any links. [`Peers::update_members`] opens them.
    pub(crate) fn new(
        local: Arc<LocalState>,
        integrity: Arc<Integrity>,
        group: GroupSpawner,
        events: mpsc::Sender<Event>,
        entries: mpsc::Sender<Vec<ReplicaMessage>>,
        durable_indexes_in_log: BTreeMap<u64, u64>,
    ) -> Peers {
        Peers {
            rejections: Rejections::new(local.metrics.clone()),
            context: Arc::new(LinkContext {
                local: local.clone(),
                integrity,
                group,
                events,
                entries,
                refusals: Refusals::new(&local),
                incoming: IncomingStreams::default(),
                compare_again: watch::Sender::default(),
                failed_transfers: watch::Sender::default(),
            }),
            local,
            durable_indexes_in_log,
            links: Mutex::default(),
            snapshots: Mutex::default(),
            witness_term: AtomicU64::new(0),
            last_lookup: tokio::sync::Mutex::default(),
        }
    }

    /// Opens and closes links to match the members in the store.
    pub(crate) fn update_members(&self) {
        self.context.refusals.update(&self.local);
        let view = self.local.view();
        let members = view.members();
        let own_id = self.local.id();

        // A link that works outlasts a change of its URLs. The member listens at the new ones only
        // after its restart, and would be cut off until then.
        let mut links = self.links.lock();
        links.retain(|id, link| {
            members
                .get(*id)
                .is_some_and(|member| link.is_active() || member.peer_urls == link.urls())
        });
        for member in members.iter().filter(|member| member.id != own_id) {
            links
                .entry(member.id)
                .and_modify(|link| link.set_urls(member.peer_urls.clone()))
                .or_insert_with(|| {
                    PeerLink::open(self.context.clone(), member.id, member.peer_urls.clone())
                });
        }

        self.snapshots
            .lock()
            .retain(|id, _| members.get(*id).is_some());
        if members.is_removed(own_id) {
            self.local.removed.cancel();
        }
    }

    /// Returns the other clusters that serve in place of this one, if there are any.
    pub(crate) fn rivals(&self) -> Option<Rivals> {
        self.context.refusals.rivals(&self.local)
    }

    /// Examines a call from another cluster or lineage, which may show that this cluster was created by mistake.
    pub(crate) async fn examine_stranger(&self, call: &CompareLogsRequest) {
        let local = &self.local;
        let earlier = rivals::earlier_cluster(
            call,
            &local.identity,
            &local.settings,
            local.view().members(),
        );
        let heard = Rivals {
            earlier,
            forked: None,
        };
        self.context.learn_of(heard).await;
    }

    /// Returns once this member learns of another rival. Cancel safe.
    pub(crate) async fn rivals_changed(&self) {
        self.context.refusals.rivals_changed().await;
    }

    /// Publishes the term that this member can state as a witness. Call it before a vote in a later term is sent.
    pub(crate) fn set_witness_term(&self, term: Option<u64>) {
        self.witness_term
            .store(term.unwrap_or_default(), Ordering::SeqCst);
    }

    /// Returns whether there is a link to a member.
    pub(crate) fn knows(&self, id: u64) -> bool {
        self.links.lock().contains_key(&id)
    }

    /// Returns the URLs of all links.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.links
            .lock()
            .values()
            .flat_map(PeerLink::urls)
            .collect()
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

    /// Asks the known members about a member that the store doesn't contain yet, and opens links to any new
    /// ones. Cancel safe.
    ///
    /// The leader may have been added while this member was offline. This member needs a link to it in order
    /// to receive the entry that adds it.
    pub(crate) async fn look_up(&self, id: u64) {
        let called_at = Instant::now();
        let mut last_lookup = self.last_lookup.lock().await;

        // Another lookup that began while this call waited for the lock is recent enough.
        let was_looked_up = last_lookup.is_some_and(|began| began > called_at);
        let is_removed = self.local.view().members().is_removed(id);
        if self.knows(id) || is_removed || was_looked_up {
            return;
        }

        let began = Instant::now();
        let known_ids: Vec<u64> = self.links.lock().keys().copied().collect();
        let time_limit = self.local.settings.response_timeout();
        // The members are asked in parallel, since some may be down and the new member doesn't wait long.
        let mut responses: FuturesUnordered<_> = known_ids
            .into_iter()
            .map(|other| timeout(time_limit, self.members(other)))
            .collect();

        while !self.knows(id)
            && let Some(response) = responses.next().await
        {
            if let Ok(Ok(response)) = response {
                self.link_to_new(response);
            }
        }

        *last_lookup = Some(began);
    }

    /// Creates links to the members in `response` that this member doesn't know.
    fn link_to_new(&self, response: MembersResponse) {
        let LocalState {
            identity, store, ..
        } = &*self.local;
        if response.cluster_id != identity.cluster_id {
            return;
        }

        let view = store.view();
        let mut links = self.links.lock();
        for member in response.members {
            if member.id == identity.member_id || view.members().is_removed(member.id) {
                continue;
            }
            links.entry(member.id).or_insert_with(|| {
                PeerLink::open(self.context.clone(), member.id, member.peer_urls)
            });
        }
    }

    /// Aborts all transfers of stores to other members, and forgets those that have failed.
    pub(crate) fn stop_snapshots(&self) {
        self.snapshots.lock().clear();
        self.context.failed_transfers.send_modify(BTreeMap::clear);
    }

    /// Closes all links.
    pub(crate) fn close(&self) {
        self.links.lock().clear();
        self.snapshots.lock().clear();
    }

    /// Sends messages. A message is dropped if it has no link or the link's queue is full, and Raft repeats it.
    pub(crate) fn send(&self, messages: Vec<ReplicaMessage>) {
        let links = self.links.lock();
        for message in messages {
            let to = message.to();
            if message.is_snapshot() {
                let urls = links.get(&to).map(PeerLink::urls).unwrap_or_default();
                self.start_snapshot(urls, message);
                continue;
            }

            let Some(link) = links.get(&to) else {
                debug!(to = format!("{to:x}"), "no connection to a member");
                continue;
            };
            match message.to_wire() {
                Ok(wire) => link.lane(message.lane()).send(wire),
                Err(error) => warn!(%error, "can't encode a message to another member"),
            }
        }
    }

    /// Starts to send the store that `message` announces, and aborts any earlier transfer to the same member.
    fn start_snapshot(&self, urls: Vec<String>, message: ReplicaMessage) {
        let to = message.to();
        let sending = send_store::send_snapshot(self.context.clone(), to, urls, message);
        let task = AbortOnDropHandle::new(tokio::spawn(sending));
        self.snapshots.lock().insert(to, task);
    }

    /// Returns the size in bytes of the entries and proposals that wait for the link to a member, or `None` if the link
    /// has no connection.
    pub(crate) fn waiting_bytes(&self, to: u64) -> Option<usize> {
        let links = self.links.lock();
        let link = links.get(&to).filter(|link| link.is_open())?;
        Some(link.lane(Lane::Entries).waiting_bytes())
    }

    /// Sends the store to a member that has asked for it.
    pub(crate) async fn send_store(&self, to: u64) -> Result<(), tonic::Status> {
        let urls = self
            .links
            .lock()
            .get(&to)
            .map(PeerLink::urls)
            .unwrap_or_default();
        send_store::send(&self.context, to, &urls, None).await
    }
}

impl EffectListener for Peers {
    fn notify(&self, effect: Effect<'_>, _: &StateStore) {
        if matches!(
            effect,
            Effect::MembersChanged | Effect::LineageBegun | Effect::StoreReplaced
        ) {
            self.update_members();
        }
        if matches!(effect, Effect::StoreReplaced) && self.rivals().is_some() {
            // The new store has the identity from the start of its transfer. If the queue is full, the rivals are stored
            // when they are next heard of.
            let _ = self
                .context
                .events
                .try_send(Event::StoreRivals(oneshot::channel().0));
        }
    }
}
