//! KV service: ranges, writes, transactions and compaction.

use std::sync::Arc;

use axum::Router;
use axum::routing::post;
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message;
use stentor_mvcc::internal::{Encoder, txn};
use stentor_mvcc::{Error, check};
use stentor_node::{
    Compactor, Consistency, Growth, LocalState, Reads, RequestKind, SMALL_BYTES, Writes,
    store_status,
};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
};
use stentor_proto::grpc::framing;
use stentor_proto::storagepb::log_entry::Op;
use stentor_state::auth::Request as Access;
use stentor_state::{Caller, View};
use stentor_transport::MemoryAccount;
use stentor_transport::timeline::{self, Step};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::response::{Responder, Slices, unless_too_long};
use super::{range_stream, raw};

/// KV service. It encodes its responses itself instead of using the generated stub, so that a large response is in
/// memory only once (docs/design/decisions/0005).
pub struct KvService {
    local: Arc<LocalState>,
    reads: Arc<Reads>,
    writes: Arc<Writes>,
    compactor: Arc<Compactor>,
}

impl KvService {
    /// Creates the service.
    pub fn new(
        local: Arc<LocalState>,
        reads: Arc<Reads>,
        writes: Arc<Writes>,
        compactor: Arc<Compactor>,
    ) -> KvService {
        KvService {
            local,
            reads,
            writes,
            compactor,
        }
    }

    /// Returns the routes of the methods.
    pub fn routes(self) -> Router {
        let kv = Arc::new(self);
        macro_rules! method {
            ($name:ident) => {{
                let kv = kv.clone();
                post(async move |request| {
                    raw::serve(request, async |caller, account, message| {
                        kv.$name(caller, account, message).await
                    })
                    .await
                })
            }};
        }
        Router::new()
            .route("/etcdserverpb.KV/Range", method!(range))
            .route("/etcdserverpb.KV/RangeStream", method!(range_stream))
            .route("/etcdserverpb.KV/Put", method!(put))
            .route("/etcdserverpb.KV/Txn", method!(txn))
            .route("/etcdserverpb.KV/DeleteRange", method!(delete))
            .route("/etcdserverpb.KV/Compact", method!(compact))
    }

    async fn range(
        &self,
        caller: Caller,
        account: MemoryAccount,
        request: RangeRequest,
    ) -> Result<Slices, Status> {
        timeline::set_key(&request.key);
        check::range(&request)?;
        self.local.metrics.mvcc.range.inc();
        let asked = Instant::now();
        let view = self
            .reads
            .read(Consistency::from_serializable(request.serializable))
            .await?;
        let begun = Instant::now();
        let evaluate = move |local: &LocalState, view: &View| {
            view.authorize(&caller, &Access::Range(&request))?;
            Encoder::range(view, &request, &local.header_without_revision())
        };
        let response = self.read(account, view, evaluate).await;
        let ended = Instant::now();
        self.local
            .metrics
            .requests
            .range_read(response.is_ok(), ended - begun);
        self.local
            .metrics
            .requests
            .completed(RequestKind::Range, response.is_ok(), ended - asked);
        response
    }

    async fn range_stream(
        &self,
        caller: Caller,
        account: MemoryAccount,
        request: RangeRequest,
    ) -> Result<Slices, Status> {
        timeline::set_key(&request.key);
        check::range(&request)?;
        range_stream::check(&request)?;
        self.local.metrics.mvcc.range.inc();
        let view = self
            .reads
            .read(Consistency::from_serializable(request.serializable))
            .await?;
        view.authorize(&caller, &Access::Range(&request))?;
        let _step = timeline::enter(Step::Read);
        range_stream::chunks(&self.local, self.responder(account), request, view).await
    }

    async fn put(
        &self,
        caller: Caller,
        account: MemoryAccount,
        request: PutRequest,
    ) -> Result<Slices, Status> {
        timeline::set_key(&request.key);
        self.write(&caller, account, Op::Put(request)).await
    }

