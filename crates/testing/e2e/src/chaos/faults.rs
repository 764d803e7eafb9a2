//! Faults and their repair.

use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::network::{Mode, Proxy};
use stentor_harness::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use super::database::{DatabaseFault, ReplicatedPostgres};
use super::load::ChaosLoad;
use super::testbed::{MEMBERS, POLL_INTERVAL, TIMEOUT, Testbed, until};

/// Delay of each packet on a slow link.
pub(super) const SLOW_LINK: Mode = Mode::Slow(Duration::from_millis(40));
/// Number of writes attempted on a member with a full disk.
const WRITES_TO_FULL_DISK: usize = 3;
/// Time within which the others must write again after a member on PostgreSQL is lost.
const RESUME_TIME: Duration = Duration::from_secs(10);
/// Key of the append that [`ClusterFault::Vanish`] interrupts.
const VANISHED_KEY: &str = "/vanished";

/// Target of a fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum FaultTarget {
    Leader,
    Other,
    Two,
    All,
}

/// The members that [`FaultTarget`] refers to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Targets {
    pub(super) leader: usize,
    pub(super) other: usize,
}

impl Targets {
    /// Returns the member that a fault of a single member hits.
    fn one(self, target: FaultTarget) -> usize {
        match target {
            FaultTarget::Leader => self.leader,
            _ => self.other,
        }
    }

    /// Returns all members that a fault hits.
    fn all(self, target: FaultTarget) -> Vec<usize> {
        match target {
            FaultTarget::Leader | FaultTarget::Other => vec![self.one(target)],
            FaultTarget::Two => vec![self.leader, self.other],
            FaultTarget::All => (0..MEMBERS).collect(),
        }
    }
}

/// Fault to inject.
#[derive(Clone, Copy, Debug)]
pub(super) enum ClusterFault {
    /// SIGKILL.
    Kill(FaultTarget),
    /// SIGSTOP, and SIGCONT later.
    Pause(FaultTarget),
    /// SIGTERM to the leader.
    Stop,
    /// Messages from one member to another are affected.
    OneWay(Mode),
    /// Disconnects a follower from the leader. Both remain connected to the third member.
    DisconnectPair,
    /// The member can receive messages, but those it sends are lost.
    DropOutgoing(FaultTarget),
    /// Messages to the member are lost; the others receive its own.
    DropIncoming(FaultTarget),
    /// The member is isolated in both directions.
    Isolate(FaultTarget),
    /// No member can reach any other.
    DisconnectAll,
    /// The disk of the member is full.
    FullDisk(FaultTarget),
    /// SIGKILL, and the data directory is deleted.
    Wipe(FaultTarget),
    /// The links of the member to the database are affected.
    CutOff(FaultTarget, Mode),
    /// Connections to the database are cut at random bytes of requests and responses.
    CutAnywhere,
    /// A member dies when up to so many bytes of an append are still missing, and its connection stays open.
    Vanish(usize),
    /// The database fails.
    Database(DatabaseFault),
}

/// Every kind of fault of a cluster that uses Raft.
pub(super) const FAULTS: [ClusterFault; 20] = [
    ClusterFault::Kill(FaultTarget::Leader),
    ClusterFault::Kill(FaultTarget::Other),
    ClusterFault::Kill(FaultTarget::Two),
    ClusterFault::Kill(FaultTarget::All),
    ClusterFault::Pause(FaultTarget::Leader),
    ClusterFault::Pause(FaultTarget::Other),
    ClusterFault::Stop,
    ClusterFault::OneWay(Mode::Down),
    ClusterFault::OneWay(Mode::Held),
    ClusterFault::OneWay(SLOW_LINK),
    ClusterFault::DisconnectPair,
    ClusterFault::DropOutgoing(FaultTarget::Leader),
    ClusterFault::DropOutgoing(FaultTarget::Other),
    ClusterFault::DropIncoming(FaultTarget::Leader),
    ClusterFault::DropIncoming(FaultTarget::Other),
    ClusterFault::Isolate(FaultTarget::Leader),
    ClusterFault::Isolate(FaultTarget::Other),
    ClusterFault::DisconnectAll,
    ClusterFault::FullDisk(FaultTarget::Leader),
    ClusterFault::FullDisk(FaultTarget::Other),
];

