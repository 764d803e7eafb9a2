//! Faults and their repair.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::Rng;
use rand::rngs::StdRng;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::network::{Mode, Proxy};
use stentor_harness::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use super::database::DatabaseFault;
use super::load::Load;
use super::testbed::{MEMBERS, POLL_INTERVAL, TIMEOUT, Testbed, until};

/// Delay of each packet on a slow link.
pub(super) const SLOW_LINK: Mode = Mode::Slow(Duration::from_millis(40));
/// Number of writes attempted on a member with a full disk.
const WRITES_TO_FULL_DISK: usize = 3;
/// Time within which the others must write again after a member on PostgreSQL is lost.
const RESUME_TIME: Duration = Duration::from_secs(10);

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

/// Fault to inject.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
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
pub(super) const FAULTS: [Fault; 20] = [
    Fault::Kill(FaultTarget::Leader),
    Fault::Kill(FaultTarget::Other),
    Fault::Kill(FaultTarget::Two),
    Fault::Kill(FaultTarget::All),
    Fault::Pause(FaultTarget::Leader),
    Fault::Pause(FaultTarget::Other),
    Fault::Stop,
    Fault::OneWay(Mode::Down),
    Fault::OneWay(Mode::Held),
    Fault::OneWay(SLOW_LINK),
    Fault::DisconnectPair,
    Fault::DropOutgoing(FaultTarget::Leader),
    Fault::DropOutgoing(FaultTarget::Other),
    Fault::DropIncoming(FaultTarget::Leader),
    Fault::DropIncoming(FaultTarget::Other),
    Fault::Isolate(FaultTarget::Leader),
    Fault::Isolate(FaultTarget::Other),
    Fault::DisconnectAll,
    Fault::FullDisk(FaultTarget::Leader),
    Fault::FullDisk(FaultTarget::Other),
];

/// Every kind of fault of a cluster on PostgreSQL.
pub(super) const JOURNAL_FAULTS: [Fault; 22] = [
    Fault::Kill(FaultTarget::Leader),
    Fault::Kill(FaultTarget::Other),
    Fault::Kill(FaultTarget::All),
    Fault::Pause(FaultTarget::Leader),
    Fault::Pause(FaultTarget::Other),
    Fault::Stop,
    Fault::Wipe(FaultTarget::Other),
    Fault::Wipe(FaultTarget::All),
    Fault::CutOff(FaultTarget::Leader, Mode::Down),
    Fault::CutOff(FaultTarget::Leader, Mode::Held),
    Fault::CutOff(FaultTarget::Other, Mode::Held),
    Fault::CutOff(FaultTarget::All, Mode::Down),
    Fault::CutAnywhere,
    // The size of the message `Sync`, before which the append has run but isn't committed.
    Fault::Vanish(5),
    Fault::Vanish(300),
    Fault::Database(DatabaseFault::LoseStandby),
    Fault::Database(DatabaseFault::Kill),
    Fault::Database(DatabaseFault::Pause),
    Fault::Database(DatabaseFault::Failover),
    Fault::Database(DatabaseFault::CancelWaits),
    Fault::Database(DatabaseFault::ExposeWaiting),
    Fault::Database(DatabaseFault::Depose),
];

impl Fault {
    pub(super) fn name(self) -> &'static str {
        match self {
            Fault::Kill(FaultTarget::Leader) => "kills of the leader",
            Fault::Kill(FaultTarget::Other) => "kills of a follower",
            Fault::Kill(FaultTarget::Two) => "kills of two",
            Fault::Kill(FaultTarget::All) => "kills of all",
            Fault::Pause(FaultTarget::Leader) => "pauses of the leader",
            Fault::Pause(_) => "pauses of a follower",
            Fault::Stop => "graceful stops of the leader",
            Fault::OneWay(Mode::Down) => "one direction of a link cut",
            Fault::OneWay(Mode::Held) => "one direction of a link stalled",
            Fault::OneWay(_) => "one direction of a link slow",
            Fault::DisconnectPair => "leader and a follower disconnected",
            Fault::DropOutgoing(FaultTarget::Leader) => "messages from the leader lost",
            Fault::DropOutgoing(_) => "messages from a follower lost",
            Fault::DropIncoming(FaultTarget::Leader) => "messages to the leader lost",
            Fault::DropIncoming(_) => "messages to a follower lost",
            Fault::Isolate(FaultTarget::Leader) => "leader isolated",
            Fault::Isolate(_) => "follower isolated",
            Fault::DisconnectAll => "all members disconnected",
            Fault::FullDisk(FaultTarget::Leader) => "full disks of the leader",
            Fault::FullDisk(_) => "full disks of a follower",
            Fault::Wipe(FaultTarget::All) => "disks of all deleted",
            Fault::Wipe(_) => "disk of a follower deleted",
            Fault::CutOff(FaultTarget::All, _) => "all cut off from the database",
            Fault::CutOff(FaultTarget::Leader, Mode::Down) => "leader cut off from the database",
            Fault::CutOff(FaultTarget::Leader, _) => "links of the leader stalled",
            Fault::CutOff(..) => "links of a follower stalled",
            Fault::CutAnywhere => "series of cuts at random bytes",
            Fault::Vanish(_) => "members lost within an append",
            Fault::Database(fault) => fault.name(),
        }
    }
}

