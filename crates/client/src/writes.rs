//! Records the writes that a future makes, so that a controller can recognize its own writes.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use stentor_proto::etcdserverpb::TxnRequest;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::kv::{OpResult, TxnOutcome};

use crate::{Client, Revision};

/// Identifies a write among those of all stores that a program uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WriteId {
    /// Address of what a client shares with its clones. A cluster id wouldn't do: all etcds with default flags have the same.
    pub(crate) client: usize,
    pub(crate) revision: Revision,
}

pub(crate) struct Write {
    pub(crate) id: WriteId,
    /// The keys of the store that it may have put.
    pub(crate) keys: Vec<Bytes>,
}

tokio::task_local! {
    static WRITES: RefCell<Vec<Write>>;
}

/// Runs a future, and also returns its confirmed writes.
pub(crate) async fn recorded<T>(future: impl Future<Output = T>) -> (T, Vec<Write>) {
    WRITES
        .scope(RefCell::default(), async {
            (future.await, WRITES.with(RefCell::take))
        })
        .await
}

impl Client {
    pub(crate) fn write_id(&self, revision: Revision) -> WriteId {
        WriteId {
            client: Arc::as_ptr(&self.shared_core).addr(),
            revision,
        }
    }

    /// Records a call that has created a revision. A call that changed nothing must not be recorded, since its response
    /// has the revision of another client's write.
    pub(crate) fn record_write(&self, revision: Revision, keys: impl Into<Vec<Bytes>>) {
        WRITES
            .try_with(|writes| {
                writes.borrow_mut().push(Write {
                    id: self.write_id(revision),
                    keys: keys.into(),
                })
            })
            .ok();
    }
}

/// Returns the keys that any branch of a transaction puts.
pub(crate) fn put_keys(txn: &TxnRequest) -> Vec<Bytes> {
    let mut keys = Vec::new();
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) => keys.push(put.key.clone()),
            Some(Request::RequestTxn(nested)) => keys.extend(put_keys(nested)),
            _ => {}
        }
    }
    keys
}

pub(crate) fn has_written(outcome: &TxnOutcome) -> bool {
    outcome.results.iter().any(|result| match result {
        OpResult::Txn(nested) => has_written(nested),
        other => matches!(
            other,
            OpResult::Put(_) | OpResult::Delete { count: 1.., .. }
        ),
    })
}