/// Every kind of fault of a cluster on PostgreSQL.
pub(super) const JOURNAL_FAULTS: [ClusterFault; 22] = [
    ClusterFault::Kill(FaultTarget::Leader),
    ClusterFault::Kill(FaultTarget::Other),
    ClusterFault::Kill(FaultTarget::All),
    ClusterFault::Pause(FaultTarget::Leader),
    ClusterFault::Pause(FaultTarget::Other),
    ClusterFault::Stop,
    ClusterFault::Wipe(FaultTarget::Other),
    ClusterFault::Wipe(FaultTarget::All),
    ClusterFault::CutOff(FaultTarget::Leader, Mode::Down),
    ClusterFault::CutOff(FaultTarget::Leader, Mode::Held),
    ClusterFault::CutOff(FaultTarget::Other, Mode::Held),
    ClusterFault::CutOff(FaultTarget::All, Mode::Down),
    ClusterFault::CutAnywhere,
    // The size of the message `Sync`, before which the append has run but isn't committed.
    ClusterFault::Vanish(5),
    ClusterFault::Vanish(300),
    ClusterFault::Database(DatabaseFault::LoseStandby),
    ClusterFault::Database(DatabaseFault::Kill),
    ClusterFault::Database(DatabaseFault::Pause),
    ClusterFault::Database(DatabaseFault::Failover),
    ClusterFault::Database(DatabaseFault::CancelWaits),
    ClusterFault::Database(DatabaseFault::ExposeWaiting),
    ClusterFault::Database(DatabaseFault::Depose),
];

impl ClusterFault {
    pub(super) fn name(self) -> &'static str {
        match self {
            ClusterFault::Kill(FaultTarget::Leader) => "kills of the leader",
            ClusterFault::Kill(FaultTarget::Other) => "kills of a follower",
            ClusterFault::Kill(FaultTarget::Two) => "kills of two",
            ClusterFault::Kill(FaultTarget::All) => "kills of all",
            ClusterFault::Pause(FaultTarget::Leader) => "pauses of the leader",
            ClusterFault::Pause(_) => "pauses of a follower",
            ClusterFault::Stop => "graceful stops of the leader",
            ClusterFault::OneWay(Mode::Down) => "one direction of a link cut",
            ClusterFault::OneWay(Mode::Held) => "one direction of a link stalled",
            ClusterFault::OneWay(_) => "one direction of a link slow",
            ClusterFault::DisconnectPair => "leader and a follower disconnected",
            ClusterFault::DropOutgoing(FaultTarget::Leader) => "messages from the leader lost",
            ClusterFault::DropOutgoing(_) => "messages from a follower lost",
            ClusterFault::DropIncoming(FaultTarget::Leader) => "messages to the leader lost",
            ClusterFault::DropIncoming(_) => "messages to a follower lost",
            ClusterFault::Isolate(FaultTarget::Leader) => "leader isolated",
            ClusterFault::Isolate(_) => "follower isolated",
            ClusterFault::DisconnectAll => "all members disconnected",
            ClusterFault::FullDisk(FaultTarget::Leader) => "full disks of the leader",
            ClusterFault::FullDisk(_) => "full disks of a follower",
            ClusterFault::Wipe(FaultTarget::All) => "disks of all deleted",
            ClusterFault::Wipe(_) => "disk of a follower deleted",
            ClusterFault::CutOff(FaultTarget::All, _) => "all cut off from the database",
            ClusterFault::CutOff(FaultTarget::Leader, Mode::Down) => {
                "leader cut off from the database"
            }
            ClusterFault::CutOff(FaultTarget::Leader, _) => "links of the leader stalled",
            ClusterFault::CutOff(..) => "links of a follower stalled",
            ClusterFault::CutAnywhere => "series of cuts at random bytes",
            ClusterFault::Vanish(_) => "members lost within an append",
            ClusterFault::Database(fault) => fault.name(),
        }
    }
}

/// Injects a fault for some time, then ends it.
pub(super) async fn inject(
    testbed: &mut Testbed,
    load: &ChaosLoad,
    fault: ClusterFault,
    lasts: Duration,
    rng: &mut StdRng,
) -> Result<()> {
    let leader = testbed.leader().await?;
    let other = (leader + rng.random_range(1..MEMBERS)) % MEMBERS;
    inject_at(testbed, load, fault, Targets { leader, other }, lasts, rng).await
}