/// Injects a fault for some time, then ends it.
pub(super) async fn inject(
    testbed: &mut Testbed,
    load: &Load,
    fault: Fault,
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
    load: &Load,
    fault: Fault,
    Targets { leader, other }: Targets,
    lasts: Duration,
    rng: &mut StdRng,
) -> Result<()> {
    let pick = |target| {
        if matches!(target, FaultTarget::Leader) {
            leader
        } else {
            other
        }
    };
    let pick_all = |target| match target {
        FaultTarget::Leader | FaultTarget::Other => vec![pick(target)],
        FaultTarget::Two => vec![leader, other],
        FaultTarget::All => (0..MEMBERS).collect(),
    };
    match fault {
        Fault::Kill(target) | Fault::Wipe(target) => {
            let target = pick_all(target);
            target.iter().for_each(|n| testbed.processes[*n].kill());
            if matches!(fault, Fault::Wipe(_)) {
                target
                    .iter()
                    .try_for_each(|n| std::fs::remove_dir_all(testbed.processes[*n].data_dir()))?;
            }
            sleep(lasts).await;
            target
                .iter()
                .try_for_each(|n| testbed.processes.spawn(*n))?;
        }
        Fault::Pause(target) => {
            let member = &testbed.processes[pick(target)];
            member.signal(Signal::STOP)?;
            sleep(lasts).await;
            member.signal(Signal::CONT)?;
        }
        Fault::Stop => {
            let status = testbed.processes[leader].stop().await?;
            ensure!(
                status.success(),
                "m{leader} has ended with {status} after SIGTERM"
            );
            testbed.processes.spawn(leader)?;
        }
        Fault::FullDisk(target) => fill_disk(testbed, load, pick(target)).await?,
        Fault::CutOff(target, mode) => {
            let database = testbed.database()?;
            let target = pick_all(target);
            target.iter().for_each(|n| database.set_links(*n, mode));
            sleep(lasts).await;
            target.iter().for_each(|n| database.heal(*n));
        }
        Fault::CutAnywhere => {
            let database = testbed.database()?;
            let end = Instant::now() + lasts;
            while Instant::now() < end {
                let link = database.link(rng.random_range(0..MEMBERS)).await?;
                match rng.random_ratio(1, 4) {
                    true => link.sever("", rng.random_range(1..200)),
                    false => link.cut_after(rng.random_range(1..2_000)),
                }
                until_cut(link).await?;
                database.check_sessions().await?;
            }
        }
        Fault::Vanish(most) => {
            vanish(
                testbed,
                load,
                rng.random_range(0..MEMBERS),
                rng.random_range(1..=most),
            )
            .await?
        }
        Fault::Database(fault) => {
            testbed
                .database()?
                .inject(fault, lasts, rng.random_range(0..MEMBERS), &load.shared)
                .await?;
        }
        Fault::OneWay(_)
        | Fault::DisconnectPair
        | Fault::DropOutgoing(_)
        | Fault::DropIncoming(_)
        | Fault::Isolate(_)
        | Fault::DisconnectAll => {
            let network = testbed.processes.network();
            let before = network.disruptions();
            let between = if rng.random() {
                (leader, other)
            } else {
                (other, leader)
            };
            for (from, to, mode) in directions(fault, between, pick) {
                network.link(from, to).set(mode);
            }
            sleep(lasts).await;
            // The faults other than `OneWay` must have an effect.
            let is_done =
                async || matches!(fault, Fault::OneWay(_)) || network.disruptions() > before;
            until("the fault to affect a message", is_done).await?;
            network.heal();
        }
    }
    Ok(())
}

async fn until_cut(link: &Proxy) -> Result<()> {
    until("the member to use the database", async || !link.will_cut()).await
}

/// Kills a member whose append lacks its last bytes. Each of the others must soon write again.
async fn vanish(
    testbed: &mut Testbed,
    load: &Load,
    target: usize,
    lost_bytes: usize,
) -> Result<()> {
    const KEY: &str = "/vanished";
    let write = |member| load.shared.put_until_acknowledged(member, KEY);
    let link = testbed.database()?.link(target).await?;
    link.sever(KEY, lost_bytes);
    tokio::select! {
        cut = until_cut(link) => cut?,
        error = async { loop { if let Err(error) = write(target).await { break error } } } => return Err(error),
    }
    testbed.processes[target].kill();
    let writes =
        async { tokio::try_join!(write((target + 1) % MEMBERS), write((target + 2) % MEMBERS)) };
    let resumed = timeout(RESUME_TIME, writes).await;
    resumed.with_context(|| {
        format!("writes haven't resumed {RESUME_TIME:?} after the loss of m{target}")
    })??;
    testbed.processes.spawn(target)
}

/// Returns the affected directions of links: sender, receiver and mode.
fn directions(
    fault: Fault,
    (from, to): (usize, usize),
    pick: impl Fn(FaultTarget) -> usize,
) -> Vec<(usize, usize, Mode)> {
    let all = (0..MEMBERS)
        .flat_map(|from| (0..MEMBERS).map(move |to| (from, to)))
        .filter(|(from, to)| from != to);
    let is_affected = |link: &(usize, usize)| match fault {
        Fault::OneWay(_) => *link == (from, to),
        Fault::DisconnectPair => *link == (from, to) || *link == (to, from),
        Fault::DropOutgoing(target) => link.0 == pick(target),
        Fault::DropIncoming(target) => link.1 == pick(target),
        Fault::Isolate(target) => [link.0, link.1].contains(&pick(target)),
        _ => true,
    };
    let mode = if let Fault::OneWay(mode) = fault {
        mode
    } else {
        Mode::Down
    };
    all.filter(is_affected)
        .map(|(from, to)| (from, to, mode))
        .collect()
}

/// Fills a disk. The member must report this and acknowledge no writes, while the others continue. Once there is space
/// again, it must accept writes without a restart.
async fn fill_disk(testbed: &mut Testbed, load: &Load, target: usize) -> Result<()> {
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
