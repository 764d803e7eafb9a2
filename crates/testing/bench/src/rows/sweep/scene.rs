//! Runs one cell on one server.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use stentor_harness::network::{Mode, Proxy};
use stentor_proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    AuthenticateRequest, Compare, LeaseGrantRequest, PutRequest, RangeRequest, WatchCreateRequest,
};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::cells::{CellOperation, LEASES_PER_CALL, LoadShape};
use super::scattered;
use super::steps::{self, OnDemandWatcher};
use super::tally::{CellTally, repeat};
use crate::load::clients::{Clients, Pace, Until, Writers};
use crate::load::connection::{Call, Connection, Endpoint, Protocol, framed};
use crate::load::keys::Keys;
use crate::load::users::{Administrator, PASSWORD};
use crate::load::watchers::{WatchStreams, watch_all, watch_key};
use crate::load::work::{CallTurn, Check, Work, put};
use crate::target::Target;

/// Time for which a client beside the load waits for a response: the default of etcdctl.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Writes the keys, and measures an operation. Only a failure of the preparation is an error.
pub(super) async fn measure(
    target: &Target,
    operation: CellOperation,
    shape: LoadShape,
) -> Result<CellTally> {
    let keys = Keys::new("sweep/", shape.keys);
    if !matches!(operation, CellOperation::Scattered(_)) {
        let count = if shape.versions > 1 { 256 } else { 32 };
        let writers = Clients::connect(target.endpoints(), count).await?;
        let until = Until::Count(shape.keys * shape.versions);
        writers
            .run(&Work::puts(&keys, shape.value_bytes), until)
            .await?;
    }

    let proxy;
    let connections = if let Some(rate) = shape.read_rate {
        proxy = Proxy::start(&target.endpoint().address.to_string())?;
        proxy.set(Mode::Throttled(rate));
        let slow = Endpoint {
            address: proxy.endpoint().parse()?,
            ..target.endpoint().clone()
        };
        // With large windows, the kernel would take whole responses, and the server wouldn't notice a slow reader.
        Connection::open_many(&[slow], shape.connections, Protocol::GrpcWithSmallWindows).await?
    } else {
        Connection::open_many(target.endpoints(), shape.connections, Protocol::Grpc).await?
    };

    let scene = CellScene {
        target,
        shape,
        keys,
        connections,
    };
    scene.run(operation).await
}

/// Servers that have their keys, and the connections of the clients.
pub(super) struct CellScene<'a> {
    pub(super) target: &'a Target,
    pub(super) shape: LoadShape,
    keys: Keys,
    connections: Vec<Connection>,
}

