//! The operations on the store that locks and elections consist of, on behalf of one caller.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use stentor_conventions::bug;
use stentor_kv_watch::{ClientAuthority, StreamLabel};
use stentor_mvcc::{LeaseId, check};
use stentor_node::{
    AdmittedWrite, Consistency, FairThreads, Growth, Leases, LocalState, Node, ProposeError, Reads,
    Workers, Writes,
};
use stentor_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;
use stentor_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
    WatchCreateRequest,
};
use stentor_proto::mvccpb::{Event, KeyValue};
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::{EtcdError, KeyInterval, Revision};
use stentor_state::{ApplyResponse, Caller, StateView, auth};
use stentor_watch::engine::{Hub, StreamOptions, WatchStream};
use tokio::time::sleep;

use super::Error;
use super::queue::KeyQueue;

/// Delay before an operation is tried again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of keys in a queue that is searched on the async thread.
const MAX_INLINE_SEARCH_KEYS: u64 = 512;

/// A handle to the store that checks the permissions of one caller. Locks and elections access the store only through
/// this type.
#[derive(Clone)]
pub(super) struct CallerStore {
    local: Arc<LocalState>,
    reads: Arc<Reads>,
    writes: Arc<Writes>,
    leases: Arc<Leases>,
    hub: Arc<Hub>,
    /// The thread that searches long queues, shared fairly among clients.
    searches: FairThreads,
    caller: Caller,
}

impl CallerStore {
    pub(super) fn new(node: &Node, hub: Arc<Hub>) -> CallerStore {
        CallerStore {
            local: node.local.clone(),
            reads: node.reads.clone(),
            writes: node.writes.clone(),
            leases: node.leases.clone(),
            hub,
            searches: FairThreads::new(1),
            caller: Caller::Anonymous,
        }
    }

    /// Returns the same store on behalf of another caller.
    pub(super) fn on_behalf_of(&self, caller: Caller) -> CallerStore {
        CallerStore {
            caller,
            ..self.clone()
        }
    }

    /// Returns a handle for the remainder of a call whose token was accepted. As with a watcher, the call then
    /// continues if the token expires, but fails if the user loses the permission.
    pub(super) fn admitted(&self) -> CallerStore {
        self.on_behalf_of(self.caller.admitted())
    }

