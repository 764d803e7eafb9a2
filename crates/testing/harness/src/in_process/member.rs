//! A single member.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_node::{Environment, Workers};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeResponse};
use stentor_proto::storagepb::{Identity, Predecessor};
use stentor_server::config::Config;
use stentor_server::member::Member;
use stentor_server::ops::audit::AuditLog;
use stentor_state::snapshot::{RestoreOptions, restore};
use stentor_transport::{Listener as _, MemoryPort, TcpAcceptor};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

use super::{Disks, TIMEOUT};
use crate::cluster::BoxFuture;
use crate::disk::FaultyDisk;
use crate::requests::{prefixed, put, revision};

/// Options for starting a member.
pub struct Setup {
    /// The settings, from the flags.
    pub config: Config,
    disks: Disks,
    workers: Workers,
    seed: u64,
    /// When the simulated wall clock has shown its first time.
    pub(super) clock_started: Instant,
    /// Offset of the simulated wall clock in milliseconds.
    clock_offset_ms: Arc<AtomicI64>,
}

impl Setup {
    /// Uses these command-line flags, and empty disks.
    pub fn new(flags: &[&str]) -> Setup {
        Setup::on_disks(Disks::new(), flags)
    }

    /// Like [`Setup::new`], for the member that keeps the copy of a relay.
    pub fn of_relay(flags: &[&str]) -> Setup {
        let mut setup = Setup::new(flags);
        setup.config.node.is_relay = true;
        setup
    }

    /// Uses these disks with their data.
    pub fn on_disks(disks: Disks, flags: &[&str]) -> Setup {
        let config = Config::from_flags(flags).unwrap();
        Setup {
            config,
            disks,
            workers: Workers::Tasks,
            seed: 0,
            clock_started: Instant::now(),
            clock_offset_ms: Arc::default(),
        }
    }

    /// Prepares the only member of a new cluster, from a [backup](TestMember::back_up). Its revision isn't bumped.
    pub fn restored(mut backup: &[u8], flags: &[&str]) -> Setup {
        let disks = Disks::new();
        let engine = MemoryEngine::open(&disks.engine()).unwrap();
        restore(&mut backup, &engine, &RestoreOptions::default()).unwrap();
        drop(engine);

        disks.close();
        Setup::on_disks(disks, flags)
    }

    /// Applies writes on separate threads, like the binary, for tests that block one of them.
    pub fn on_threads(self) -> Setup {
        Setup {
            workers: Workers::Threads,
            ..self
        }
    }

    /// Gives the member other random numbers, and therefore other ids.
    pub fn with_seed(self, seed: u64) -> Setup {
        Setup { seed, ..self }
    }

    /// Sets the wall clock ahead by this number of milliseconds, which may change later.
    pub fn with_clock_offset(self, clock_offset_ms: Arc<AtomicI64>) -> Setup {
        Setup {
            clock_offset_ms,
            ..self
        }
    }

    /// Returns the deterministic environment of the member.
    pub fn environment(&self) -> Environment {
        let start = self.clock_started;
        let offset = self.clock_offset_ms.clone();

        Environment {
            wall_unix_ms: Arc::new(move || {
                let elapsed_ms = start.elapsed().as_millis() as i64;
                (1_700_000_000_000 + elapsed_ms + offset.load(Ordering::Relaxed)) as u64
            }),
            random: Arc::new(random(self.seed)),
            workers: self.workers,
            ..Environment::system()
        }
    }

    /// Starts the member.
    pub fn start(self) -> BoxFuture<'static, TestMember> {
        self.start_with(|member| member)
    }

    /// Starts the member, and lets `adapt` change it before it serves clients.
    pub fn start_with(
        self,
        adapt: impl FnOnce(Member) -> Member,
    ) -> BoxFuture<'static, TestMember> {
        let member = Member::new(
            self.disks.storage().unwrap(),
            &self.config,
            self.environment(),
        )
        .unwrap();
        self.serve_with_audit_log(adapt(member))
    }

    fn serve_with_audit_log(self, member: Member) -> BoxFuture<'static, TestMember> {
        let Some(audit) = &self.config.audit else {
            return self.serve(member);
        };
        let log = AuditLog::open(audit, &member.metrics.audit).unwrap();
        self.serve(member.with_audit_log(log))
    }

    /// Serves the clients of a member that was started with this setup.
    pub(super) fn serve(self, member: Member) -> BoxFuture<'static, TestMember> {
        let port = MemoryPort::default();
        member.serve_clients(port.listen());
        Box::pin(async {
            member.set_serving().await;
            TestMember {
                setup: self,
                member,
                port,
                tcp_address: None,
            }
        })
    }
}

