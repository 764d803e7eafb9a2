//! One of the two servers. Sends requests to it and normalizes the responses.

use std::future::Future;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use stentor_harness::process::{Server, create_journal};
use stentor_harness::programs::Version;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::request_op::Request as Op;
use stentor_proto::etcdserverpb::{
    HashKvRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest, WatchCreateRequest,
};
use stentor_proto::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Status};

use super::auth::{AuthContent, AuthRequest};
use super::credentials::{Credentials, Tokens};
use super::request::Request;
use super::response::{ComparedResponse, LeaseIds};
use crate::client::Client;
use crate::stream::{Stream, TIMEOUT, spawn_call};
use crate::watch::all_keys;

/// Polling interval for an expiring lease.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Keys of a lease that expires.
const EXPIRING: [&[u8]; 2] = [b"b", b"expiring"];
/// Number of watch streams of a run, except for the observer's.
pub(crate) const STREAMS: usize = 3;

/// A running server with its connections.
pub(crate) struct ComparedServer {
    /// Version of the server.
    pub(crate) version: Version,
    /// The revision compacted by the run.
    pub(crate) compacted: i64,
    /// Watches everything from the start.
    pub(crate) observer: Stream,
    /// Streams of the run's watchers.
    pub(crate) streams: Vec<Stream>,
    /// Lease ids chosen by the server.
    pub(crate) leases: LeaseIds,
    tokens: Tokens,
    client: Client,
    /// Keep-alive stream, with the credentials that it was opened with.
    keep_alive: Option<(Credentials, KeepAliveCall)>,
    server: Server,
}

struct KeepAliveCall {
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: mpsc::UnboundedReceiver<Result<LeaseKeepAliveResponse, Status>>,
}

impl ComparedServer {
    /// Starts a server with these additional flags, on a journal if there is a URL, and opens all connections.
    ///
    /// # Errors
    /// The server fails to start, or refuses the observer.
    pub(crate) async fn start(
        binary: &Path,
        version: Version,
        flags: &[&str],
        journal: Option<&str>,
    ) -> Result<ComparedServer> {
        if let Some(url) = journal {
            create_journal(binary, url, "default")?;
        }

        // Durability is not tested here.
        let flags = [&["--unsafe-no-fsync"], flags].concat();
        let server = Server::start_with(binary, &flags, |server| {
            // See the difference `watch-survives`.
            server.set_variable("STENTOR_WATCH_SURVIVES_COMPACTION", Some("false"));
            if let Some(url) = journal {
                server.use_journal(url);
            }
        })?;

        let client = Client::connect(&server.endpoint()).await?;
        let mut side = ComparedServer {
            version,
            compacted: 0,
            observer: Stream::open(&client),
            streams: (0..STREAMS).map(|_| Stream::open(&client)).collect(),
            leases: LeaseIds::default(),
            tokens: Tokens::default(),
            client,
            keep_alive: None,
            server,
        };
        side.observe(Credentials::Missing, 2).await?;
        Ok(side)
    }

    /// Opens a new stream for the observer, which watches everything from this revision on.
    ///
    /// # Errors
    /// The server refuses it.
    pub(crate) async fn observe(
        &mut self,
        credentials: Credentials,
        start_revision: i64,
    ) -> Result<()> {
        self.observer = Stream::open_with(&self.client, self.tokens.metadata(credentials)?);
        self.observer
            .create(WatchCreateRequest {
                prev_kv: true,
                ..all_keys(start_revision)
            })
            .await?;

        let created = self.observer.confirmation().await?;
        if created.canceled || created.watch_id != 0 {
            bail!(
                "{}: unexpected response to the first watcher: {created:?}",
                self.version
            );
        }
        Ok(())
    }

    /// Returns an event of this server with the lease ids that both sides have in common.
    pub(crate) fn normalized(&self, event: &Event) -> Event {
        let mut event = event.clone();
        self.leases.share_event(&mut event);
        event
    }

