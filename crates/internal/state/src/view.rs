use std::ops::Deref;
use std::sync::Arc;

use stentor_mvcc::Published;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::AlarmRequest;
use stentor_proto::storagepb::ClockJump;

use crate::auth::AccessRequest;
use crate::{Alarm, Auth, Caller, LEASE_BYTES, Leases, Members, Tables};

/// An immutable view of the state at one log position. Needs no locks.
///
/// Dereferences to [`stentor_mvcc::View`], which reads the keys. While a view exists, compaction keeps everything that
/// it can read, so hold it for a request, not for the life of a connection.
#[derive(Clone)]
pub struct StateView {
    published: Arc<Published<Tables>>,
}

impl Deref for StateView {
    type Target = stentor_mvcc::View;

    fn deref(&self) -> &stentor_mvcc::View {
        &self.published.view
    }
}

impl StateView {
    pub(crate) fn new(published: Arc<Published<Tables>>) -> StateView {
        StateView { published }
    }

    pub(crate) fn tables(&self) -> &Tables {
        &self.published.extension
    }

    /// Returns the leases. Their keys are in [`attachments`](stentor_mvcc::View::attachments).
    pub fn leases(&self) -> &Leases {
        &self.tables().leases
    }

    /// Returns the alarms selected by a request.
    pub fn alarms(&self, request: &AlarmRequest) -> Vec<Alarm> {
        self.tables().alarms.select(request)
    }

    /// Iterates over all alarms.
    pub fn all_alarms(&self) -> impl Iterator<Item = Alarm> {
        self.tables().alarms.iter()
    }

    /// Returns the members of the cluster.
    pub fn members(&self) -> &Members {
        &self.tables().members
    }

    /// Returns the [cluster version](crate::version).
    pub fn version(&self) -> u32 {
        self.tables().version
    }

    /// Returns the users, roles and permissions.
    pub fn auth(&self) -> &Auth {
        &self.tables().auth
    }

    /// Returns the most recent jumps of the cluster time, oldest first.
    pub fn clock_jumps(&self) -> &[ClockJump] {
        &self.tables().clock.jumps
    }

    /// Returns whether the keys are copies of those of another cluster. Only that cluster can change them.
    pub fn is_relay(&self) -> bool {
        self.tables().is_relay
    }

    /// Returns whether the caller may make a request, by the permissions in this view.
    ///
    /// # Errors
    /// Returns the errors of [`Auth::authorize`].
    pub fn authorize(&self, caller: &Caller, request: &AccessRequest<'_>) -> Result<(), EtcdError> {
        self.auth().authorize(caller, request, self.attachments())
    }

    /// Returns the number of bytes that count towards the space quota: the size of the
    /// [keys](stentor_mvcc::View::counted_bytes), the leases, and the [users and roles](Auth::counted_bytes).
    pub fn used_bytes(&self) -> u64 {
        self.counted_bytes() + self.lease_bytes() + self.auth().counted_bytes()
    }

    /// Returns the number of bytes that the leases count: [`LEASE_BYTES`] each.
    pub fn lease_bytes(&self) -> u64 {
        self.leases().len() as u64 * LEASE_BYTES
    }
}
