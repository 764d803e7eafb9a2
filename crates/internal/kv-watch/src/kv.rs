//! KV service: ranges, writes, transactions and compaction.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use futures::{StreamExt as _, TryStreamExt as _};
use http::{Request, Response};
use prost::Message;
use stentor_mvcc::internal::{TwoPassEncoder, txn};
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
use stentor_state::auth::AccessRequest;
use stentor_state::{Caller, StateView};
use stentor_transport::timeline::{self, CallStep};
use stentor_transport::{MemoryAccount, Revocable};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::permission::RangePermission;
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

        let for_range = kv.clone();
        let range = post(async move |request: Request<Body>| {
            // A single response is complete for a gRPC client, as in etcd, so only HTTP handlers ask for this.
            let revocable = request.extensions().get().copied();
            for_range
                .serve_range(request, revocable, KvService::range)
                .await
        });
        let for_stream = kv.clone();
        let range_stream = post(async move |request| {
            let revocable = Some(Revocable::BetweenMessages);
            for_stream
                .serve_range(request, revocable, KvService::range_stream)
                .await
        });

        Router::new()
            .route("/etcdserverpb.KV/Range", range)
            .route("/etcdserverpb.KV/RangeStream", range_stream)
            .route("/etcdserverpb.KV/Put", method!(put))
            .route("/etcdserverpb.KV/Txn", method!(txn))
            .route("/etcdserverpb.KV/DeleteRange", method!(delete))
            .route("/etcdserverpb.KV/Compact", method!(compact))
    }

    /// Serves a call for a range with `handle`. If it is `revocable`, it stops when its caller loses the permission.
    async fn serve_range(
        &self,
        request: Request<Body>,
        revocable: Option<Revocable>,
        handle: impl AsyncFnOnce(&Self, Caller, MemoryAccount, RangeRequest) -> Result<Slices, Status>,
    ) -> Response<Body> {
        let mut permission = None;
        let response = raw::serve(request, async |caller, account, range| {
            if revocable.is_some() {
                permission = Some(RangePermission::new(self.local.clone(), &caller, &range));
            }
            handle(self, caller, account, range).await
        })
        .await;

        match revocable.zip(permission) {
            Some((revocable, permission)) => revocable.enforce(permission, response),
            None => response,
        }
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

        let received_at = Instant::now();
        let view = self
            .reads
            .read(Consistency::from_serializable(request.serializable))
            .await?;

        let started_at = Instant::now();
        let response = self
            .read(account, view, move |local, view| {
                view.authorize(&caller, &AccessRequest::Range(&request))?;

                let mut header = local.header_without_revision();
                if request.with_epoch {
                    header.epoch = view.epoch();
                }
                TwoPassEncoder::range(view, &request, &header)
            })
            .await;
        let ended_at = Instant::now();

        let metrics = &self.local.metrics.requests;
        metrics.range_read(response.is_ok(), ended_at - started_at);
        metrics.completed(RequestKind::Range, response.is_ok(), ended_at - received_at);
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
        view.authorize(&caller, &AccessRequest::Range(&request))?;

        let _step = timeline::enter(CallStep::Read);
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
            .authorize(&caller, &AccessRequest::Txn(&request))
            .await?;

        if !txn::is_read_only(&request) {
            return self.write(&caller, account, Op::Txn(request)).await;
        }

        let started_at = Instant::now();
        let consistency = Consistency::from_serializable(txn::is_serializable(&request));
        // The block catches the errors of both steps, so that the metrics count them.
        let response = async {
            self.read(
                account,
                self.reads.read(consistency).await?,
                move |local, view| evaluate_read_only(&request, &caller, local, view),
            )
            .await
        }
        .await;

        let metrics = &self.local.metrics.requests;
        metrics.completed(
            RequestKind::ReadonlyTxn,
            response.is_ok(),
            started_at.elapsed(),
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
        // Encoding into a vector can't run out of room.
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

    /// Evaluates a read and responds. It is first tried on the async thread, and repeated on a blocking thread if it
    /// takes too long.
    async fn read(
        &self,
        account: MemoryAccount,
        view: StateView,
        evaluate: impl Fn(&LocalState, &StateView) -> Result<TwoPassEncoder, Error>
        + Send
        + Sync
        + 'static,
    ) -> Result<Slices, Status> {
        let _step = timeline::enter(CallStep::Read);
        let inline_result = self.reads.inline(|| evaluate(&self.local, &view)).await;
        // Holding the view would delay compaction while the read waits. A retry takes a new view, which is at least as
        // recent.
        drop(view);

        let encoder = match unless_too_long(inline_result)? {
            Some(encoder) => encoder,
            None => {
                let local = self.local.clone();
                let admission = self.reads.admission();
                Box::pin(admission.run(SMALL_BYTES, move || evaluate(&local, &local.view())))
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

        let slices = self
            .responder(account)
            .respond(encoder)
            .await
            .map_err(status_after_write)?;
        Ok(slices.map_err(status_after_write).boxed())
    }
}

/// Checks the permissions for a transaction that only reads, and evaluates it.
fn evaluate_read_only(
    request: &TxnRequest,
    caller: &Caller,
    local: &LocalState,
    view: &StateView,
) -> Result<TwoPassEncoder, Error> {
    view.authorize(caller, &AccessRequest::Txn(request))?;

    let response = view.txn_deferred(request)?;
    local.metrics.count_txn(response.known());
    Ok(TwoPassEncoder::deferred(
        response,
        &local.header_without_revision(),
    ))
}

/// Returns the status for a write that was applied, but whose response can't be sent.
fn status_after_write(status: Status) -> Status {
    match status.code() {
        // The response was evicted, or is too large for gRPC. `ResourceExhausted` would imply that nothing was written,
        // while a timeout leaves the outcome open.
        Code::ResourceExhausted => EtcdError::Timeout.into(),
        _ => status,
    }
}