/// Like [`inject`], for the caller's choice of members.
pub(super) async fn inject_at(
    testbed: &mut Testbed,
    load: &ChaosLoad,
    fault: ClusterFault,
    targets: Targets,
    lasts: Duration,
    rng: &mut StdRng,
) -> Result<()> {
    match fault {
        ClusterFault::Kill(target) | ClusterFault::Wipe(target) => {
            kill(testbed, fault, &targets.all(target), lasts).await
        }
        ClusterFault::Pause(target) => pause(testbed, targets.one(target), lasts).await,
        ClusterFault::Stop => restart_gracefully(testbed, targets.leader).await,
        ClusterFault::FullDisk(target) => fill_disk(testbed, load, targets.one(target)).await,
        ClusterFault::CutOff(target, mode) => {
            cut_off(testbed.database()?, &targets.all(target), mode, lasts).await;
            Ok(())
        }
        ClusterFault::CutAnywhere => cut_anywhere(testbed.database()?, lasts, rng).await,
        ClusterFault::Vanish(most) => {
            let member = rng.random_range(0..MEMBERS);
            let lost_bytes = rng.random_range(1..=most);
            vanish(testbed, load, member, lost_bytes).await
        }
        ClusterFault::Database(fault) => {
            let database = testbed.database()?;
            let member = rng.random_range(0..MEMBERS);
            database.inject(fault, lasts, member, &load.shared).await
        }
        ClusterFault::OneWay(_)
        | ClusterFault::DisconnectPair
        | ClusterFault::DropOutgoing(_)
        | ClusterFault::DropIncoming(_)
        | ClusterFault::Isolate(_)
        | ClusterFault::DisconnectAll => disrupt_links(testbed, fault, targets, lasts, rng).await,
    }
}

/// Kills members, and starts them again later. [`ClusterFault::Wipe`] also deletes their data.
async fn kill(
    testbed: &mut Testbed,
    fault: ClusterFault,
    members: &[usize],
    lasts: Duration,
) -> Result<()> {
    for &member in members {
        testbed.processes[member].kill();
    }
    if matches!(fault, ClusterFault::Wipe(_)) {
        for &member in members {
            std::fs::remove_dir_all(testbed.processes[member].data_dir())?;
        }
    }

    sleep(lasts).await;
    for &member in members {
        testbed.processes.spawn(member)?;
    }
    Ok(())
}

async fn pause(testbed: &Testbed, member: usize, lasts: Duration) -> Result<()> {
    let server = &testbed.processes[member];
    server.signal(Signal::STOP)?;
    sleep(lasts).await;
    server.signal(Signal::CONT)
}

async fn restart_gracefully(testbed: &mut Testbed, member: usize) -> Result<()> {
    let status = testbed.processes[member].stop().await?;
    ensure!(
        status.success(),
        "m{member} has ended with {status} after SIGTERM"
    );
    testbed.processes.spawn(member)
}

/// Sets the mode of the members' links to the database for some time.
async fn cut_off(database: &ReplicatedPostgres, members: &[usize], mode: Mode, lasts: Duration) {
    for &member in members {
        database.set_links(member, mode);
    }

    sleep(lasts).await;
    for &member in members {
        database.heal(member);
    }
}

/// Cuts one connection to the database after another, each at a random byte.
async fn cut_anywhere(
    database: &ReplicatedPostgres,
    lasts: Duration,
    rng: &mut StdRng,
) -> Result<()> {
    let end = Instant::now() + lasts;
    while Instant::now() < end {
        let link = database.link(rng.random_range(0..MEMBERS)).await?;
        if rng.random_ratio(1, 4) {
            link.sever("", rng.random_range(1..200));
        } else {
            link.cut_after(rng.random_range(1..2_000));
        }

        until_cut(link).await?;
        database.check_sessions().await?;
    }
    Ok(())
}

async fn until_cut(link: &Proxy) -> Result<()> {
    until("the member to use the database", async || !link.will_cut()).await
}

