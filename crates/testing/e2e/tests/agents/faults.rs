//! Crashes, partitions, compactions and restores of one cluster, and keys that aren't fit to be the names of files.

use anyhow::Result;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::{Signal, to_text};

use super::ALL;
use super::agent::{AgentProcess, are_installed_or_skip};
use super::fleet::Fleet;
use super::store::{Setup, Store};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_end_with_exactly_the_tasks_of_the_store() -> Result<()> {
    if !are_installed_or_skip() {
        return Ok(());
    }
    let store = Store::start(Setup::Open, 3).await?;
    let endpoints = store.endpoints();
    let fleet = &mut Fleet::new(store, ALL, &endpoints).await?;

    crash_during_the_first_list(fleet).await?;
    let backup = fleet.store.back_up("first").await?;
    use_unusual_keys(fleet).await?;
    kill_each_member(fleet).await?;
    cut_off_each_member(fleet).await?;
    compact_while_agents_are_paused(fleet).await?;
    compact_while_agents_are_dead(fleet).await?;

    fleet.store.restore(&backup).await?;
    fleet.expect_in_step("a restore").await?;

    let backup = fleet.store.back_up("second").await?;
    fleet.change_and_kill_agents().await?;
    fleet.store.restore(&backup).await?;
    fleet.start_agents()?;
    fleet.change().await?;
    fleet.expect_in_step("a restore while it was dead").await
}

async fn crash_during_the_first_list(fleet: &mut Fleet) -> Result<()> {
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

/// Leaves most of these keys in the store, so that the later restore has to stop their tasks.
async fn use_unusual_keys(fleet: &mut Fleet) -> Result<()> {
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
            agent.logged("skipping") >= skipped.len()
        })
        .await?;

    for rest in [&b"web/0"[..], b"\xff\0\n", b""] {
        fleet.store.delete(rest).await?;
    }
    fleet.expect_in_step("deletes of unusual keys").await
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