    pub(super) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(self.local.header(revision))
    }

    /// Reads the keys of a queue from this member's applied state, which may lag behind the cluster.
    pub(super) fn applied(&self, queue: &KeyQueue) -> Result<QueueView, Error> {
        self.authorized_view(self.local.view(), queue)
    }

    /// Reads the keys of a queue, with all writes that were acknowledged before this call.
    pub(super) async fn read(&self, queue: &KeyQueue) -> Result<QueueView, Error> {
        self.authorized_view(self.reads.read(Consistency::Linearizable).await?, queue)
    }

    fn authorized_view(&self, view: StateView, queue: &KeyQueue) -> Result<QueueView, Error> {
        // Reading a range needs the same permission as watching it.
        view.authorize(&self.caller, &auth::AccessRequest::Watch(queue.keys()))?;
        Ok(QueueView {
            view,
            queue: queue.clone(),
        })
    }

    /// Like [`CallerStore::read`], but waits until there is a leader, however long that takes.
    pub(super) async fn read_with_retries(&self, queue: &KeyQueue) -> Result<QueueView, Error> {
        loop {
            match self.read(queue).await {
                Err(error) if error.is_transient() => sleep(RETRY_DELAY).await,
                read => return read,
            }
        }
    }

    /// Runs `search` on a queue. Long queues are searched on another thread, since a client can name any prefix as a
    /// queue, however many keys it has.
    pub(super) async fn search<T: Send + 'static>(
        &self,
        keys: QueueView,
        search: impl FnOnce(&QueueView) -> T + Send + 'static,
    ) -> Result<T, Error> {
        if keys.view.count(keys.queue.keys()) <= MAX_INLINE_SEARCH_KEYS {
            return Ok(search(&keys));
        }

        let workers = self.local.environment.workers;
        Ok(self.searches.run(workers, move || search(&keys)).await?)
    }

    /// Returns the default timeout of a write.
    pub(super) fn time_limit(&self) -> Duration {
        self.local.settings.time_limit()
    }

    /// Executes `operation` if `condition` holds or is `None`.
    pub(super) async fn write(
        &self,
        condition: Option<Compare>,
        operation: RequestOp,
    ) -> Result<TxnOutcome, Error> {
        let txn = TxnRequest {
            compare: Vec::from_iter(condition),
            success: vec![operation],
            failure: Vec::new(),
        };
        let admitted = self.admit(txn, self.time_limit()).await?;
        self.propose(admitted).await
    }

    /// Waits until a transaction with this time limit may be [proposed](CallerStore::propose). Cancel safe.
    pub(super) async fn admit(
        &self,
        txn: TxnRequest,
        limit: Duration,
    ) -> Result<AdmittedWrite, Error> {
        // A learner accepts no writes, and may also refuse to read the queue.
        if self.local.is_learner() {
            return Err(EtcdError::NotSupportedForLearner.into());
        }
        check::txn(&txn, self.local.settings.max_txn_ops)?;
        self.writes.check_space(Growth::Txn(&txn)).await?;

        Ok(self.writes.admit(limit, &self.caller, Op::Txn(txn)).await?)
    }

    /// Executes an admitted transaction.
    pub(super) async fn propose(&self, txn: AdmittedWrite) -> Result<TxnOutcome, Error> {
        let response = match self.writes.propose(txn).await? {
            ApplyResponse::Txn(response) => response.read()?,
            response => return Err(ProposeError::unexpected(&response).into()),
        };

        let pair = response
            .responses
            .into_iter()
            .find_map(|operation| match operation.response {
                Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
                _ => None,
            });
        let revision = stored_revision(response.header.map(|header| header.revision))?;
        Ok(TxnOutcome {
            succeeded: response.succeeded,
            revision,
            pair,
        })
    }

    /// Grants a lease and returns its id.
    pub(super) async fn grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        let ttl_seconds = ttl.as_secs() as i64;
        let granted = self.leases.grant(&self.caller, 0, ttl_seconds).await?;
        Ok(granted.id)
    }

    /// Renews a lease. Returns whether it exists.
    pub(super) async fn renew(&self, lease: LeaseId) -> Result<bool, Error> {
        let ttls = self.leases.renew(&[lease.get()]).await?;
        // A TTL of 0 means that the lease doesn't exist.
        Ok(ttls != [0])
    }

    /// Revokes a lease and deletes its keys.
    pub(super) async fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        match self.leases.revoke(&self.caller, lease.get()).await {
            Ok(_) | Err(ProposeError::Etcd(EtcdError::LeaseNotFound)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Watches `ranges` for changes after a revision. Events of the kind that `filter` excludes are skipped.
    pub(super) fn changes(
        &self,
        ranges: &[&KeyInterval],
        after: Revision,
        filter: Option<FilterType>,
    ) -> QueueChanges {
        let now = (self.local.environment.wall_unix_ms)();
        let label = StreamLabel {
            user_agent: "Lock or Election call".to_owned(),
            ..StreamLabel::of_caller(&self.caller, now)
        };
        let authority = Arc::new(ClientAuthority::new(
            self.local.clone(),
            self.caller.clone(),
        ));
        let options = StreamOptions {
            label: Some(label.text()),
            authority,
            ..StreamOptions::default()
        };

        let mut stream = WatchStream::open(&self.hub, options);
        for range in ranges {
            let (key, range_end) = range.to_wire();
            let filters = filter.map(Into::into).into_iter().collect();
            let start_revision = after.next().get();
            stream.create(WatchCreateRequest {
                key,
                range_end,
                start_revision,
                filters,
                ..Default::default()
            });
        }

        QueueChanges {
            stream,
            workers: self.local.environment.workers,
        }
    }
}

/// Converts a revision in a response of the store, which is always present and valid.
pub(super) fn stored_revision(revision: Option<i64>) -> Result<Revision, Error> {
    revision.and_then(Revision::new).ok_or_else(|| {
        ProposeError::from(bug!("the store has responded with revision {revision:?}")).into()
    })
}

/// The result of a transaction.
pub(super) struct TxnOutcome {
    pub(super) succeeded: bool,
    /// Revision of the store after the transaction.
    pub(super) revision: Revision,
    /// The first pair that was read.
    pub(super) pair: Option<KeyValue>,
}

/// The keys of a queue at one revision. A view holds back compaction, so drop it before waiting.
pub(super) struct QueueView {
    view: StateView,
    queue: KeyQueue,
}

impl QueueView {
    pub(super) fn revision(&self) -> Revision {
        self.view.revision()
    }

    /// Iterates over all keys, with the revisions that created them.
    pub(super) fn iter(&self) -> impl Iterator<Item = Result<(&[u8], Revision), Error>> {
        self.view
            .index()
            .range(self.queue.keys(), self.view.revision())
            .filter(|(key, _)| self.queue.contains(key))
            .map(|(key, found)| {
                let Some(newest) = found.newest else {
                    // Skipping the key could give a lock to two callers.
                    let violation = bug!("a key at the newest revision has no newest version");
                    return Err(ProposeError::from(violation).into());
                };
                Ok((key, newest.create))
            })
    }

    /// Returns the revision that created a key, if it exists.
    pub(super) fn created(&self, key: &[u8]) -> Option<Revision> {
        let found = self.view.index().get(key, self.view.revision())?;
        if !self.queue.contains(key) {
            return None;
        }
        Some(found.newest?.create)
    }

    /// Returns the oldest key as of a revision.
    ///
    /// # Errors
    /// Returns [`EtcdError::Compacted`] if the revision is compacted.
    pub(super) fn oldest_at(
        &self,
        revision: Revision,
    ) -> Result<Option<KeyValue>, stentor_mvcc::Error> {
        if self
            .view
            .compacted()
            .is_some_and(|compacted| revision < compacted)
        {
            return Err(stentor_mvcc::Error::Refused(EtcdError::Compacted));
        }

        let mut oldest: Option<(i64, &[u8])> = None;
        let keys = self.view.index().range(self.queue.keys(), revision);
        for (key, found) in keys.filter(|(key, _)| self.queue.contains(key)) {
            // The index knows the creation only of a key that hasn't changed since.
            let created = match found.newest {
                Some(newest) => Some(newest.create.get()),
                None => self
                    .view
                    .pair_at(key, revision)?
                    .map(|pair| pair.create_revision),
            };
            if let Some(created) = created
                && oldest.is_none_or(|(oldest_created, _)| created < oldest_created)
            {
                oldest = Some((created, key));
            }
        }

        match oldest {
            Some((_, key)) => self.view.pair_at(key, revision),
            None => Ok(None),
        }
    }
}

/// A watch on some keys of a queue.
pub(super) struct QueueChanges {
    stream: WatchStream,
    workers: Workers,
}

impl QueueChanges {
    /// Waits for the next changes. Returns `None` if some may be missing, for example because of a compaction. The
    /// caller then has to read the keys again.
    pub(super) async fn next(&mut self) -> Option<Vec<Event>> {
        let workers = self.workers;
        loop {
            let response = self
                .stream
                .response(|read| workers.blocking(move || read.run()))
                .await;
            match response {
                Some(response) if !response.canceled && response.events.is_empty() => {}
                Some(response) if !response.canceled => return Some(response.events),
                _ => {
                    // The delay prevents a busy loop if the caller's next watch is cancelled too.
                    sleep(RETRY_DELAY).await;
                    return None;
                }
            }
        }
    }
}

/// Returns the condition that a key was created at a revision. Revision 0 means that it doesn't exist.
pub(super) fn created_at(key: &Bytes, revision: Revision) -> Compare {
    let target_union = Some(TargetUnion::CreateRevision(revision.get()));
    Compare {
        key: key.clone(),
        target: CompareTarget::Create.into(),
        target_union,
        ..Compare::default()
    }
}

/// Returns the condition that a key was last modified at a revision.
pub(super) fn modified_at(key: &Bytes, revision: Revision) -> Compare {
    let target_union = Some(TargetUnion::ModRevision(revision.get()));
    Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union,
        ..Compare::default()
    }
}

/// Returns an operation that puts a key. If `lease` is `None`, the key keeps its current lease.
pub(super) fn put(key: &Bytes, value: Bytes, lease: Option<LeaseId>) -> RequestOp {
    let request = PutRequest {
        key: key.clone(),
        value,
        lease: lease.map_or(0, LeaseId::get),
        ignore_lease: lease.is_none(),
        ..PutRequest::default()
    };
    RequestOp {
        request: Some(Request::RequestPut(request)),
    }
}

/// Returns an operation that reads a key without its value.
pub(super) fn get(key: &Bytes) -> RequestOp {
    let request = RangeRequest {
        key: key.clone(),
        keys_only: true,
        ..RangeRequest::default()
    };
    RequestOp {
        request: Some(Request::RequestRange(request)),
    }
}

/// Returns an operation that deletes a key.
pub(super) fn delete(key: Bytes) -> RequestOp {
    let request = DeleteRangeRequest {
        key,
        ..DeleteRangeRequest::default()
    };
    RequestOp {
        request: Some(Request::RequestDeleteRange(request)),
    }
}