    /// Returns the end of the server's log.
    pub(crate) fn log_tail(&self) -> String {
        self.server.log_tail()
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// There is no response in time, or a stream breaks. Errors returned by the server are responses.
    pub(crate) async fn execute(
        &mut self,
        credentials: Credentials,
        request: &Request,
    ) -> Result<ComparedResponse> {
        let to_send = request.with_leases(|id| self.leases.to_server(id));
        let sent = timeout(TIMEOUT * 2, self.send(credentials, to_send)).await;
        let response = sent.map_err(|_| anyhow!("no response")).flatten();
        let response =
            response.with_context(|| format!("{}, request {request:?}", self.version))?;

        if let (Request::Grant(grant), ComparedResponse::Grant(response)) = (request, &response)
            && grant.id == 0
        {
            self.leases.chose(response.id);
        }
        Ok(response.shared(&self.leases))
    }

    async fn send(
        &mut self,
        credentials: Credentials,
        request: Request,
    ) -> Result<ComparedResponse> {
        let by = &self.tokens.metadata(credentials)?;
        let Client {
            kv,
            lease,
            maintenance,
            ..
        } = &mut self.client;

        Ok(match request {
            Request::Range(range) => {
                unary(kv.range(with(by, range)), ComparedResponse::Range).await
            }
            Request::RangeStream(range) => self
                .range_stream(with(by, range))
                .await
                .unwrap_or_else(|s| failed(&s)),
            Request::Put(put) => unary(kv.put(with(by, put)), ComparedResponse::Put).await,
            Request::DeleteRange(delete) => {
                unary(
                    kv.delete_range(with(by, delete)),
                    ComparedResponse::DeleteRange,
                )
                .await
            }
            Request::Txn(txn) => unary(kv.txn(with(by, txn)), ComparedResponse::Txn).await,
            Request::Compact(compact) => {
                unary(kv.compact(with(by, compact)), ComparedResponse::Compact).await
            }
            Request::Grant(grant) => {
                unary(lease.lease_grant(with(by, grant)), ComparedResponse::Grant).await
            }
            Request::Revoke(id) => {
                let request = with(by, LeaseRevokeRequest { id });
                unary(lease.lease_revoke(request), ComparedResponse::Revoke).await
            }
            Request::TimeToLive(time_to_live) => {
                let request = with(by, time_to_live);
                unary(
                    lease.lease_time_to_live(request),
                    ComparedResponse::TimeToLive,
                )
                .await
            }
            Request::Leases => {
                let request = with(by, LeaseLeasesRequest {});
                unary(lease.lease_leases(request), ComparedResponse::Leases).await
            }
            Request::HashKv(revision) => {
                let request = with(by, HashKvRequest { revision });
                unary(maintenance.hash_kv(request), ComparedResponse::HashKv).await
            }
            Request::KeepAlive(id) => self.renew(credentials, id).await?,
            Request::Expire(id) => ComparedResponse::Expired(self.expire(by, id).await?),
            Request::Watch(stream, create) => self.watch(stream, create).await?,
            Request::Cancel(stream, id) => self.cancel(stream, id).await?,
            Request::Progress(stream) => {
                self.stream(stream)?.progress().await?;
                ComparedResponse::Watch(Vec::new())
            }
            Request::Nothing(stream) => {
                self.stream(stream)?.send_empty().await?;
                ComparedResponse::Watch(Vec::new())
            }
            Request::Reopen(stream) => {
                let new = Stream::open_with(&self.client, by.clone());
                *self.stream(stream)? = new;
                ComparedResponse::Watch(Vec::new())
            }
            Request::Auth(request) => self.auth(by, request).await,
            Request::Manage(call) => match call.send(&mut self.client, by).await {
                Ok(()) => ComparedResponse::Managed,
                Err(status) => failed(&status),
            },
        })
    }

    async fn auth(&mut self, by: &MetadataMap, request: AuthRequest) -> ComparedResponse {
        let is_login = matches!(request, AuthRequest::Authenticate(_));
        let mut response = request.send(&mut self.client.auth, by).await;

        let mut token = String::new();
        if let Ok(response) = &mut response
            && let AuthContent::Token(issued) = &mut response.content
            && !issued.is_empty()
        {
            token = std::mem::replace(issued, "issued".to_owned());
        }
        if is_login {
            self.tokens.add(token);
        }

        response.map_or_else(|status| failed(&status), ComparedResponse::Auth)
    }

    async fn range_stream(
        &mut self,
        range: tonic::Request<RangeRequest>,
    ) -> Result<ComparedResponse, Status> {
        let mut stream = self.client.kv.range_stream(range).await?.into_inner();
        let mut joined = RangeResponse::default();
        while let Some(chunk) = stream.message().await? {
            if joined.header.is_some() {
                return Ok(ComparedResponse::Failed {
                    code: -1,
                    text: "a chunk after the one with the header".into(),
                });
            }

            let chunk = chunk.range_response.unwrap_or_default();
            joined.kvs.extend(chunk.kvs);
            joined = RangeResponse {
                kvs: joined.kvs,
                ..chunk
            };
        }
        Ok(ComparedResponse::RangeStream(joined))
    }

    /// Grants a lease with the minimum TTL, attaches keys, and waits until they are gone.
    async fn expire(&mut self, by: &MetadataMap, id: i64) -> Result<i64> {
        let deadline = Instant::now() + TIMEOUT;
        let grant = LeaseGrantRequest { ttl: 1, id };
        self.client.lease.lease_grant(with(by, grant)).await?;
        while let Err(status) = self.client.kv.txn(with(by, expiring(id))).await {
            // On a stalled machine the lease may have expired before it had keys, which leaves no trace.
            if status.message() != EtcdError::LeaseNotFound.text() || Instant::now() >= deadline {
                return Err(status.into());
            }
            self.client.lease.lease_grant(with(by, grant)).await?;
        }

        loop {
            let range = RangeRequest {
                key: Bytes::from_static(EXPIRING[1]),
                ..RangeRequest::default()
            };
            let response = self.client.kv.range(with(by, range)).await?.into_inner();
            if response.count == 0 {
                return Ok(response.header.unwrap_or_default().revision);
            }

            if Instant::now() >= deadline {
                bail!("lease {id} has not expired");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn renew(&mut self, credentials: Credentials, id: i64) -> Result<ComparedResponse> {
        let mut stream = match self.keep_alive.take() {
            Some((opened_by, stream)) if opened_by == credentials => stream,
            _ => KeepAliveCall::open(&self.client, self.tokens.metadata(credentials)?),
        };
        let response = stream.renew(id).await?;
        // An error ends the stream.
        if !matches!(response, ComparedResponse::Failed { .. }) {
            self.keep_alive = Some((credentials, stream));
        }
        Ok(response)
    }

    async fn watch(
        &mut self,
        stream: usize,
        create: WatchCreateRequest,
    ) -> Result<ComparedResponse> {
        let told_later = (1..self.compacted).contains(&create.start_revision);
        let stream = self.stream(stream)?;
        stream.create(create).await?;
        let mut responses = vec![stream.confirmation().await?];
        if told_later && responses.iter().all(|response| !response.canceled) {
            responses.push(stream.confirmation().await?);
        }
        Ok(ComparedResponse::Watch(responses))
    }

    async fn cancel(&mut self, stream: usize, id: i64) -> Result<ComparedResponse> {
        let stream = self.stream(stream)?;
        let live = stream.is_live(id);
        stream.cancel(id).await?;
        let responses = if live {
            vec![stream.confirmation().await?]
        } else {
            Vec::new()
        };
        Ok(ComparedResponse::Watch(responses))
    }

    fn stream(&mut self, stream: usize) -> Result<&mut Stream> {
        self.streams
            .get_mut(stream)
            .with_context(|| format!("there is no stream {stream}"))
    }
}

/// Puts [`EXPIRING`] in one revision.
fn expiring(lease: i64) -> TxnRequest {
    let puts = EXPIRING.map(|key| {
        let key = Bytes::from_static(key);
        let value = Bytes::from_static(b"x");
        RequestOp {
            request: Some(Op::RequestPut(PutRequest {
                key,
                value,
                lease,
                ..PutRequest::default()
            })),
        }
    });
    TxnRequest {
        success: puts.into(),
        ..TxnRequest::default()
    }
}

impl KeepAliveCall {
    fn open(client: &Client, metadata: MetadataMap) -> KeepAliveCall {
        let (requests, to_send) = mpsc::channel(16);
        let mut client = client.lease.clone();
        let request = with(&metadata, ReceiverStream::new(to_send));
        KeepAliveCall {
            requests,
            responses: spawn_call(async move { client.lease_keep_alive(request).await }),
        }
    }

    async fn renew(&mut self, id: i64) -> Result<ComparedResponse> {
        let sent = self.requests.send(LeaseKeepAliveRequest { id }).await;
        sent.map_err(|_| anyhow!("the keep-alive stream has ended"))?;
        match self
            .responses
            .recv()
            .await
            .context("the keep-alive stream ended without an error")?
        {
            Ok(response) => Ok(ComparedResponse::KeepAlive(response)),
            Err(status) => Ok(failed(&status)),
        }
    }
}

/// Returns a request with this metadata.
pub(super) fn with<T>(metadata: &MetadataMap, message: T) -> tonic::Request<T> {
    tonic::Request::from_parts(metadata.clone(), Extensions::default(), message)
}

async fn unary<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    wrap: impl FnOnce(T) -> ComparedResponse,
) -> ComparedResponse {
    match call.await {
        Ok(response) => wrap(response.into_inner()),
        Err(status) => failed(&status),
    }
}

fn failed(status: &Status) -> ComparedResponse {
    ComparedResponse::Failed {
        code: i32::from(status.code()),
        text: status.message().to_owned(),
    }
}