impl CellScene<'_> {
    async fn run(&self, operation: CellOperation) -> Result<CellTally> {
        let keys = self.keys.clone();
        Ok(match operation {
            CellOperation::Get => self.call(Work::gets(&keys)).await,
            CellOperation::List => self.call(Work::range(keys.all(), keys.count())).await,
            CellOperation::Put => self.call(Work::puts(&keys, self.shape.value_bytes)).await,
            CellOperation::PutIgnoringValue => self.put_ignoring_value().await,
            CellOperation::Txn => {
                self.put_if_present(|keys, number| RangeRequest {
                    key: keys.get(number),
                    ..Default::default()
                })
                .await
            }
            CellOperation::TxnOverPrefix => self.put_if_present(|keys, _| keys.all()).await,
            CellOperation::Resume => self.resume().await,
            CellOperation::Renew { ttl_seconds } => self.renew(ttl_seconds).await?,
            CellOperation::Lock => self.lock().await?,
            CellOperation::Login => self.log_in_beside(0).await?,
            CellOperation::LoginBesideOldPasswords => self.log_in_beside(15).await?,
            CellOperation::GetAfterEvent => self.get_after_event().await?,
            CellOperation::GetBesideFastClient => self.get_beside_fast_client().await,
            CellOperation::Bystander { watchers } => self.write_beside(watchers).await?,
            CellOperation::Scattered(access) => Box::pin(scattered::measure(self, access)).await?,
        })
    }

    /// Returns the connection of each client.
    pub(super) fn clients(&self) -> impl Iterator<Item = Connection> {
        self.connections
            .iter()
            .cycle()
            .take(self.shape.connections * self.shape.calls)
            .cloned()
    }

    /// [Repeats](repeat) the turns of clients, and measures the CPU time of the servers.
    pub(super) async fn repeat<C: AsyncFnMut(CallTurn) -> Result<()> + 'static>(
        &self,
        clients: impl IntoIterator<Item = C>,
    ) -> CellTally {
        let load = async { Ok(repeat(self.shape.time, self.shape.rate, clients).await) };
        match self.target.measure(load).await {
            Ok((tally, used)) => CellTally {
                cpu: used.server().checked_div(tally.succeeded),
                ..tally
            },
            Err(error) => CellTally::of_failure(error),
        }
    }

    pub(super) async fn call(&self, work: Work) -> CellTally {
        let clients = self.clients().map(|connection| {
            let work = work.clone();
            async move |turn| {
                let response = connection
                    .method(work.method)?
                    .scan((work.request)(turn))
                    .await?;
                ensure!(
                    (work.check)(turn, &response) == Check::Right,
                    "a wrong response: {response:?}"
                );
                Ok(())
            }
        });
        self.repeat(clients).await
    }

    async fn put_ignoring_value(&self) -> CellTally {
        let keys = self.keys.clone();
        let work = Work::new("KV/Put", move |turn| PutRequest {
            key: keys.get(turn.number),
            ignore_value: true,
            ..Default::default()
        });
        self.call(work).await
    }

    /// Puts each key if the keys of its guard exist.
    async fn put_if_present(&self, guard: fn(&Keys, u64) -> RangeRequest) -> CellTally {
        let keys = self.keys.clone();
        let value_bytes = self.shape.value_bytes;
        let work = Work::new("KV/Txn", move |turn| {
            let RangeRequest { key, range_end, .. } = guard(&keys, turn.number);
            let target_union = Some(TargetUnion::Version(0));
            let exist = Compare {
                key,
                range_end,
                result: CompareResult::Greater.into(),
                target_union,
                ..Default::default()
            };
            let put = put(keys.get(turn.number), value_bytes, turn);
            steps::guarded(exist, [Request::RequestPut(put)])
        });

        self.call(work.checked(|_, response| response.succeeded))
            .await
    }

    /// Replays the whole history of a tenth of the keys.
    async fn resume(&self) -> CellTally {
        let watched = self.shape.keys / 10;
        let watch = WatchCreateRequest {
            range_end: self.keys.get(watched),
            ..watch_all(&self.keys, 1)
        };
        self.replay(&watch, watched * self.shape.versions).await
    }

    /// Opens a new watcher in each turn, and waits for this many events.
    pub(super) async fn replay(&self, watch: &WatchCreateRequest, events: u64) -> CellTally {
        let clients = self.clients().map(|connection| {
            let watch = watch.clone();
            async move |_| {
                let mut watcher = OnDemandWatcher::open(&connection, watch.clone()).await?;
                watcher.expect(events).await
            }
        });
        self.repeat(clients).await
    }

    /// Renews the same leases on every connection.
    async fn renew(&self, ttl_seconds: i64) -> Result<CellTally> {
        let leases = self.shape.calls * LEASES_PER_CALL;
        let last_id = self.grant(leases, ttl_seconds).await?;

        let clients = self
            .connections
            .iter()
            .cloned()
            .map(|connection| async move |_| steps::renew(&connection, last_id).await);
        Ok(self.repeat(clients).await)
    }

    /// Lets all clients compete for one mutex, each with a lease of its own.
    async fn lock(&self) -> Result<CellTally> {
        self.grant(self.clients().count(), 600).await?;

        let clients = self
            .clients()
            .zip(1..)
            .map(|(connection, lease)| async move |_| steps::lock(&connection, lease).await);
        Ok(self.repeat(clients).await)
    }

    /// Grants leases with ids from 1, and returns the last id.
    async fn grant(&self, count: usize, ttl: i64) -> Result<i64> {
        let grants = Work::new("Lease/LeaseGrant", move |turn| LeaseGrantRequest {
            id: turn.number.cast_signed() + 1,
            ttl,
        });
        Clients::connect(self.target.endpoints(), 256)
            .await?
            .run(&grants, Until::Count(count as u64))
            .await?;
        Ok(count.try_into()?)
    }

    /// Logs in, while some programs at the same address retry an old password once a second.
    async fn log_in_beside(&self, outdated_programs: usize) -> Result<CellTally> {
        Administrator::create(self.target.endpoint())
            .await?
            .enable("root")
            .await?;

        let mut programs = JoinSet::new();
        for _ in 0..outdated_programs {
            programs.spawn_local(retry_old_password(self.target.endpoint().clone()));
            sleep(Duration::from_millis(200)).await;
        }

        let logins = Work::new("Auth/Authenticate", |_| login(PASSWORD));
        Ok(self.call(logins).await)
    }

    /// Writes unwatched keys, while 16 clients put a key that has `watchers` on one stream of the last member.
    async fn write_beside(&self, watchers: usize) -> Result<CellTally> {
        let fill = Work::fill(&self.keys);
        let first = fill.request.clone();
        let work = Work {
            request: Arc::new(move |turn| first(CallTurn { number: 0, ..turn })),
            ..fill
        };
        if watchers == 0 {
            return Ok(self.call(work).await);
        }

        let hot = Keys::new("hot/", 1);
        let endpoints = self.target.endpoints();
        let mut streams = WatchStreams::open(&endpoints[endpoints.len() - 1..], 1, 1).await?;
        streams.create(watchers, |_| watch_key(hot.get(0))).await?;

        let puts = Work::puts(&hot, self.shape.value_bytes);
        let flood = Writers::connect(&endpoints[..1], 16, puts, Pace::Closed).await?;
        let (_, tally) = flood.during(async { Ok(self.call(work).await) }).await?;
        Ok(tally)
    }

    async fn get_after_event(&self) -> Result<CellTally> {
        let mut clients = Vec::new();
        for connection in self.clients() {
            let mut watcher =
                OnDemandWatcher::open(&connection, watch_key("changed".into())).await?;
            let get = framed(&RangeRequest {
                key: self.keys.get(0),
                ..Default::default()
            });
            clients.push(async move |_| {
                watcher.expect(1).await?;
                let response = connection.method("KV/Range")?.scan(get.clone()).await?;
                ensure!(response.pairs == 1, "the key is missing");
                Ok(())
            });
        }

        let change = PutRequest {
            key: "changed".into(),
            ..Default::default()
        };
        Call::connect(self.target.endpoint(), "KV/Put")
            .await?
            .send::<()>(&change)
            .await?;
        Ok(self.repeat(clients).await)
    }

    async fn get_beside_fast_client(&self) -> CellTally {
        let mut slow = std::pin::pin!(self.call(Work::gets(&self.keys)));
        tokio::select! {
            tally = &mut slow => tally,
            Err(error) = self.keep_getting() => {
                let mut tally = slow.await;
                tally.fail(error);
                tally
            }
        }
    }

    async fn keep_getting(&self) -> Result<Infallible> {
        let call = Call::connect(self.target.endpoint(), "KV/Range").await?;
        let get = framed(&RangeRequest {
            key: self.keys.get(0),
            ..Default::default()
        });
        loop {
            timeout(CALL_TIMEOUT, call.scan(get.clone()))
                .await
                .context("the fast client got no response in time")??;
            sleep(Duration::from_millis(100)).await;
        }
    }
}

fn login(password: &str) -> AuthenticateRequest {
    AuthenticateRequest {
        name: "root".into(),
        password: password.into(),
    }
}

/// Tries an old password once a second, each time on a new connection.
async fn retry_old_password(endpoint: Endpoint) {
    while let Ok(call) = Call::connect(&endpoint, "Auth/Authenticate").await {
        // The program tries again however this fails.
        let _ = timeout(CALL_TIMEOUT, call.send::<()>(&login("old"))).await;
        sleep(Duration::from_secs(1)).await;
    }
}