/// Kills a member whose append lacks its last bytes. Each of the others must soon write again.
async fn vanish(
    testbed: &mut Testbed,
    load: &ChaosLoad,
    target: usize,
    lost_bytes: usize,
) -> Result<()> {
    let link = testbed.database()?.link(target).await?;
    link.sever(VANISHED_KEY, lost_bytes);
    tokio::select! {
        cut = until_cut(link) => cut?,
        error = keep_writing(load, target) => return Err(error),
    }
    testbed.processes[target].kill();

    let others = [(target + 1) % MEMBERS, (target + 2) % MEMBERS];
    let [first, second] =
        others.map(|member| load.shared.put_until_acknowledged(member, VANISHED_KEY));
    let resumed = timeout(RESUME_TIME, async { tokio::try_join!(first, second) }).await;
    resumed.with_context(|| {
        format!("writes haven't resumed {RESUME_TIME:?} after the loss of m{target}")
    })??;

    testbed.processes.spawn(target)
}

/// Writes [`VANISHED_KEY`] through a member, until the member accepts no more writes.
async fn keep_writing(load: &ChaosLoad, member: usize) -> Error {
    loop {
        let put = load.shared.put_until_acknowledged(member, VANISHED_KEY);
        if let Err(error) = put.await {
            return error;
        }
    }
}

/// Injects a fault of the links between the members for some time.
async fn disrupt_links(
    testbed: &Testbed,
    fault: ClusterFault,
    targets: Targets,
    lasts: Duration,
    rng: &mut StdRng,
) -> Result<()> {
    let network = testbed.processes.network();
    let before = network.disruptions();

    let chosen = if rng.random() {
        (targets.leader, targets.other)
    } else {
        (targets.other, targets.leader)
    };
    let mode = match fault {
        ClusterFault::OneWay(mode) => mode,
        _ => Mode::Down,
    };
    for (from, to) in directions(fault, chosen, targets) {
        network.link(from, to).set(mode);
    }

    sleep(lasts).await;
    if !matches!(fault, ClusterFault::OneWay(_)) {
        until("the fault to affect a message", async || {
            network.disruptions() > before
        })
        .await?;
    }

    network.heal();
    Ok(())
}

/// Returns the directions of links that a fault affects, as sender and receiver. A fault of a single link hits `chosen`.
fn directions(
    fault: ClusterFault,
    chosen: (usize, usize),
    targets: Targets,
) -> Vec<(usize, usize)> {
    let all = (0..MEMBERS)
        .flat_map(|from| (0..MEMBERS).map(move |to| (from, to)))
        .filter(|(from, to)| from != to);

    let affected = all.filter(|&(from, to)| match fault {
        ClusterFault::OneWay(_) => (from, to) == chosen,
        ClusterFault::DisconnectPair => (from, to) == chosen || (to, from) == chosen,
        ClusterFault::DropOutgoing(target) => from == targets.one(target),
        ClusterFault::DropIncoming(target) => to == targets.one(target),
        ClusterFault::Isolate(target) => [from, to].contains(&targets.one(target)),
        _ => true,
    });
    affected.collect()
}

/// Fills a disk. The member must report this and acknowledge no writes, while the others continue. Once there is space
/// again, it must accept writes without a restart.
async fn fill_disk(testbed: &mut Testbed, load: &ChaosLoad, target: usize) -> Result<()> {
    const KEY: &str = "/full";

    let reports_before = testbed.full_disk_reports(target);
    let deadline = Instant::now() + TIMEOUT;
    while testbed.full_disk_reports(target) == reports_before {
        testbed.is_alive(target)?;
        ensure!(
            Instant::now() < deadline,
            "the member hasn't reported its full disk for {TIMEOUT:?}"
        );
        testbed.members[target].disk()?.fill()?;
        sleep(POLL_INTERVAL).await;
    }

    for _ in 0..WRITES_TO_FULL_DISK {
        // The member may have freed some space since the last call.
        testbed.members[target].disk()?.fill()?;
        let response = load.shared.put(&testbed.members[target].client, KEY).await;
        ensure!(
            response.is_err(),
            "the member has acknowledged a write although its disk is full"
        );
    }

    load.shared
        .put_until_acknowledged((target + 1) % MEMBERS, KEY)
        .await
        .context("beside a full disk")?;

    testbed.members[target].disk()?.free()?;
    let recovered = load.shared.put_until_acknowledged(target, KEY).await;
    testbed.is_alive(target)?;
    recovered.context("after its disk has free space")
}
