//! Which cluster the agents follow when there are several: restored ones, copies, unrelated ones, and etcd's successor.

use std::time::Duration;

use anyhow::{Result, ensure};
use stentor_harness::network::Proxy;
use stentor_harness::process::TIMEOUT;
use tokio::time::{Instant, sleep};

use super::fleet::{FOREIGN_TASK, Fleet};
use super::stage::Stage;
use super::store::{POLL_INTERVAL, Store};

/// This is longer than the minute for which an agent waits for its own cluster.
const LONG_OUTAGE: Duration = Duration::from_secs(75);

/// A part of the error with which the Go library ends after that minute.
const GO_ADVICE: &str = "follow.AcceptReplacedCluster";

/// Starts agents whose first endpoint is that of another store. That store isn't running yet, since an agent without a
/// position accepts any.
async fn begin_with_a_neighbour(stage: &Stage) -> Result<(Fleet, Store)> {
    let store = Store::start(stage, 3).await?;
    let other = store.neighbour()?;
    let endpoints = [other.endpoints(), store.endpoints()].concat();

    let mut fleet = Fleet::new(store, &stage.agents, &endpoints).await?;
    fleet.begin().await?;
    Ok((fleet, other))
}

/// Restores a backup of the agents' cluster in another store, and gives that a task of its own.
async fn start_copy(fleet: &Fleet, copy: &mut Store) -> Result<()> {
    copy.restore(&fleet.store.back_up("copied").await?).await?;
    copy.put(FOREIGN_TASK, "").await
}

pub(super) async fn an_unrelated_cluster(stage: Stage) -> Result<()> {
    let (mut fleet, mut other) = begin_with_a_neighbour(&stage).await?;

    other.restart_members().await?;
    other.put(FOREIGN_TASK, "").await?;
    fleet.change_and_kill_agents().await?;
    fleet.start_agents()?;
    fleet.change().await?;
    fleet
        .expect_in_step("a start beside an unrelated cluster")
        .await
}

/// The other cluster refuses the agents before it looks at their positions.
pub(super) async fn a_cluster_with_other_users(stage: Stage) -> Result<()> {
    let (mut fleet, mut other) = begin_with_a_neighbour(&stage).await?;

    fleet.kill_agents()?;
    other.restart_members().await?;
    other.enable_auth().await?;
    fleet.start_agents()?;
    fleet.change().await?;
    fleet
        .expect_in_step("a start beside a cluster with other users")
        .await
}

/// The agents haven't met the copy before, so only its being in the minority keeps them from accepting it.
pub(super) async fn a_restart_beside_a_copy(stage: Stage) -> Result<()> {
    let (mut fleet, mut copy) = begin_with_a_neighbour(&stage).await?;
    start_copy(&fleet, &mut copy).await?;

    fleet.store.kill_members();
    fleet.wait_for_attempts_at(&copy.endpoints()[0]).await?;
    fleet.store.restart_members().await?;
    fleet.change().await?;
    fleet
        .expect_in_step("a restart of all members beside a copy")
        .await
}

/// The copy has served beside the agents' cluster since their start, at their last endpoint.
pub(super) async fn a_long_outage_beside_a_copy(stage: Stage) -> Result<()> {
    let store = Store::start(&stage, 1).await?;
    let mut copy = store.neighbour()?;
    let endpoints = [store.endpoints(), copy.endpoints()].concat();
    let fleet = &mut Fleet::new(store, &stage.agents, &endpoints).await?;
    fleet.begin().await?;

    start_copy(fleet, &mut copy).await?;
    fleet.start_agents()?;
    fleet.change().await?;
    fleet.expect_in_step("a start beside a copy").await?;

    fleet.store.kill_members();
    supervise_during_a_long_outage(fleet).await?;
    fleet.store.restart_members().await?;
    fleet.change().await?;
    fleet.expect_in_step("a long outage beside a copy").await
}

