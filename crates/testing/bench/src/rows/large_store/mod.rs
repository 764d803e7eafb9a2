//! A store of many keys with the revision of each one, for the benchmarks of operations on a whole store.

pub(super) mod copies;

use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use stentor_harness::process::Server;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest,
    StatusRequest, StatusResponse,
};
use tokio::time::{sleep, timeout};

use super::writers;
use crate::load::clients::{Clients, Pace, Until, Writers};
use crate::load::connection::{Call, Protocol, Refused, framed};
use crate::load::keys::{Keys, pseudo_random, shuffled};
use crate::load::scan::UnaryResponse;
use crate::load::work::{CallTurn, Check, Work, transaction};
use crate::rows::kubernetes::objects::Objects;
use crate::size::Size;
use crate::target::Target;

/// Rate of the puts whose latency is measured beside an operation.
const BYSTANDER_PUTS_PER_SECOND: f64 = 1_000.0;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time for an operation on the whole store.
const LIMIT: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, PartialEq)]
enum ReadMode {
    Linearizable,
    Serializable,
}

pub(super) struct LargeStore {
    pub(super) target: Target,
    pub(super) objects: Arc<Objects>,
    /// The objects that exist are those from `first` to just below `end`.
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) size: Size,
    /// Puts in each transaction that loads keys.
    pub(super) puts_per_load: usize,
}

impl LargeStore {
    /// Describes a store in which none of the objects exists yet.
    pub(super) fn new(
        target: Target,
        objects: Objects,
        puts_per_load: usize,
        size: Size,
    ) -> LargeStore {
        LargeStore {
            target,
            objects: Arc::new(objects),
            first: 0,
            end: 0,
            size,
            puts_per_load,
        }
    }

    /// Writes the missing objects in random order until there are `keys`, and waits for the server's background work.
    pub(super) async fn grow(&mut self, keys: u64) -> Result<()> {
        let start = Instant::now();
        let missing = shuffled((0..self.first).chain(self.end..keys));
        self.put(&missing).await?;
        eprintln!("wrote {} keys in {:.1?}", missing.len(), start.elapsed());
        self.first = 0;
        self.end = keys;
        self.rest().await?;
        self.check_keys().await.map(drop)
    }

    /// Puts the objects with these distinct indexes.
    pub(super) async fn put(&self, indexes: &[u64]) -> Result<()> {
        let indexes = Arc::<[u64]>::from(indexes);
        let batch_size = self.puts_per_load;
        let turns = indexes.len().div_ceil(batch_size);

        let work = Work::new("KV/Txn", {
            let indexes = Arc::clone(&indexes);
            let objects = Arc::clone(&self.objects);
            move |turn| {
                let puts =
                    batch(&indexes, batch_size, turn).map(|index| objects.put(index, turn.start));
                transaction(puts.map(Request::RequestPut))
            }
        });
        let objects = Arc::clone(&self.objects);
        let work = work.checked(move |turn, response| {
            batch(&indexes, batch_size, turn)
                .all(|index| objects.written(index, response) == Check::Right)
        });

        let clients = Clients::connect_with(self.target.endpoints(), 64, 4, Protocol::Grpc).await?;
        clients
            .run(&work, Until::Count(turns as u64))
            .await
            .map(drop)
    }

    /// Returns compare-and-swaps of random objects. `succeeded` gets the turn and the revision of each one.
    pub(super) fn swaps(&self, succeeded: impl Fn(CallTurn, i64) + Send + Sync + 'static) -> Work {
        let objects = Arc::clone(&self.objects);
        let written = Arc::clone(&self.objects);
        let end = self.end;
        Work::new("KV/Txn", move |turn| {
            objects.write(pseudo_random(turn.number) % end, turn.start)
        })
        .checked(move |turn, response| {
            if response.succeeded {
                succeeded(turn, response.revision);
            }
            written.written(pseudo_random(turn.number) % end, response)
        })
    }

    /// Connects the writers whose latency is measured beside an operation.
    pub(super) async fn bystander(&self) -> Result<Writers> {
        let keys = Keys::new("present/", 1_000);
        let pace = Pace::Open(BYSTANDER_PUTS_PER_SECOND);
        writers(&self.target, 16, &keys, pace).await
    }

    /// Like [`LargeStore::rest`], but never gives up before [`LIMIT`], and fails then.
    pub(super) async fn finish_background_work(&self) -> Result<()> {
        let finish = async {
            while !self.target.stays_idle(self.size.rest()).await? {}
            Ok(())
        };
        limited(finish)
            .await
            .context("the server doesn't become idle")
    }

    /// Waits for the server's background work, as [`Target::idle_for`] does.
    pub(super) async fn rest(&self) -> Result<()> {
        self.target.idle_for(self.size.rest()).await
    }

    /// Counts the objects at `member`.
    async fn count(&self, member: &Target, mode: ReadMode) -> Result<UnaryResponse> {
        let count = RangeRequest {
            count_only: true,
            serializable: mode == ReadMode::Serializable,
            ..self.objects.keys.all()
        };
        Call::connect(member.endpoint(), "KV/Range")
            .await?
            .scan(framed(&count))
            .await
    }

    /// Checks the number of objects, and returns the current revision.
    pub(super) async fn check_keys(&self) -> Result<i64> {
        let response = self.count(&self.target, ReadMode::Linearizable).await?;
        let wanted = self.end - self.first;
        ensure!(
            response.count == wanted,
            "the store has {} keys, not {wanted}",
            response.count
        );
        Ok(response.revision)
    }

