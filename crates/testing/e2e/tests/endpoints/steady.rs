//! The well-behaved client.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use stentor_e2e::attacks::{Port, base64};
use stentor_e2e::client::Client;
use stentor_harness::auth::{Calls, Token};
use stentor_harness::requests::{get, put};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::AttackedProcess;

/// Maximum time of one step. It is above the server's own time limit, whose error says more.
const STEP_TIME: Duration = Duration::from_secs(20);

/// Number of leases that one stream keeps alive.
const LEASES: usize = 1000;

/// Uses one server as `alice`, and never retries.
pub(super) struct Steady {
    key: String,
    token: String,
    ports: [u16; 2],
    kv: KvClient<Calls>,
    events: Streaming<WatchResponse>,
    leases: Vec<i64>,
    renew: mpsc::Sender<LeaseKeepAliveRequest>,
    renewals: Streaming<LeaseKeepAliveResponse>,
    rounds: usize,
}

impl Steady {
    pub(super) async fn connect(target: &AttackedProcess, token: &Token) -> Steady {
        let channel = Client::connect(&target.server.endpoint())
            .await
            .unwrap()
            .channel;
        let key = format!("a/{}", target.name);

        let create = WatchCreateRequest {
            key: key.clone().into(),
            ..WatchCreateRequest::default()
        };
        let create = tokio_stream::once(WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        });
        let mut watches = WatchClient::with_interceptor(channel.clone(), token.clone());
        let mut events = watches
            .watch(create.chain(tokio_stream::pending()))
            .await
            .unwrap()
            .into_inner();
        assert!(!events.message().await.unwrap().unwrap().canceled);

        let mut client = LeaseClient::with_interceptor(channel.clone(), token.clone());
        let leases = join_all((0..LEASES).map(|_| grant(client.clone()))).await;

        let (renew, requests) = mpsc::channel(LEASES);
        renew
            .send(LeaseKeepAliveRequest { id: leases[0] })
            .await
            .unwrap();
        let mut renewals = client
            .lease_keep_alive(ReceiverStream::new(requests))
            .await
            .unwrap()
            .into_inner();
        renewals.message().await.unwrap().unwrap();

        let kv = KvClient::with_interceptor(channel, token.clone());
        let ports = [Port::Client, Port::Metrics].map(|port| target.victim.ports[&port]);
        Steady {
            key,
            token: token.0.clone(),
            ports,
            kv,
            events,
            leases,
            renew,
            renewals,
            rounds: 0,
        }
    }

    /// Makes many calls at once. The uploads and the responses each need more memory than the server has for them.
    pub(super) async fn burst(&self) -> Result<()> {
        let key = format!("{}/burst", self.key);
        let value = Bytes::from(vec![0; 500_000]);
        // Uploads the value without storing it, which would make later attacks on the history slower.
        let unused = RequestOp {
            request: Some(Request::RequestPut(put(&key, value.clone()))),
        };
        let upload = TxnRequest {
            failure: vec![unused],
            ..TxnRequest::default()
        };
        let uploads = (0..60).map(async |_| self.kv.clone().txn(upload.clone()).await);
        step("burst of uploads", try_join_all(uploads)).await?;

        let large = put(&key, value.slice(..100_000));
        step("put", self.kv.clone().put(large)).await?;
        let gets = (0..700).map(async |_| self.kv.clone().range(get(&key)).await.map(drop));
        step("burst of gets", try_join_all(gets)).await?;

        let sessions = self.leases.iter().take(200).map(async |&lease| {
            let key = format!("{key}/{lease}");
            let request = PutRequest {
                lease,
                ..put(&key, "")
            };
            self.kv.clone().put(request).await?;

            let request = DeleteRangeRequest {
                key: key.into(),
                ..DeleteRangeRequest::default()
            };
            self.kv.clone().delete_range(request).await
        });
        step("burst of sessions", try_join_all(sessions))
            .await
            .map(drop)
    }

    /// Does each thing once.
    pub(super) async fn round(&mut self) -> Result<()> {
        self.rounds += 1;
        self.put_get_and_watch().await?;
        self.renew_leases().await?;
        self.use_http().await
    }

    /// Writes a value, which a read and the watch must then return.
    async fn put_get_and_watch(&mut self) -> Result<()> {
        // Every other value is too large for the shortcuts that small requests and responses take.
        let value = vec![self.rounds as u8; [10, 100_000][self.rounds % 2]];
        let request = PutRequest {
            lease: self.leases[0],
            ..put(&self.key, value.clone())
        };
        step("put", self.kv.put(request)).await?;

        let found = step("get", self.kv.range(get(&self.key)))
            .await?
            .into_inner()
            .kvs;
        ensure!(
            found.first().is_some_and(|pair| pair.value == value),
            "get: the value is wrong"
        );

        loop {
            let response = step("watch", self.events.message())
                .await?
                .context("watch: the stream has ended")?;
            ensure!(!response.canceled, "watch: {}", response.cancel_reason);
            // A response without events is a progress notification.
            if let Some(event) = response.events.first() {
                ensure!(
                    event.kv.as_ref() == found.first(),
                    "watch: the event is wrong"
                );
                return Ok(());
            }
        }
    }

    async fn renew_leases(&mut self) -> Result<()> {
        for &id in &self.leases {
            step("lease", self.renew.send(LeaseKeepAliveRequest { id })).await?;
        }

        for &id in &self.leases {
            let renewed = step("lease", self.renewals.message()).await?;
            ensure!(
                renewed.is_some_and(|lease| lease.id == id && lease.ttl > 0),
                "lease: it is lost"
            );
        }
        Ok(())
    }

    async fn use_http(&self) -> Result<()> {
        let [client_port, metrics_port] = self.ports;
        let json = format!(r#"{{"key":{}}}"#, base64("a/json"));
        let rest = format!(
            "authorization: {}\r\ncontent-length: {}\r\n\r\n{json}",
            self.token,
            json.len()
        );
        step("put in JSON", http(client_port, "POST /v3/kv/put", &rest)).await?;

        let livez = http(client_port, "GET /livez", "\r\n");
        step("/livez on the client port", livez).await?;
        let livez = http(metrics_port, "GET /livez", "\r\n");
        step("/livez on the metrics port", livez).await
    }
}

/// Grants a lease, and returns its id.
async fn grant(mut client: LeaseClient<Calls>) -> i64 {
    let request = LeaseGrantRequest { id: 0, ttl: 60 };
    client.lease_grant(request).await.unwrap().into_inner().id
}

async fn step<T, E: Into<anyhow::Error>>(
    name: &'static str,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T> {
    tokio::time::timeout(STEP_TIME, step)
        .await
        .context(name)?
        .map_err(|error| error.into().context(name))
}

/// Makes a request on a new connection.
async fn http(port: u16, request: &str, rest: &str) -> Result<()> {
    // Without waiting for the runtime, which is busy with the attack: a silent connection may be replaced.
    let mut socket = std::net::TcpStream::connect(("127.0.0.1", port))?;
    socket.write_all(
        format!("{request} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{rest}").as_bytes(),
    )?;
    socket.set_nonblocking(true)?;
    let mut socket = TcpStream::from_std(socket)?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await?;
    ensure!(
        response.starts_with("HTTP/1.1 200"),
        "the response is {response:?}"
    );
    Ok(())
}