    async fn delete(
        &self,
        caller: Caller,
        account: MemoryAccount,
        request: DeleteRangeRequest,
    ) -> Result<Slices, Status> {
        timeline::set_key(&request.key);
        check::delete_range(&request)?;
        self.write(&caller, account, Op::DeleteRange(request)).await
    }

    async fn txn(
        &self,
        caller: Caller,
        account: MemoryAccount,
        request: TxnRequest,
    ) -> Result<Slices, Status> {
        if let Some(compare) = request.compare.first() {
            timeline::set_key(&compare.key);
        }
        self.writes.check_space(Growth::Txn(&request)).await?;
        self.reads
            .inline(|| check::txn(&request, self.local.settings.max_txn_ops))
            .await?;
        self.reads
            .authorize(&caller, &Access::Txn(&request))
            .await?;
        if !txn::is_read_only(&request) {
            return self.write(&caller, account, Op::Txn(request)).await;
        }
        let begun = Instant::now();
        let consistency = Consistency::from_serializable(txn::is_serializable(&request));
        let evaluate = move |local: &LocalState, view: &View| {
            view.authorize(&caller, &Access::Txn(&request))?;
            let response = view.txn_deferred(&request)?;
            local.metrics.count_txn(response.known());
            Ok(Encoder::deferred(
                response,
                &local.header_without_revision(),
            ))
        };
        let response = async {
            self.read(account, self.reads.read(consistency).await?, evaluate)
                .await
        }
        .await;
        self.local.metrics.requests.completed(
            RequestKind::ReadonlyTxn,
            response.is_ok(),
            begun.elapsed(),
        );
        response
    }

    async fn compact(
        &self,
        caller: Caller,
        _: MemoryAccount,
        request: CompactionRequest,
    ) -> Result<Slices, Status> {
        let revision = self.compactor.compact(&caller, request).await?;
        let response = CompactionResponse {
            header: Some(self.local.header(revision)),
        };
        let mut framed = Vec::new();
        // A vector takes all data.
        let _ = framing::append(&mut framed, |to| response.encode(to));
        Ok(futures::stream::iter([Ok(framed.into())]).boxed())
    }

    fn responder(&self, account: MemoryAccount) -> Responder {
        Responder {
            store: self.local.store.clone(),
            reads: self.reads.clone(),
            account,
        }
    }

    /// Evaluates a read, on a thread if that takes long, and responds.
    async fn read(
        &self,
        account: MemoryAccount,
        view: View,
        evaluate: impl Fn(&LocalState, &View) -> Result<Encoder, Error> + Send + Sync + 'static,
    ) -> Result<Slices, Status> {
        let _step = timeline::enter(Step::Read);
        let quick = self.reads.inline(|| evaluate(&self.local, &view)).await;
        // The view would delay compaction. One that is taken later can only be newer.
        drop(view);
        let encoder = match unless_too_long(quick)? {
            Some(encoder) => encoder,
            None => {
                let local = self.local.clone();
                let evaluate = move || evaluate(&local, &local.view());
                Box::pin(self.reads.admission().run(SMALL_BYTES, evaluate))
                    .await?
                    .map_err(store_status)?
            }
        };
        self.responder(account).respond(encoder).await
    }

    /// Proposes a write, and responds.
    async fn write(
        &self,
        caller: &Caller,
        account: MemoryAccount,
        op: Op,
    ) -> Result<Slices, Status> {
        let applied = self.writes.write(caller, op).await?;
        let encoder = applied
            .encode(&self.local.header_without_revision())
            .map_err(store_status)?;
        let after_write = |status: Status| match status.code() {
            // The response was evicted, or gRPC can't carry it. This code would imply that nothing was written.
            Code::ResourceExhausted => EtcdError::Timeout.into(),
            _ => status,
        };
        let slices = self
            .responder(account)
            .respond(encoder)
            .await
            .map_err(after_write)?;
        Ok(slices.map_err(after_write).boxed())
    }
}
