//! KV service: ranges, writes, transactions and compaction.

use std::sync::Arc;

use axum::Router;
use axum::routing::post;
use futures::StreamExt as _;
use prost::Message;
use stentor_mvcc::{ReadLimits, check, txn};
use stentor_node::{Compactor, Consistency, Growth, Local, Reads, RequestKind, SMALL_BYTES, Writes, store_status};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
};
use stentor_proto::storagepb::log_entry::Op;
use stentor_state::auth::Request as Access;
use stentor_state::{Caller, View};
use tokio::time::Instant;
use tonic::Status;

use super::large::{self, Refusal};
use super::raw::{Answer, Answers, MAX_MESSAGE_BYTES};
use super::{range_stream, raw};

/// KV service. It encodes its answers itself instead of using the generated stub, so that a large answer is in memory
/// only once (docs/design/decisions/0005).
pub struct KvService {
    pub(super) local: Arc<Local>,
    pub(super) reads: Arc<Reads>,
    writes: Arc<Writes>,
    compactor: Arc<Compactor>,
}

impl KvService {
    /// Creates the service.
    pub fn new(local: Arc<Local>, reads: Arc<Reads>, writes: Arc<Writes>, compactor: Arc<Compactor>) -> KvService {
        KvService { local, reads, writes, compactor }
    }

    /// Returns the routes of the methods.
    pub fn routes(self) -> Router {
        let kv = Arc::new(self);
        macro_rules! method {
            ($serve:ident, $answer:ident) => {{
                let kv = kv.clone();
                post(async move |request| {
                    let answer = async |caller, message| kv.$answer(caller, message).await;
                    raw::respond(raw::$serve(request, answer).await)
                })
            }};
        }
        Router::new()
            .route("/etcdserverpb.KV/Range", method!(serve, range_answer))
            .route("/etcdserverpb.KV/RangeStream", method!(serve_stream, range_stream_answers))
            .route("/etcdserverpb.KV/Put", method!(serve, put_answer))
            .route("/etcdserverpb.KV/Txn", method!(serve, txn_answer))
            .route("/etcdserverpb.KV/DeleteRange", method!(serve, delete_answer))
            .route("/etcdserverpb.KV/Compact", method!(serve, compact_answer))
    }

    /// Reads a range in chunks, and returns each one as an encoded response.
    async fn range_stream_answers(&self, caller: Caller, request: RangeRequest) -> Result<Answers, Status> {
        check::range(&request)?;
        range_stream::check(&request)?;
        self.local.metrics.mvcc.range.inc();
        let view = self.reads.read(Consistency::from_serializable(request.serializable)).await?;
        view.authorize(&caller, &Access::Range(&request))?;
        let chunks = range_stream::Chunks::begin(self.local.clone(), self.reads.clone(), request, view).await?;
        Ok(chunks.stream().boxed())
    }

    /// Puts a pair, and returns the encoded response.
    async fn put_answer(&self, caller: Caller, request: PutRequest) -> Result<Answer, Status> {
        self.writes.check_space(Growth::Put(&request)).await?;
        check::put(&request)?;
        self.write(&caller, Op::Put(request), 0, MAX_MESSAGE_BYTES).await
    }

    /// Deletes a range, and returns the encoded response.
    async fn delete_answer(&self, caller: Caller, request: DeleteRangeRequest) -> Result<Answer, Status> {
        check::delete_range(&request)?;
        self.reads.authorize(&caller, &Access::DeleteRange(&request)).await?;
        let cost = self.local.view().delete_cost(&request);
        self.write(&caller, Op::DeleteRange(request), cost, MAX_MESSAGE_BYTES).await
    }

