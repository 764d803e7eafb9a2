//! Programs that read and write, use leases, compact and watch through all members, until they are stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use stentor_checks::history::{ClientRequest, ClientResponse, History};
use stentor_checks::log::Log;
use stentor_checks::perform::perform;
use stentor_checks::random::Random;
use stentor_checks::workload::Workload;
use stentor_proto::etcdserverpb::CompactionRequest;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::testbed::{POLL_INTERVAL, TIMEOUT};
use super::watches::{self, RecordedWatch};
use super::{digest, leases, members};
use crate::client::Client;

const PROGRAMS: u64 = 6;
const LEASE_PROGRAMS: u64 = 3;
const WATCHES: u64 = 6;
/// Timeout for responses of a member.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of recent revisions that are never compacted.
const UNCOMPACTED_REVISIONS: i64 = 500;
const COMPACT_EVERY: Duration = Duration::from_secs(7);

/// State shared by all tasks.
pub(super) struct Shared {
    /// The servers that programs call.
    pub(super) clients: Vec<Client>,
    /// The servers that publish the history.
    pub(super) members: Vec<Client>,
    /// True if the programs call relays, whose source may be etcd.
    has_relays: bool,
    pub(super) settings: LoadSettings,
    pub(super) state: Mutex<Observations>,
    pub(super) reached: LoadCounters,
    /// The next revision expected by each member's watcher.
    pub(super) next: Vec<AtomicI64>,
    over: AtomicBool,
    begun: Instant,
}

/// Requests and their responses.
#[derive(Default)]
pub(super) struct Observations {
    pub(super) log: Log,
    pub(super) history: History,
    pub(super) records: Vec<RecordedWatch>,
}

/// Situations reached by the load.
#[derive(Default)]
pub(super) struct LoadCounters {
    pub(super) failed_calls: AtomicU64,
    pub(super) reads: AtomicU64,
    pub(super) serializable_reads: AtomicU64,
    pub(super) writes: AtomicU64,
    pub(super) refused_txns: AtomicU64,
    pub(super) compactions: AtomicU64,
    pub(super) renewals: AtomicU64,
    pub(super) revocations: AtomicU64,
    /// Broken streams that were resumed on any member.
    pub(super) resumed: AtomicU64,
    pub(super) progress_notifications: AtomicU64,
}

impl LoadCounters {
    /// Returns the counter for a request that got this response.
    fn counter(&self, request: &ClientRequest, response: &ClientResponse) -> &AtomicU64 {
        match request {
            ClientRequest::Read {
                serializable: true, ..
            } => &self.serializable_reads,
            ClientRequest::Read { .. } => &self.reads,
            ClientRequest::Revoke(_) => &self.revocations,
            _ if matches!(response, ClientResponse::Txn(Err(_))) => &self.refused_txns,
            _ => &self.writes,
        }
    }
}

/// Increments a counter.
pub(super) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// What differs between the tests that use the load.
#[derive(Clone, Copy)]
pub(super) struct LoadSettings {
    pub(super) compaction: Compaction,
    /// TTL in seconds of the lease that is kept alive. The end of the load waits for it.
    pub(super) renewed_ttl: i64,
    /// Maximum pause between requests of a program. Limits the size of the recorded history by time.
    pub(super) max_pause_ms: u64,
}

impl Default for LoadSettings {
    fn default() -> LoadSettings {
        // The TTL is longer than most faults.
        LoadSettings {
            compaction: Compaction::ByLoad,
            renewed_ttl: 20,
            max_pause_ms: 25,
        }
    }
}

/// Who compacts history.
#[derive(Clone, Copy)]
pub(super) enum Compaction {
    ByLoad,
    /// The members, with this retention.
    ByClock(Duration),
}

/// The running load. Dropping it aborts all tasks.
pub(super) struct ChaosLoad {
    pub(super) shared: Arc<Shared>,
    tasks: JoinSet<Result<()>>,
    /// Tasks that continue until they have received all events.
    pub(super) watchers: JoinSet<Result<()>>,
    compacter: JoinSet<()>,
}

/// Starts the load on a store that `log` describes.
pub(super) fn start(members: &[Client], log: Log, seed: u64) -> ChaosLoad {
    start_with(&[], members, log, LoadSettings::default(), seed)
}

