//! Operations on a small store, while other programs keep the server's only core busy.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use stentor_harness::process::{ENDS_WITH_PARENT, Server};

use super::{BACKUP, MEMBER, PREFIX, etcdctl, with_store};
use crate::figures::{Figures, Unit, median};
use crate::load::work::VALUE_SIZE;
use crate::rows::kubernetes::objects::Objects;
use crate::rows::large_store::copies::{HistoryHash, Learner, SavedBackup};
use crate::rows::large_store::{LargeStore, OwnedProcess, POLL_INTERVAL, timed};
use crate::size::Size;
use crate::target::Target;

/// What etcd logs when it has loaded a snapshot from the leader.
const ETCD_HAS_APPLIED: &str = r#""msg":"applied snapshot""#;
const NEIGHBOURS: usize = 3;
/// A script that spins until it has used a minute of CPU time, which is far more than one operation leaves it.
const SPIN: &str = "ulimit -c 0; ulimit -t 60; while :; do :; done";

/// Measures backups and new members. A new member runs on the same core.
pub(crate) async fn crowded(target: &mut Target, size: Size) -> Result<Figures> {
    let keys = size.pick(200, 15_000, 40_000);
    let objects = Objects::new(PREFIX, keys, VALUE_SIZE..=VALUE_SIZE);
    with_store(target, size, objects, async |store| measure(store).await).await
}

async fn measure(store: &mut LargeStore) -> Result<Figures> {
    let etcdctl = etcdctl()?;
    // With few large entries, the servers would keep their whole log, and send that instead of a snapshot.
    store.puts_per_load = 1;
    store.grow(store.objects.keys.count()).await?;
    let revision = store.check_keys().await?;
    let original = HistoryHash::of(&store.target, revision).await?;
    let leader = store.target.server()?;

    // Single times depend much on the scheduler.
    let repeats = store.size.or_tiny(3, 1);
    let mut backups = Vec::new();
    for _ in 0..repeats {
        let save = timed(SavedBackup::save(store, &etcdctl));
        let (_, took) = beside_neighbours(leader, save).await?;
        backups.push(took.as_secs_f64());
    }

    let mut joins = Vec::new();
    for _ in 0..repeats {
        let mut learner = Learner::register(store).await?;
        let join = time_to_join(&mut learner, store, revision);
        joins.push(beside_neighbours(leader, join).await?.as_secs_f64());
        Box::pin(learner.check_and_remove(store, original)).await?;
    }

    let mut figures = Figures::default();
    figures.push(BACKUP, Unit::Seconds, median(backups));
    figures.push(MEMBER, Unit::Seconds, median(joins));
    Ok(figures)
}

/// Starts a learner, and returns the time until it serves, or until etcd has applied its snapshot.
///
/// etcd 3.7 serves only after it has published its attributes, and that request times out after 7 s if the member needs
/// a snapshot. Counting this wait would let a server pass that is ten times as slow.
async fn time_to_join(
    learner: &mut Learner,
    store: &LargeStore,
    revision: i64,
) -> Result<Duration> {
    learner.target.first()?.spawn()?;
    let start = Instant::now();

    let server = learner.target.server()?;
    let applied = async {
        while !server.log().contains(ETCD_HAS_APPLIED) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        time = learner.time_until_serving(store, revision) => time,
        () = applied, if !store.target.is_stentor => Ok(start.elapsed()),
    }
}

/// Runs `work` beside busy processes, which the server's wrapper puts on its core.
async fn beside_neighbours<T>(server: &Server, work: impl Future<Output = Result<T>>) -> Result<T> {
    let [program, flag] = ENDS_WITH_PARENT;
    let mut command = Command::new(program);
    command
        .arg(flag)
        .args(&server.wrapper)
        .args(["sh", "-c", SPIN])
        .stdin(Stdio::null());
    let mut neighbours = Vec::new();
    for _ in 0..NEIGHBOURS {
        let child = command.spawn().context("cannot start a busy process")?;
        neighbours.push(OwnedProcess(child));
    }

    let result = work.await?;

    for OwnedProcess(child) in &mut neighbours {
        ensure!(
            child.try_wait()?.is_none(),
            "a busy process has ended before the measurement"
        );
    }
    Ok(result)
}