/// Checks the agents during the outage. Those in Go must end once with their advice, and are then started again.
async fn supervise_during_a_long_outage(fleet: &mut Fleet) -> Result<()> {
    let started = Instant::now();
    let agents = fleet.agents.iter();
    let mut must_end: Vec<_> = agents.map(|agent| agent.agent.is_go()).collect();

    while started.elapsed() < LONG_OUTAGE || must_end.contains(&true) {
        ensure!(started.elapsed() < TIMEOUT, "a Go agent hasn't ended");
        for (agent, must_end) in fleet.agents.iter_mut().zip(&mut must_end) {
            agent.check_own_cluster()?;
            if agent.restart_after(GO_ADVICE)? {
                *must_end = false;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The copy keeps running, and is related to each of the restored clusters.
pub(super) async fn restores_from_backups(stage: Stage) -> Result<()> {
    let (mut fleet, mut copy) = begin_with_a_neighbour(&stage).await?;
    let oldest = fleet.store.back_up("oldest").await?;
    fleet.change().await?;
    let older = fleet.store.back_up("older").await?;
    start_copy(&fleet, &mut copy).await?;
    fleet.change().await?;
    let newest = fleet.store.back_up("newest").await?;

    for (backup, after) in [
        (&newest, "a restore"),
        (&older, "a restore of an older backup"),
        (&older, "a restore of the same backup"),
    ] {
        fleet.store.restore(backup).await?;
        fleet.change().await?;
        fleet.expect_in_step(after).await?;
    }
    for (backup, after) in [
        (&older, "a restore of the same backup while it was dead"),
        (&oldest, "a restore of an older backup while it was dead"),
    ] {
        fleet.change_and_kill_agents().await?;
        fleet.store.restore(backup).await?;
        fleet.start_agents()?;
        fleet.change().await?;
        fleet.expect_in_step(after).await?;
    }
    Ok(())
}

/// Starts agents whose first two of three endpoints lead to a copy, the second one through the proxy.
async fn begin_beside_a_copy_at_most_endpoints(stage: &Stage) -> Result<(Fleet, Store, Proxy)> {
    let store = Store::start(stage, 1).await?;
    let mut copy = store.neighbour()?;
    let proxy = Proxy::start(&copy.cluster[0].endpoint())?;
    let endpoints = [copy.endpoints(), vec![proxy.endpoint()], store.endpoints()].concat();
    let mut fleet = Fleet::new(store, &stage.agents, &endpoints).await?;
    fleet.begin().await?;

    start_copy(&fleet, &mut copy).await?;
    fleet.start_agents()?;
    fleet.change().await?;
    fleet
        .expect_in_step("a start with a copy at most endpoints")
        .await?;
    Ok((fleet, copy, proxy))
}

/// The agents have met the copy, so they refuse it although it has the majority.
pub(super) async fn a_copy_at_most_endpoints(stage: Stage) -> Result<()> {
    let (mut fleet, copy, _proxy) = begin_beside_a_copy_at_most_endpoints(&stage).await?;

    fleet.store.kill_members();
    fleet.wait_for_attempts_at(&copy.endpoints()[0]).await?;
    fleet.store.restart_members().await?;
    fleet.change().await?;
    fleet.expect_in_step("a restart beside a known copy").await
}

/// Agents that start while only the copy serves take it for a restore. The last step takes a minute, during which they
/// only wait.
pub(super) async fn a_return_from_a_copy(stage: Stage) -> Result<()> {
    let (mut fleet, mut other, _proxy) = begin_beside_a_copy_at_most_endpoints(&stage).await?;

    fleet.store.kill_members();
    other.delete(FOREIGN_TASK).await?;
    std::mem::swap(&mut fleet.store, &mut other);
    fleet.start_agents()?;
    fleet.change().await?;
    fleet.expect_in_step("a start with only the copy").await?;

    fleet.store.kill_members();
    std::mem::swap(&mut fleet.store, &mut other);
    fleet.store.restart_members().await?;
    fleet.expect_in_step("the end of the copy").await
}

/// Each agent plays twice: it keeps running during the move, and it is dead. Neither gets a reset.
pub(super) async fn a_move_from_etcd(mut stage: Stage) -> Result<()> {
    let running = stage.agents.len();
    stage.agents.extend_from_within(..);
    let fleet = &mut Fleet::on(&stage, 1).await?;
    fleet.store.put("steady", "").await?;
    fleet.begin().await?;

    for agent in &mut fleet.agents[running..] {
        agent.kill();
    }
    fleet.change().await?;
    fleet.store.move_to_stentor().await?;
    fleet.change().await?;
    for agent in &mut fleet.agents[running..] {
        agent.restart()?;
    }
    fleet.expect_in_step("a move from etcd").await?;

    // The log of an agent begins at its last start.
    for (index, agent) in fleet.agents.iter().enumerate() {
        ensure!(
            agent.agent.is_copy() || agent.logged("start steady") == usize::from(index < running),
            "the {:?} agent has listed its tasks again:\n{}",
            agent.agent,
            agent.log()
        );
    }
    Ok(())
}