/// Like [`start`], but the programs call relays of the cluster, if there are any.
pub(super) fn start_with(
    relays: &[Client],
    members: &[Client],
    log: Log,
    settings: LoadSettings,
    seed: u64,
) -> ChaosLoad {
    let has_relays = !relays.is_empty();
    let mut random = Random::new(seed);
    let shared = Arc::new(Shared {
        clients: if has_relays { relays } else { members }.to_vec(),
        members: members.to_vec(),
        has_relays,
        settings,
        next: members
            .iter()
            .map(|_| AtomicI64::new(log.revision + 1))
            .collect(),
        state: Mutex::new(Observations {
            log,
            ..Observations::default()
        }),
        reached: LoadCounters::default(),
        over: AtomicBool::new(false),
        begun: Instant::now(),
    });

    let mut tasks = JoinSet::new();
    for n in 0..PROGRAMS {
        tasks.spawn(program(shared.clone(), n, random.fork()));
    }
    for n in 0..LEASE_PROGRAMS {
        tasks.spawn(leases::use_leases(shared.clone(), n, random.fork()));
    }
    tasks.spawn(leases::keep_lease_alive(shared.clone(), random.fork()));

    let mut watchers = JoinSet::new();
    for member in 0..members.len() {
        watchers.spawn(members::watch(shared.clone(), member));
    }
    for n in 0..WATCHES {
        watchers.spawn(watches::run(shared.clone(), n, random.fork()));
    }

    let mut compacter = JoinSet::new();
    if let Compaction::ByLoad = settings.compaction {
        compacter.spawn(compact(shared.clone(), random.fork()));
    }

    ChaosLoad {
        shared,
        tasks,
        watchers,
        compacter,
    }
}

impl ChaosLoad {
    /// Returns an error if a task has found a violation.
    pub(super) async fn check(&mut self) -> Result<()> {
        while let Some(ended) = self.watchers.try_join_next() {
            ended??;
        }
        if let Some(ended) = self.tasks.try_join_next() {
            ended??;
            bail!("a program of the load has ended");
        }
        Ok(())
    }

    /// Aborts all tasks, without checking their observations.
    pub(super) fn abandon(self) {
        drop(self);
    }

    /// Stops the writers, then the watchers once they have received everything.
    pub(super) async fn finish(mut self) -> Result<Arc<Shared>> {
        self.stop_programs().await?;
        self.stop_watchers().await
    }

    /// Stops the writers, and waits until their leases have expired.
    pub(super) async fn stop_programs(&mut self) -> Result<()> {
        self.shared.over.store(true, Ordering::SeqCst);
        self.compacter.abort_all();
        while let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        leases::check_other_leases_expire(&self.shared).await
    }

