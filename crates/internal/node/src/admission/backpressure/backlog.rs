//! Work in which this member has fallen behind, and how much a write adds to it.

use bytes::Bytes;
use stentor_proto::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};
use stentor_proto::storagepb::log_entry::Op;

/// Size in bytes beyond which a backlog lists no more keys.
pub const MAX_BACKLOG_BYTES: usize = 256 << 10;

/// Work that this member is behind with: a lagging watch stream, or reclaiming compacted history.
#[derive(Clone, Debug, Default)]
pub struct BacklogReport {
    /// Id of the stream. `None` for a compaction, to which each put or transaction adds one event.
    pub stream: Option<u64>,
    /// The rate limit: writes should cause at most one event in this time.
    pub nanos_per_event: u64,
    /// The lag that the member has caused, rather than the client.
    pub late_millis: u64,
    /// The watchers of the stream, in key order.
    pub fan_out: Vec<FanOut>,
}

/// The watchers of each key from this one up to that of the next `FanOut`.
#[derive(Clone, Debug)]
pub struct FanOut {
    /// The first key.
    pub from: Bytes,
    /// Number of events that a put causes.
    pub puts: u64,
    /// Number of events that a delete causes.
    pub deletes: u64,
}

impl BacklogReport {
    /// Returns the number of events that a write adds. Deleting a range counts like deleting its
    /// first key.
    pub(super) fn events_of(&self, op: &Op) -> u64 {
        match op {
            Op::Put(_) | Op::Txn(_) if self.stream.is_none() => 1,
            Op::Put(put) => self.events_of_put(&put.key),
            Op::DeleteRange(delete) => self.events_of_delete(&delete.key),
            Op::Txn(txn) => self.events_of_txn(txn),
            _ => 0,
        }
    }

    fn events_of_txn(&self, txn: &TxnRequest) -> u64 {
        let success = self.events_of_branch(&txn.success);
        let failure = self.events_of_branch(&txn.failure);
        success.max(failure)
    }

    fn events_of_branch(&self, ops: &[RequestOp]) -> u64 {
        ops.iter()
            .map(|op| match &op.request {
                Some(Request::RequestPut(put)) => self.events_of_put(&put.key),
                Some(Request::RequestDeleteRange(delete)) => self.events_of_delete(&delete.key),
                Some(Request::RequestTxn(nested)) => self.events_of_txn(nested),
                Some(Request::RequestRange(_)) | None => 0,
            })
            .fold(0, u64::saturating_add)
    }

    fn events_of_put(&self, key: &[u8]) -> u64 {
        self.watchers(key).map_or(0, |watchers| watchers.puts)
    }

    fn events_of_delete(&self, key: &[u8]) -> u64 {
        self.watchers(key).map_or(0, |watchers| watchers.deletes)
    }

    fn watchers(&self, key: &[u8]) -> Option<&FanOut> {
        // The entry that covers `key` is the last one that starts at or before it.
        let end = self.fan_out.partition_point(|part| part.from <= key);
        self.fan_out[..end].last()
    }
}
