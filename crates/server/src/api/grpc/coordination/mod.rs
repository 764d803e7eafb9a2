//! The gRPC services Lock and Election.
//!
//! Both are queues of keys: each caller has a key `NAME/LEASE`, attached to its lease, and the oldest key holds the
//! lock or leads. This is the layout of etcd's own clients, so all of them can wait in the same queue. A lock also waits
//! for the keys of longer names, such as `NAME/eu/LEASE`, while an election doesn't.
//!
//! | module | purpose |
//! |---|---|
//! | `store` | the operations on the store that everything else here consists of, on behalf of one caller |
//! | `queue` | the names of the keys and their order |
//! | `place` | the key of one caller: it joins a queue, waits for its turn, and leaves |
//! | `lock`, `election` | the methods of the services |
//! | `background` | tasks that outlive the call that started them |
//!
//! A caller waits for the deletion of the key directly before its own, so a release wakes only the next caller.

mod background;
mod election;
mod lock;
mod place;
mod queue;
mod store;

use std::sync::Arc;

use bytes::Bytes;
use stentor_kv_watch::caller;
use stentor_mvcc::LeaseId;
use stentor_node::{Node, ProposeError};
use stentor_proto::{EtcdError, Revision};
use stentor_watch::engine::Hub;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

pub(crate) use self::background::Background;
use self::place::QueuePlace;
use self::queue::KeyQueue;
use self::store::CallerStore;

/// The locks and elections of a member.
#[derive(Clone)]
pub(crate) struct Coordination {
    store: CallerStore,
    background: Background,
    /// Cancelled at shutdown, to end the calls that are waiting in a queue.
    stop: CancellationToken,
}

/// A key that is the first of its queue: it holds the lock, or leads.
struct QueueHead {
    key: Bytes,
    /// Revision that created the key.
    created: Revision,
    lease: LeaseId,
    /// A revision at which the key was at the head of the queue.
    seen: Revision,
}

/// Reason why a lock or an election refuses a call. The texts match etcd's.
#[derive(Debug, thiserror::Error)]
enum Error {
    /// The store refuses the operation, or can't be used at the moment.
    #[error(transparent)]
    Node(#[from] ProposeError),
    /// The store can't be read.
    #[error(transparent)]
    Read(#[from] stentor_mvcc::Error),
    /// The key of a caller is gone from the queue of a lock, in most cases because its lease has expired.
    #[error("mutex: session is expired")]
    LockLost,
    /// The election has no candidates.
    #[error("election: no leader")]
    NoLeader,
    /// The key of a candidate is gone.
    #[error("election: not leader")]
    NotLeader,
    /// The request lacks the required field `leader`.
    #[error("\"leader\" field must be provided")]
    LeaderMissing,
}

impl Error {
    /// Returns whether the same operation may succeed later.
    fn is_transient(&self) -> bool {
        match self {
            Error::Node(ProposeError::Etcd(error)) => matches!(
                error,
                EtcdError::Timeout
                    | EtcdError::LeaderChanged
                    | EtcdError::NoLeader
                    | EtcdError::NotLeader
                    | EtcdError::RequestTooManyRequests
            ),
            Error::Node(ProposeError::Halted(halt)) => halt.is_transient(),
            _ => false,
        }
    }
}

impl From<EtcdError> for Error {
    fn from(error: EtcdError) -> Error {
        Error::Node(error.into())
    }
}

impl From<Error> for Status {
    /// The code is Unknown, as in etcd: clients distinguish errors by their texts. The exception is Unavailable: it
    /// tells clients to try another member.
    fn from(error: Error) -> Status {
        let status = match error {
            Error::Node(error) => error.into(),
            Error::Read(error) => stentor_node::store_status(error),
            error => Status::unknown(error.to_string()),
        };

        if status.code() == Code::Unavailable {
            status
        } else {
            Status::unknown(status.message())
        }
    }
}

impl Coordination {
    /// Creates the locks and elections of `node`, whose store `hub` observes. Waiting calls end at `stop`; `background`
    /// then removes their keys.
    pub(crate) fn new(
        node: &Node,
        hub: Arc<Hub>,
        background: Background,
        stop: CancellationToken,
    ) -> Coordination {
        Coordination {
            store: CallerStore::new(node, hub),
            background,
            stop,
        }
    }

    /// Splits a request into its message and a handle to the store that acts with the caller's permissions.
    fn split<T>(&self, request: tonic::Request<T>) -> (CallerStore, T) {
        let store = self.store.on_behalf_of(caller(request.extensions()));
        (store, request.into_inner())
    }

    /// Joins a queue, and waits until the caller's key is at its head. Returns `None` if the key is deleted
    /// while waiting. If `lease` is 0, grants a lease with a TTL of 60 s.
    ///
    /// # Cancel safety
    /// If the future is dropped, the caller leaves the queue.
    async fn acquire(
        &self,
        store: &CallerStore,
        queue: &KeyQueue,
        lease: i64,
        value: Bytes,
    ) -> Result<Option<QueueHead>, Error> {
        let place = QueuePlace::enter(store, &self.background, queue, lease, value).await?;

        let turn = self
            .stop
            .run_until_cancelled(place.wait_for_turn(queue))
            .await
            .unwrap_or_else(|| Err(EtcdError::Stopped.into()));
        let failure = match turn {
            Ok(Some(seen)) => return Ok(Some(place.keep(seen))),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };

        // The client may try again at once, so the key must be gone before the response.
        place.leave().await;
        failure
    }
}