    /// Stops the watchers once they have received everything. All writers must have stopped.
    pub(super) async fn stop_watchers(mut self) -> Result<Arc<Shared>> {
        let mut newest = 0;
        for client in &self.shared.clients {
            newest = newest.max(client.revision().await?);
        }

        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.check().await?;
            let missing = self.shared.missing(newest);
            if missing.is_empty() {
                self.watchers.shutdown().await;
                return Ok(self.shared);
            }

            ensure!(
                Instant::now() < deadline,
                "the newest revision is {newest}, but {}",
                missing.join(", ")
            );
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, Observations> {
        self.state.lock()
    }

    pub(super) fn is_over(&self) -> bool {
        self.over.load(Ordering::SeqCst)
    }

    /// Time since the start of the load.
    pub(super) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Returns a client of a random member.
    pub(super) fn client(&self, random: &mut Random) -> Client {
        let n = random.below(self.clients.len() as u64) as usize;
        self.clients[n].clone()
    }

    /// Executes an operation and records the response if it arrives in time. `build` makes the operation from its
    /// value, which begins with the operation's number.
    pub(super) async fn operate(
        &self,
        client: &Client,
        name: &str,
        build: impl FnOnce(Bytes) -> ClientRequest,
    ) -> Result<(), Status> {
        let (at, request) = {
            let mut state = self.lock();
            let request = build(format!("{}.", state.history.operations.len()).into());
            let recorded = digest::request(&request);
            let at = state.history.record_request(name.to_owned(), recorded);
            (at, request)
        };
        self.perform(client, at, &request).await
    }

    /// Puts a value through a client.
    pub(super) async fn put(&self, client: &Client, key: &str) -> Result<(), Status> {
        self.operate(client, "put", |value| ClientRequest::Put {
            key: key.to_owned(),
            value,
            lease: 0,
        })
        .await
    }

    /// Repeats a put through a member until it is acknowledged, for at most [`TIMEOUT`].
    pub(super) async fn put_until_acknowledged(&self, member: usize, key: &str) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) = self.put(&self.members[member], key).await {
            ensure!(
                Instant::now() < deadline,
                "m{member} has accepted no write for {TIMEOUT:?}: {error}"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn perform(
        &self,
        client: &Client,
        at: usize,
        request: &ClientRequest,
    ) -> Result<(), Status> {
        let result = in_time(perform(client.calls(), request)).await;
        let (revision, mut response) = result.inspect_err(|_| count(&self.reached.failed_calls))?;

        count(self.reached.counter(request, &response));
        digest::response(&mut response);
        self.lock().history.record_response(at, revision, response);
        Ok(())
    }

    /// Records the compaction that has cancelled a watcher, if the members compact by the clock. It must not be recent.
    pub(super) fn record_compaction(&self, revision: i64) -> Result<()> {
        let Compaction::ByClock(retention) = self.settings.compaction else {
            return Ok(());
        };

        let log = &mut self.lock().log;
        let age = log
            .first_seen(revision)
            .map_or(Duration::ZERO, |seen| self.now().saturating_sub(seen));
        // The other half allows for the time that the event took to get here.
        ensure!(
            age >= retention / 2,
            "revision {revision} was compacted after {age:?} instead of {retention:?}"
        );

        log.compactions.insert(revision);
        Ok(())
    }

    /// Returns a revision for a compaction, at least `kept` before the next one of every member's watcher; 0 if there is
    /// none.
    pub(super) fn compactable(&self, kept: i64) -> i64 {
        let next = self
            .next
            .iter()
            .map(|next| next.load(Ordering::SeqCst))
            .min()
            .unwrap_or_default();
        let log = &self.lock().log;

        (1..=log.revision.min(next - kept))
            .rev()
            .find(|&revision| !self.has_relays || only_creates(log, revision))
            .unwrap_or(0)
    }

    /// Returns the watchers that have not received everything up to a revision.
    fn missing(&self, newest: i64) -> Vec<String> {
        let mut behind = Vec::new();
        for (n, next) in self.next.iter().enumerate() {
            let next = next.load(Ordering::SeqCst);
            if next <= newest {
                behind.push(format!(
                    "the watcher of member {n} is waiting for revision {next}"
                ));
            }
        }
        if !behind.is_empty() {
            return behind;
        }

        // The log is complete only now.
        let state = self.lock();
        let running = state.records.iter().filter(|record| !record.is_dropped);
        running
            .filter_map(|record| record.ledger.check(&state.log, true).err())
            .collect()
    }
}

/// Returns whether a revision only creates keys, so that a compaction by etcd leaves its events complete. In the events
/// of the compacted revision, etcd omits previous values, and old versions omit deletions.
fn only_creates(log: &Log, revision: i64) -> bool {
    log.at(revision)
        .iter()
        .all(|change| change.before.is_none())
}

/// Returns the result of a call if it arrives in time.
pub(super) async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(RESPONSE_TIMEOUT, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))
}

async fn program(shared: Arc<Shared>, number: u64, mut random: Random) -> Result<()> {
    let mut workload = Workload::of_small_values(random.fork());
    while !shared.is_over() {
        let (at, request) = {
            let mut state = shared.lock();
            let request = workload.next(&state.log, state.history.operations.len());
            let name = format!("p{number}");
            let at = state.history.record_request(name, request.clone());
            (at, request)
        };

        // The write may have taken effect even without a response.
        let _ = shared
            .perform(&shared.client(&mut random), at, &request)
            .await;
        sleep(random.millis(0, shared.settings.max_pause_ms)).await;
    }
    Ok(())
}

/// Compacts history that every member's watcher has received.
async fn compact(shared: Arc<Shared>, mut random: Random) {
    loop {
        sleep(COMPACT_EVERY).await;
        let revision = shared.compactable(UNCOMPACTED_REVISIONS);
        if revision <= 0 {
            continue;
        }

        // The compaction may take effect later even without a response.
        shared.lock().log.compactions.insert(revision);

        let request = CompactionRequest {
            revision,
            physical: false,
        };
        let mut client = shared.client(&mut random);
        if in_time(client.kv.compact(request)).await.is_ok() {
            count(&shared.reached.compactions);
        }
    }
}
