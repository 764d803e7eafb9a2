//! The load while the server is killed: the random workload without pauses, leases, compactions, hashes and a watcher.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use anyhow::{Error, Result, ensure};
use parking_lot::Mutex;
use stentor_checks::history::{ClientRequest, History};
use stentor_checks::ledger::Ledger;
use stentor_checks::log::Log;
use stentor_checks::perform::{grant, perform};
use stentor_checks::random::Random;
use stentor_checks::workload::{Workload, value};
use stentor_proto::etcdserverpb::{CompactionRequest, HashKvRequest};
use tokio::task::JoinSet;
use tonic::{Code, Status};

use crate::client::Client;
use crate::watch::{self, SingleWatchStream, WithoutLeader};

const PROGRAMS: u64 = 5;
/// TTL in seconds; no lease expires during the test.
const TTL: i64 = 100_000;
/// Number of hashes that are compared after a restart.
const HASHES: usize = 20;

/// What clients have observed, and what the server must therefore still have after a restart.
#[derive(Default)]
pub(crate) struct Observations {
    /// The changes of all rounds as far as they were received, and the acknowledged compactions.
    pub(super) log: Log,
    /// The operations of the current round.
    pub(super) history: History,
    /// Granted leases for which no revocation was sent.
    pub(super) leases: BTreeSet<i64>,
    /// The latest results of HashKV, with their revisions.
    pub(super) hashes: VecDeque<(i64, u32)>,
}

/// The observations while the load runs.
#[derive(Clone)]
pub(crate) struct Shared(Arc<Mutex<Observations>>);

/// The running load.
pub(crate) struct CrashLoad {
    pub(crate) shared: Shared,
    /// Revision at which the round began.
    pub(super) base: i64,
    tasks: JoinSet<Result<()>>,
}

/// Fills a store, so that compaction and defragmentation take some time.
pub(super) async fn fill(client: &Client) -> Result<Observations> {
    let mut observed = Observations::default();
    for batch in 0..60 {
        let writes = (0..50)
            .map(|n| (format!("fill/{batch}/{n}"), Some(value(batch, 400))))
            .collect();
        let request = ClientRequest::unconditional_txn(writes);
        let at = observed
            .history
            .record_request("fill".to_owned(), request.clone());
        let (revision, response) = perform(client.channel.clone(), &request).await?;
        observed.history.record_response(at, revision, response);
    }
    Ok(observed)
}

impl CrashLoad {
    /// Starts the load.
    pub(crate) async fn start(
        endpoint: &str,
        observed: Observations,
        seed: u64,
    ) -> Result<CrashLoad> {
        let base = observed.log.revision;
        let shared = Shared(Arc::new(Mutex::new(observed)));
        let mut tasks = JoinSet::new();

        let create = watch::all_keys(base + 1);
        let mut ledger = Ledger::default();
        ledger.requested(create.clone());
        let client = Client::connect(endpoint).await?;
        let stream = watch::open(&client, create, WithoutLeader::Wait).await?;
        tasks.spawn(shared.clone().record_events(stream, ledger));

        let mut random = Random::new(seed);
        for _ in 0..PROGRAMS {
            let client = Client::connect(endpoint).await?;
            let program = shared.clone().run_program(client, random.fork());
            tasks.spawn(until_killed(program));
        }

        let client = Client::connect(endpoint).await?;
        tasks.spawn(until_killed(shared.clone().compact_and_hash(client)));

        Ok(CrashLoad {
            shared,
            base,
            tasks,
        })
    }

    /// Collects everything sent and received. The server must have ended.
    pub(super) async fn finish(self) -> Result<Observations> {
        for ended in self.tasks.join_all().await {
            ended?;
        }
        Ok(std::mem::take(&mut self.shared.0.lock()))
    }
}

/// Runs a task that ends at its first failed call, which is expected.
async fn until_killed(task: impl Future<Output = Result<(), Status>>) -> Result<()> {
    let _ = task.await;
    Ok(())
}

impl Shared {
    /// Returns the newest revision that the watcher has received. Compacting a later one would leave a gap in the log.
    pub(crate) fn revision(&self) -> i64 {
        self.0.lock().log.revision
    }

    /// Compacts at a revision, and records that this must survive a restart.
    pub(crate) async fn compact(
        &self,
        client: &mut Client,
        request: CompactionRequest,
    ) -> Result<(), Status> {
        // `OutOfRange` means that another task has compacted a later revision.
        if let Err(status) = client.kv.compact(request).await
            && status.code() != Code::OutOfRange
        {
            return Err(status);
        }

        self.0.lock().log.compactions.insert(request.revision);
        Ok(())
    }

    /// Sends operations, a third of which attach their keys to the program's lease.
    async fn run_program(self, client: Client, mut random: Random) -> Result<(), Status> {
        let mut workload = Workload::of_small_values(random.fork());
        let mut held = 0;
        loop {
            if random.one_in(40) {
                if self.0.lock().leases.remove(&held) {
                    self.operate(&client, |_| ClientRequest::Revoke(held))
                        .await?;
                }
                held = grant(client.channel.clone(), TTL).await?.id;
                self.0.lock().leases.insert(held);
            }

            let lease = if random.one_in(3) { held } else { 0 };
            self.operate(&client, |seen| {
                workload
                    .next(&seen.log, seen.history.operations.len())
                    .with_lease(lease)
            })
            .await?;
        }
    }

    async fn operate(
        &self,
        client: &Client,
        draw: impl FnOnce(&Observations) -> ClientRequest,
    ) -> Result<(), Status> {
        let (at, request) = {
            let mut observed = self.0.lock();
            let request = draw(&observed);
            let at = observed
                .history
                .record_request("load".to_owned(), request.clone());
            (at, request)
        };

        let (revision, response) = perform(client.channel.clone(), &request).await?;
        self.0
            .lock()
            .history
            .record_response(at, revision, response);
        Ok(())
    }

    async fn compact_and_hash(self, mut client: Client) -> Result<(), Status> {
        let mut compacted = 0;
        loop {
            let revision = self.revision();
            if revision > compacted + 600 {
                compacted = revision - 200;
                let request = CompactionRequest {
                    revision: compacted,
                    physical: false,
                };
                self.compact(&mut client, request).await?;
            }

            let hash = match client.maintenance.hash_kv(HashKvRequest { revision }).await {
                Err(status) if status.code() == Code::OutOfRange => continue,
                response => response?.into_inner().hash,
            };
            let hashes = &mut self.0.lock().hashes;
            hashes.push_front((revision, hash));
            hashes.truncate(HASHES);
        }
    }

    /// Adds the events of a watcher of all keys to the log, until the server is killed.
    async fn record_events(self, mut stream: SingleWatchStream, mut ledger: Ledger) -> Result<()> {
        while let Ok(Some(response)) = stream.message().await {
            ensure!(
                !response.canceled,
                "the watcher was cancelled: {response:?}"
            );
            ledger.took(&response).map_err(Error::msg)?;
            self.0
                .lock()
                .log
                .publish_events(&response.events)
                .map_err(Error::msg)?;
        }
        Ok(())
    }
}
