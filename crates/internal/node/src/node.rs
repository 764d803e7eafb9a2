//! A running member, and the handles through which it is used.
//!
//! Each handle owns the state of one subject and runs its background tasks. Handles depend only on those before them in
//! [`Node`].

mod accounts;
mod compactor;
mod gauges;
mod history;
mod leadership;
mod leases;
mod local;
mod maintenance;
mod membership;
mod reads;
mod writes;

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt as _};
use stentor_proto::storagepb::Identity;
use stentor_state::{Store, View};

pub use self::accounts::Accounts;
pub use self::compactor::Compactor;
pub(crate) use self::gauges::PutBytes;
pub use self::history::History;
pub use self::leadership::{FAILOVER_TIME, LeaderWatch, Leadership};
pub use self::leases::{Granted, Leases};
pub use self::local::{Local, SourceStatus};
pub use self::maintenance::{Maintenance, Snapshot};
pub use self::membership::{Answerer, MAX_ASK_BYTES, MemberProgress, Membership};
pub use self::reads::{Consistency, Reads};
pub use self::writes::Writes;
use crate::integrity::Integrity;
use crate::peers::Peers;
use crate::replication::Handle;

/// A running member. A service keeps only the handles that it needs.
pub struct Node {
    /// Store, settings, metrics and response headers.
    pub local: Arc<Local>,
    /// Reports damage to this member's data.
    pub integrity: Arc<Integrity>,
    /// Linearizable reads, and the limits for large ones.
    pub reads: Arc<Reads>,
    /// Writes, the quota and alarms.
    pub writes: Arc<Writes>,
    /// Leases.
    pub leases: Arc<Leases>,
    /// Logins, users and roles.
    pub accounts: Arc<Accounts>,
    /// The leader and its term.
    pub leadership: Arc<Leadership>,
    /// The members of the cluster.
    pub membership: Arc<Membership>,
    /// Compactions.
    pub compactor: Arc<Compactor>,
    /// Reads by time.
    pub history: Arc<History>,
    /// Hashes, snapshots and defragmentation.
    pub maintenance: Arc<Maintenance>,
    pub(crate) replication: Handle,
    /// Used only by [`peer_service`](crate::peer_service()); `None` on a journal.
    pub(crate) peers: Option<Arc<Peers>>,
    /// Observes the store for as long as the member lives.
    pub(crate) _put_bytes: Arc<PutBytes>,
}

impl Node {
    /// Returns the store. Write to it only through [`Writes`].
    pub fn store(&self) -> &Arc<Store> {
        &self.local.store
    }

    /// Returns the current state of this member, which may lag behind the cluster; see [`Reads::read`].
    pub fn view(&self) -> View {
        self.local.view()
    }

    /// Returns the peer URLs of the other members. Once the known ones were read, it asks those members for more, since
    /// this one may have missed how a member was added.
    pub fn peer_urls(&self) -> BoxStream<'static, String> {
        let Some(peers) = self.peers.clone() else { return stream::empty().boxed() };
        let known = stream::iter(peers.urls());
        let asked = stream::once(async move {
            // No member has this id, so all are asked.
            peers.look_up(0).await;
            stream::iter(peers.urls())
        });
        known.chain(asked.flatten()).boxed()
    }

    /// Returns the ids of this cluster and member.
    pub fn identity(&self) -> &Identity {
        &self.local.identity
    }
}
