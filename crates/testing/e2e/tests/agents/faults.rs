//! Crashes, partitions and compactions of one cluster, and keys that are unusual or many.

use anyhow::Result;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::{Rollback, Signal, to_text};

use super::agent::AgentProcess;
use super::fleet::Fleet;
use super::stage::Stage;

pub(super) async fn a_crash_during_the_first_list(stage: Stage) -> Result<()> {
    let fleet = &mut Fleet::on(&stage, 1).await?;
    for index in 0..fleet.agents.len() {
        fleet.agents[index].restart()?;
        fleet.wait_for(index, "started a task", has_a_task).await?;
        fleet.agents[index].kill();
    }

    fleet.store.delete("task-first-0").await?;
    fleet.store.compact().await?;
    fleet.start_agents()?;
    fleet.expect_in_step("a crash during its first list").await
}

fn has_a_task(agent: &AgentProcess) -> bool {
    agent.tasks().is_some_and(|tasks| !tasks.is_empty())
}

/// These keys aren't fit to be the names of files.
pub(super) async fn unusual_keys(stage: Stage) -> Result<()> {
    let fleet = &mut Fleet::on(&stage, 1).await?;
    fleet.store.copy_data().await?;
    fleet.begin().await?;

    let every_byte: Vec<u8> = (0..=255).collect();
    let longest = "x".repeat(255);
    let names: [(&[u8], &str); 9] = [
        (b"logs.rotate", "logs.rotate"),
        (b"web/0", "web%2F0"),
        (b"web%2F0", "web%252F0"),
        (b"..", "%2E."),
        (b"../position", "%2E.%2Fposition"),
        (b"-n * ~", "-n%20%2A%20%7E"),
        ("größer".as_bytes(), "gr%C3%B6%C3%9Fer"),
        (b"\xff\0\n", "%FF%00%0A"),
        (longest.as_bytes(), &longest),
    ];
    for (rest, _) in names {
        fleet.store.put(rest, &every_byte).await?;
    }
    let skipped = [String::new(), "/".repeat(86)];
    for rest in &skipped {
        fleet.store.put(rest, "skipped").await?;
    }

    fleet.expect_in_step("puts of unusual keys").await?;
    let tasks = fleet.store.tasks().await?;
    for (_, name) in names {
        assert_eq!(tasks.get(name), Some(&to_text(&every_byte)), "{name}");
    }
    fleet
        .wait_for_each("reported both skipped keys", |agent| {
            agent.agent.is_copy() || agent.logged("skipping") >= skipped.len()
        })
        .await?;

    for rest in [&b"web/0"[..], b"\xff\0\n", b""] {
        fleet.store.delete(rest).await?;
    }
    fleet.expect_in_step("deletes of unusual keys").await?;

    fleet.store.roll_back(Rollback::WithoutTrace).await?;
    fleet.expect_in_step("a reset without the other keys").await
}

pub(super) async fn members_that_crash_or_are_cut_off(stage: Stage) -> Result<()> {
    let fleet = &mut Fleet::on(&stage, 3).await?;
    fleet.begin().await?;
    kill_each_member(fleet).await?;
    cut_off_each_member(fleet).await
}

async fn kill_each_member(fleet: &mut Fleet) -> Result<()> {
    for member in fleet.store.cluster.members() {
        fleet.change().await?;
        fleet.store.cluster[member].kill();
        fleet.store.avoid(member).await?;
        fleet.change().await?;
        fleet.expect_in_step("a member was killed").await?;
        fleet.store.cluster.spawn(member)?;
    }
    Ok(())
}

/// The agents can still reach the member, but have to leave it.
async fn cut_off_each_member(fleet: &mut Fleet) -> Result<()> {
    let network = fleet.store.cluster.network().clone();
    for member in fleet.store.cluster.members() {
        network.set_reachable(member, &fleet.store.cluster.others(member), false);
        fleet.store.avoid(member).await?;
        fleet.change().await?;
        fleet.expect_in_step("a member was cut off").await?;
        network.heal();
    }
    Ok(())
}

/// The member's connections stay open, so only its silence shows that it is gone.
pub(super) async fn members_that_lose_power(stage: Stage) -> Result<()> {
    let fleet = &mut Fleet::on(&stage, 3).await?;
    fleet.begin().await?;

    for member in fleet.store.cluster.members() {
        fleet.store.cluster[member].signal(Signal::STOP)?;
        fleet.store.avoid(member).await?;
        fleet.change().await?;
        fleet.expect_in_step("a member has lost power").await?;
        fleet.store.cluster[member].signal(Signal::CONT)?;
    }
    Ok(())
}

pub(super) async fn compactions(stage: Stage) -> Result<()> {
    let fleet = &mut Fleet::on(&stage, 3).await?;
    fleet.begin().await?;
    compact_while_agents_are_paused(fleet).await?;
    compact_while_agents_are_dead(fleet).await
}

async fn compact_while_agents_are_paused(fleet: &mut Fleet) -> Result<()> {
    fleet.signal_agents(Signal::STOP)?;
    // The changes would otherwise wait in the agents' sockets.
    fleet.store.restart_members().await?;
    fleet.change().await?;
    fleet.store.compact().await?;

    fleet.signal_agents(Signal::CONT)?;
    fleet
        .expect_in_step("a compaction while it was paused")
        .await
}

async fn compact_while_agents_are_dead(fleet: &mut Fleet) -> Result<()> {
    fleet.change_and_kill_agents().await?;
    fleet.change().await?;
    fleet.store.compact().await?;

    fleet.start_agents()?;
    fleet.expect_in_step("a compaction while it was dead").await
}

/// The deletes come in one response that exceeds gRPC's usual limit of 4 MiB, and that etcd would need minutes to split.
pub(super) async fn a_delete_of_40000_keys(stage: Stage) -> Result<()> {
    let fleet = &mut Fleet::on(&stage, 1).await?;
    let names: Vec<_> = (0..40_000).map(|n| format!("many-{n:0120}")).collect();
    fleet.store.put_all(&names).await?;
    fleet.begin().await?;

    fleet.store.delete_all("many-").await?;
    fleet.expect_in_step("a delete of 40,000 keys").await
}