    /// Runs a transaction, and returns the encoded response.
    async fn txn_answer(&self, caller: Caller, request: TxnRequest) -> Result<Answer, Status> {
        self.writes.check_space(Growth::Txn(&request)).await?;
        self.reads.in_place(|| check::txn(&request, self.local.settings.max_txn_ops)).await?;
        self.reads.authorize(&caller, &Access::Txn(&request)).await?;
        let most = self.reads.admission().budget_bytes();
        let cost = self.txn_cost(&request, most).await?;
        if txn::is_read_only(&request) {
            let begun = Instant::now();
            let answer = self.read_txn(caller, request, cost, most).await;
            self.local.metrics.requests.answered(RequestKind::ReadonlyTxn, answer.is_ok(), begun.elapsed());
            answer
        } else {
            self.write(&caller, Op::Txn(request), cost, most).await
        }
    }

    /// Compacts history, and returns the encoded response.
    async fn compact_answer(&self, caller: Caller, request: CompactionRequest) -> Result<Answer, Status> {
        let revision = self.compactor.compact(&caller, request).await?;
        let response = CompactionResponse { header: Some(self.local.header(revision)) };
        Ok(Answer::new(response.encode_to_vec(), None))
    }

    /// Estimates how many bytes a transaction reads for its response.
    ///
    /// # Errors
    /// Returns an error if the transaction reads more than `most` bytes, or if the member is stopping.
    async fn txn_cost(&self, request: &TxnRequest, most: u64) -> Result<u64, Status> {
        let view = self.local.view();
        if let Some(small) = self.reads.in_place(|| view.txn_cost(request, SMALL_BYTES)).await {
            return Ok(small);
        }
        let request = request.clone();
        let cost = move |_: &_| view.txn_cost(&request, most);
        let cost = self.reads.admission().run(SMALL_BYTES, cost).await?;
        cost.ok_or_else(|| large::reads_too_much(most))
    }

    /// Proposes a write and reads its answer, which needs about `cost` bytes and at most `limit`.
    async fn write(&self, caller: &Caller, op: Op, cost: u64, limit: u64) -> Result<Answer, Status> {
        // Memory is reserved first, since an answer that waits for it keeps an old state of the store.
        let admitted = if cost > SMALL_BYTES { Some(self.reads.admission().admit(cost).await) } else { None };
        let answer = self.writes.write(caller, op).await?;
        let header = self.local.header_without_revision();
        if admitted.is_none() {
            let small = self.reads.in_place(|| answer.encode_within(&header, large::SMALL)).await;
            if let Some(message) = large::unless_too_long(small).map_err(store_status)? {
                return Ok(Answer::new(message, None));
            }
        }
        let answer = Arc::new(answer);
        let read = move |limits: ReadLimits<'_>| answer.encode_within(&header, limits);
        large::read(self.reads.admission(), cost, admitted, limit, read).await.map_err(|refusal| match refusal {
            Refusal::Store(error) => store_status(error),
            // Any other error would imply that nothing was written.
            Refusal::TooLarge(_) => EtcdError::Timeout.into(),
        })
    }

    async fn read_txn(&self, caller: Caller, request: TxnRequest, cost: u64, limit: u64) -> Result<Answer, Status> {
        let view = self.reads.read(Consistency::from_serializable(txn::is_serializable(&request))).await?;
        let header = self.local.header_without_revision();
        let metrics = self.local.metrics.clone();
        let read = move |view: &View, request: &TxnRequest, limits: ReadLimits<'_>| {
            view.authorize(&caller, &Access::Txn(request))?;
            let answer = view.txn_deferred(request)?;
            let message = answer.encode_within(&header, limits)?;
            if message.is_some() {
                metrics.count_txn(answer.known());
            }
            Ok(message)
        };
        // Comparing ranges may take longer than the size of the answer suggests.
        if cost <= SMALL_BYTES && request.compare.iter().all(|c| c.range_end.is_empty()) {
            let small = self.reads.in_place(|| read(&view, &request, large::SMALL)).await;
            if let Some(message) = large::unless_too_long(small).map_err(store_status)? {
                return Ok(Answer::new(message, None));
            }
        }
        // The view is released while waiting. The one taken later can only be newer.
        drop(view);
        let store = self.local.store.clone();
        let read = move |limits: ReadLimits<'_>| read(&store.view(), &request, limits);
        Ok(large::read(self.reads.admission(), cost, None, limit, read).await?)
    }
}