/// Returns a deterministic source of random numbers.
fn random(seed: u64) -> impl Fn() -> u64 {
    let drawn = AtomicU64::new(seed << 32);
    move || {
        // An odd factor spreads the count over the high bits. Without them in the low bits, tokens would repeat.
        let spread =
            (drawn.fetch_add(1, Ordering::Relaxed) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        spread ^ (spread >> 32)
    }
}

/// A running member that serves clients.
pub struct TestMember {
    setup: Setup,
    pub(super) member: Member,
    port: MemoryPort,
    /// If set, channels connect to this address instead of the port in memory.
    tcp_address: Option<SocketAddr>,
}

impl Deref for TestMember {
    type Target = Member;

    fn deref(&self) -> &Member {
        &self.member
    }
}

impl TestMember {
    /// Starts a member with these command-line flags.
    pub fn start(flags: &[&str]) -> BoxFuture<'static, TestMember> {
        Setup::new(flags).start()
    }

    /// Starts a member that also listens on a free TCP port, which its channels use. The clock must not be paused.
    pub async fn start_on_tcp(flags: &[&str]) -> TestMember {
        let member = TestMember::start(flags).await;
        let listener = TcpAcceptor::bind_to((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let tcp_address = Some(listener.local_addr());
        member.serve_clients(listener);
        TestMember {
            tcp_address,
            ..member
        }
    }

    /// Returns the address of a member that was [started on TCP](TestMember::start_on_tcp).
    pub fn tcp_address(&self) -> SocketAddr {
        self.tcp_address.unwrap()
    }

    /// Starts a cluster with this id that continues this member's cluster, as if that had been migrated from etcd now.
    pub async fn migrated_as(&self, cluster_id: u64) -> TestMember {
        let flag = format!("--cluster-id={cluster_id}");
        // A migrated cluster is its own origin, so the backup must name the new id.
        let store = self.node.store();
        let identity = *self.node.identity();
        store
            .set_identity(&Identity {
                cluster_id,
                ..identity
            })
            .unwrap();
        let setup = Setup::restored(&self.back_up(), &[&flag]);
        store.set_identity(&identity).unwrap();

        let new = setup.with_seed(cluster_id).start().await;
        let predecessor = Predecessor {
            cluster_id: identity.cluster_id,
            revision: new.revision(),
        };
        new.node.store().set_predecessor(predecessor).unwrap();
        new
    }

    /// Returns the configuration.
    pub fn config(&self) -> &Config {
        &self.setup.config
    }

    /// Returns all disks.
    pub fn disks(&self) -> &Disks {
        &self.setup.disks
    }

    /// Returns the disk of the store.
    pub fn disk(&self) -> Disk {
        self.setup.disks.engine()
    }

    /// Returns the disk of the log.
    pub fn log(&self) -> &FaultyDisk {
        &self.setup.disks.log
    }

    /// Returns the port for clients.
    pub fn port(&self) -> MemoryPort {
        self.port.clone()
    }

    /// Opens a new connection and returns its byte stream.
    pub fn pipe(&self) -> DuplexStream {
        self.port.connect().unwrap()
    }

    /// Returns a channel with its own connection, which is opened on first use.
    pub fn channel(&self) -> Channel {
        let port = self.port();
        match self.tcp_address {
            Some(address) => Endpoint::from_shared(format!("http://{address}"))
                .unwrap()
                .connect_lazy(),
            None => super::channel(Box::new(move || port.connect())),
        }
    }

    /// Returns a client of the KV service that accepts responses of any size.
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }

    /// Returns a client of the Lease service.
    pub fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel())
    }

    /// Returns a client of the Maintenance service.
    pub fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel())
    }

    /// Puts a pair and returns the revision.
    pub fn put(&self, key: &str, value: impl Into<Vec<u8>>) -> BoxFuture<'_, i64> {
        self.send_put(put(key, value))
    }

    fn send_put(&self, request: PutRequest) -> BoxFuture<'_, i64> {
        Box::pin(async { revision(self.kv().put(request).await.unwrap().into_inner().header) })
    }

    /// Lists all keys with a prefix.
    pub async fn list(&self, prefix: &str) -> RangeResponse {
        self.kv()
            .range(prefixed(prefix))
            .await
            .unwrap()
            .into_inner()
    }

    /// Grants a lease and returns its id.
    pub async fn grant(&self, id: i64, ttl: i64) -> i64 {
        self.lease()
            .lease_grant(LeaseGrantRequest { id, ttl })
            .await
            .unwrap()
            .into_inner()
            .id
    }

    /// Returns the latest revision, without a call.
    pub fn revision(&self) -> i64 {
        self.node.view().revision().get()
    }

    /// Returns the response to an HTTP request, including its headers.
    pub async fn http(&self, path: &str) -> String {
        let mut pipe = self.pipe();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        pipe.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        pipe.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Returns a backup of the store, for [`Setup::restored`].
    pub fn back_up(&self) -> Vec<u8> {
        let mut reader = self.node.store().snapshot("test").unwrap();
        std::iter::from_fn(|| reader.next_chunk(1 << 20).unwrap())
            .flatten()
            .collect()
    }

    /// Shuts the member down, and closes its audit log.
    pub async fn stop(self) {
        self.member.stop_within(TIMEOUT).await;
    }

    /// Shuts the member down, and starts it again on the same disks.
    pub async fn restart(self) -> TestMember {
        self.member.stop_within(TIMEOUT).await;
        self.setup.disks.close();
        self.setup.start().await
    }

    /// Simulates a power failure, in which unsynced data is lost, and starts the member again.
    pub async fn crash(self) -> TestMember {
        self.kill().await.start().await
    }

    /// Simulates a power failure.
    pub(super) async fn kill(self) -> Setup {
        self.setup.disks.crash(&mut random(0));
        self.setup.disks.log.clear_faults();
        self.member.abort().await;
        self.setup
    }
}