    /// Waits until `member` serves a read with all objects and at least this revision.
    async fn serving(&self, member: &Target, revision: i64, mode: ReadMode) -> Result<()> {
        let result = limited(async {
            while !self.is_serving(member, revision, mode).await? {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
        .await;

        result.with_context(|| {
            let log = member.server().map(Server::log_tail).unwrap_or_default();
            format!("the server doesn't serve the expected keys; its log ends:\n{log}")
        })
    }

    /// Reads once for [`LargeStore::serving`]. Fails if the server has ended or has lost writes.
    async fn is_serving(&self, member: &Target, revision: i64, mode: ReadMode) -> Result<bool> {
        member.resident().context("the server has ended")?;
        let Ok(response) = self.count(member, mode).await else {
            return Ok(false);
        };

        // Only a serializable read may be behind.
        let is_current = response.revision >= revision && response.count == self.end - self.first;
        ensure!(
            is_current || mode == ReadMode::Serializable,
            "writes up to revision {revision} were acknowledged, but read {response:?}"
        );
        Ok(is_current)
    }

    /// Returns the time until a server that was just started serves all keys, and at least this revision.
    pub(super) async fn time_until_serving(&self, revision: i64) -> Result<Duration> {
        let ((), took) =
            timed(self.serving(&self.target, revision, ReadMode::Linearizable)).await?;
        Ok(took)
    }

    /// Deletes the keys before `self.first` with one request, and waits until they are gone.
    ///
    /// Returns false if the request has timed out. The server still applies it then.
    pub(super) async fn delete_first_keys(&self) -> Result<bool> {
        let keys = &self.objects.keys;
        let request = DeleteRangeRequest {
            key: keys.get(0),
            range_end: keys.get(self.first),
            prev_kv: false,
        };
        let call = Call::connect(self.target.endpoint(), "KV/DeleteRange").await?;

        match limited(call.send(&request)).await {
            Ok(DeleteRangeResponse { deleted, .. }) => {
                ensure!(
                    deleted == self.first.cast_signed(),
                    "{deleted} keys were deleted, not {}",
                    self.first
                );
                Ok(true)
            }
            Err(error) if error.downcast_ref().is_some_and(Refused::is_busy) => {
                self.serving(&self.target, 0, ReadMode::Serializable)
                    .await
                    .context(error)?;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Writes another key, and returns the current revision. A compaction keeps what the change at its own revision has
    /// replaced, so that change must not be one whose garbage is to be removed.
    pub(super) async fn revision_to_compact(&self) -> Result<i64> {
        let put = PutRequest {
            key: "latest".into(),
            ..Default::default()
        };
        let call = Call::connect(self.target.endpoint(), "KV/Put").await?;
        call.send::<()>(&put).await?;
        self.check_keys().await
    }

    /// Compacts the history, and waits until the server has removed it.
    pub(super) async fn compact(&self, revision: i64) -> Result<()> {
        let call = Call::connect(self.target.endpoint(), "KV/Compact").await?;
        limited(call.send(&CompactionRequest {
            revision,
            physical: true,
        }))
        .await
    }

    /// Returns the bytes that count towards the quota.
    pub(super) async fn quota_used(&self) -> Result<f64> {
        let call = Call::connect(self.target.endpoint(), "Maintenance/Status").await?;
        Ok(call
            .send::<StatusResponse>(&StatusRequest::default())
            .await?
            .db_size as f64)
    }

    /// Runs etcdctl or stentorctl with its default timeouts.
    pub(super) async fn ctl(&self, program: &Path, arguments: &[&str]) -> Result<()> {
        let endpoints = format!("--endpoints={}", self.target.endpoint().address);
        run_tool(Command::new(program).arg(endpoints).args(arguments)).await
    }
}

/// Runs a program, which must succeed. Cancelling kills it.
pub(super) async fn run_tool(command: &mut Command) -> Result<()> {
    let mut errors: File = tempfile::tempfile()?;
    let child = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(errors.try_clone()?)
        .spawn();
    let child = child.with_context(|| format!("cannot start {command:?}"))?;
    let is_success = OwnedProcess(child).succeeds().await?;

    let mut text = String::new();
    errors.rewind()?;
    errors.read_to_string(&mut text)?;
    ensure!(is_success, "{command:?} has failed: {text}");
    Ok(())
}

/// Returns the indexes that one turn writes.
fn batch(indexes: &[u64], size: usize, turn: CallTurn) -> impl Iterator<Item = u64> {
    let first = turn.number as usize * size;
    indexes[first..].iter().copied().take(size)
}

/// A process that is killed when this is dropped.
pub(super) struct OwnedProcess(pub(super) Child);

impl OwnedProcess {
    /// Waits for the end of the process without blocking the thread.
    async fn succeeds(&mut self) -> Result<bool> {
        limited(async {
            loop {
                match self.0.try_wait()? {
                    Some(status) => return Ok(status.success()),
                    None => sleep(POLL_INTERVAL).await,
                }
            }
        })
        .await
    }
}

impl Drop for OwnedProcess {
    fn drop(&mut self) {
        // Both fail only if the process has already ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the result of `work`, and how long it took.
pub(super) fn timed<T>(
    work: impl Future<Output = Result<T>>,
) -> impl Future<Output = Result<(T, Duration)>> {
    let work = Box::pin(work);
    async move {
        let start = Instant::now();
        Ok((work.await?, start.elapsed()))
    }
}

/// Fails if `work` takes longer than [`LIMIT`].
pub(super) fn limited<T>(work: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
    let work = Box::pin(work);
    async move {
        timeout(LIMIT, work)
            .await
            .with_context(|| format!("not finished after {LIMIT:?}"))?
    }
}
