//! Forwards writes, and delays their responses until the local store has them: the caller's next read then sees its
//! own write, even if it is serializable.
//!
//! A write that may return a list of pairs uses the connection for large reads. On the connection for small calls, the
//! puts and linearizable reads of all clients would wait behind its response.

use std::time::Duration;

use axum::body::Body;
use http::Response;
use stentor_client::raw::Purpose;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, TxnRequest};
use stentor_proto::{EtcdError, Revision};
use stentor_transport::timeline::{self, CallStep};

use super::messages::{self, header_revision};
use super::{CallResult, RelayLayer, UnaryCall};

/// Maximum time for which a response is delayed. The call then fails with an unknown outcome, as on a member that can't
/// apply a committed write in time.
const MAX_DELAY: Duration = Duration::from_secs(7);

/// Size in bytes above which a write avoids the connection for small calls, so that the checks before linearizable reads
/// don't queue behind it. This is one HTTP/2 frame.
const SMALL_WRITE_BYTES: usize = 16 << 10;

pub(super) const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";

impl RelayLayer {
    /// Forwards a write.
    pub(super) async fn write(&self, call: &UnaryCall, purpose: Purpose) -> CallResult {
        let purpose = match purpose {
            Purpose::Call if call.received.body().len() > SMALL_WRITE_BYTES => Purpose::Upload,
            purpose => purpose,
        };

        let mut response = self.forward(call.request(), purpose).await;
        self.wait_for_revision(&mut response).await?;
        Ok(response)
    }

    /// Forwards a delete.
    pub(super) async fn delete_range(&self, call: &UnaryCall) -> CallResult {
        let purpose = match messages::decode(call.received.body()) {
            Some(delete) if returns_deleted_list(&delete) => Purpose::Relayed,
            _ => Purpose::Call,
        };
        self.write(call, purpose).await
    }

    /// Forwards a compaction. If it succeeds, reads of the removed history fail here as they do at the source.
    pub(super) async fn compact(&self, call: &UnaryCall) -> CallResult {
        let mut response = self.forward(call.request(), Purpose::Call).await;
        let has_succeeded = self.wait_for_revision(&mut response).await?;

        if has_succeeded
            && let Some(CompactionRequest { revision, .. }) = messages::decode(call.received.body())
            && let Some(revision) = Revision::new(revision)
        {
            self.relay.source_was_compacted(revision).await;
        }
        Ok(response)
    }

    /// Waits until the local store has the revision of a response. Returns whether the write is known to have
    /// succeeded.
    async fn wait_for_revision(&self, response: &mut Response<Body>) -> Result<bool, EtcdError> {
        let Some(revision) =
            messages::peek(response, |frame| header_revision(frame.data_ref()?)).await
        else {
            return Ok(false);
        };

        let _step = timeline::enter(CallStep::Copy);
        tokio::time::timeout(MAX_DELAY, self.relay.reached(revision))
            .await
            .map_err(|_| EtcdError::Timeout)?;
        Ok(true)
    }
}

/// Returns whether an operation in any branch of a transaction may return more than one pair.
pub(super) fn returns_list(transaction: &TxnRequest) -> bool {
    let mut ops = transaction.success.iter().chain(&transaction.failure);
    ops.any(|op| match &op.request {
        Some(Request::RequestRange(range)) => {
            !range.range_end.is_empty() && !range.count_only && range.limit != 1
        }
        Some(Request::RequestDeleteRange(delete)) => returns_deleted_list(delete),
        Some(Request::RequestTxn(nested)) => returns_list(nested),
        Some(Request::RequestPut(_)) | None => false,
    })
}

fn returns_deleted_list(delete: &DeleteRangeRequest) -> bool {
    delete.prev_kv && !delete.range_end.is_empty()
}
