//! Resets within one cluster, also through a proxy that no whole reset fits through, and what such a proxy could log.

use anyhow::{Result, ensure};
use stentor_harness::process::{Rollback, Signal};

use super::fleet::Fleet;
use super::proxy::CuttingProxy;
use super::stage::Stage;
use super::store::Store;

/// A connection carries less than a fifth of the large tasks.
const CONNECTION_BYTES: u64 = 16 << 10;
const LARGE_TASKS: usize = 100;
const LARGE_TASK_BYTES: usize = 700;

pub(super) async fn a_store_that_goes_back_in_time(stage: Stage) -> Result<()> {
    go_back_in_time(stage, Rollback::WithoutTrace).await
}

pub(super) async fn a_store_that_notices_its_rollback(stage: Stage) -> Result<()> {
    go_back_in_time(stage, Rollback::Evident).await
}

async fn go_back_in_time(stage: Stage, rollback: Rollback) -> Result<()> {
    let fleet = &mut Fleet::on(&stage, 1).await?;
    fleet.store.copy_data().await?;
    fleet.begin().await?;

    fleet.change().await?;
    fleet.expect_in_step("some changes").await?;
    fleet.store.roll_back(rollback).await?;
    fleet.expect_in_step("a rollback").await?;

    // Once the store has passed their positions again, only its history shows the rollback.
    fleet.change().await?;
    fleet.expect_in_step("more changes").await?;
    fleet.kill_agents()?;
    fleet.store.roll_back(rollback).await?;
    fleet.change().await?;
    fleet.change().await?;
    fleet.start_agents()?;
    fleet.expect_in_step("a rollback while it was dead").await
}

pub(super) async fn a_rollback_under_a_quiet_range(stage: Stage) -> Result<()> {
    roll_back_under_a_quiet_range(stage, Rollback::WithoutTrace).await
}

pub(super) async fn a_noticed_rollback_under_a_quiet_range(stage: Stage) -> Result<()> {
    roll_back_under_a_quiet_range(stage, Rollback::Evident).await
}

/// The agents' last change is part of both histories, and the new changes have revisions that they have passed.
async fn roll_back_under_a_quiet_range(stage: Stage, rollback: Rollback) -> Result<()> {
    const QUIET_REVISIONS: usize = 10;

    let fleet = &mut Fleet::on(&stage, 3).await?;
    fleet.store.copy_data().await?;
    fleet.store.write_elsewhere(QUIET_REVISIONS).await?;
    fleet.begin().await?;

    fleet.signal_agents(Signal::STOP)?;
    fleet.store.roll_back(rollback).await?;
    fleet.store.put("task-new", "").await?;
    fleet.store.delete("task-first-0").await?;
    fleet.store.write_elsewhere(QUIET_REVISIONS).await?;
    fleet.signal_agents(Signal::CONT)?;
    fleet.expect_in_step("a rollback under a quiet range").await
}

/// Both histories end with the same change at the same revision, so only their epochs tell them apart.
pub(super) async fn a_rollback_that_repeats_the_last_change(stage: Stage) -> Result<()> {
    let fleet = &mut Fleet::on(&stage, 1).await?;
    fleet.begin().await?;
    fleet.store.copy_data().await?;
    fleet.store.put("task-lost", "").await?;
    fleet.store.put("task-last", "").await?;
    fleet.expect_in_step("two changes").await?;

    fleet.signal_agents(Signal::STOP)?;
    fleet.store.roll_back(Rollback::WithoutTrace).await?;
    fleet.store.put("task-instead", "").await?;
    fleet.store.put("task-last", "").await?;
    fleet.signal_agents(Signal::CONT)?;
    fleet
        .expect_in_step("a rollback that repeats the last change")
        .await
}

pub(super) async fn a_needless_skip(stage: Stage) -> Result<()> {
    let fleet = &mut Fleet::on(&stage, 1).await?;
    fleet.begin().await?;
    fleet.store.reboot().await?;
    fleet.change().await?;
    fleet.expect_in_step("a reboot").await?;

    fleet.kill_agents()?;
    fleet.change().await?;
    fleet.store.reboot().await?;
    fleet.start_agents()?;
    fleet.expect_in_step("a reboot while it was dead").await
}

pub(super) async fn connections_that_no_list_fits_through(stage: Stage) -> Result<()> {
    let store = Store::start(&stage, 1).await?;
    for number in 0..LARGE_TASKS {
        let value = "v".repeat(LARGE_TASK_BYTES);
        store.put(format!("large-{number}"), value).await?;
    }
    let proxy = CuttingProxy::start(store.cluster[0].address(), CONNECTION_BYTES).await?;
    let fleet = &mut Fleet::new(store, &stage.agents, &[proxy.endpoint()]).await?;
    fleet.store.copy_data().await?;
    fleet.begin().await?;

    // The agents have to remember across connections that the newer tasks are stale.
    fleet.change().await?;
    fleet.expect_in_step("some changes").await?;
    fleet.store.roll_back(Rollback::WithoutTrace).await?;
    fleet.expect_in_step("a rollback").await?;
    check_positions_are_only_in_headers(fleet, &proxy)?;

    // An agent that crashes forgets its stale tasks, so it must start the reset again, although `/watch` could continue.
    fleet.change().await?;
    fleet.expect_in_step("more changes").await?;
    fleet.change_and_kill_agents().await?;
    fleet.store.roll_back(Rollback::WithoutTrace).await?;
    let cut = format!("{}: ", proxy.endpoint());
    let stored = Some(fleet.store.tasks().await?);
    for index in 0..fleet.agents.len() {
        if fleet.agents[index].agent.uses_http() {
            fleet.agents[index].restart()?;
            // A killed browser can lose its last positions. If the one that remains fits the store, it needs no reset.
            fleet
                .wait_for(index, "begun a reset", |agent| {
                    agent.logged(&cut) > 0 || agent.tasks() == stored
                })
                .await?;
            fleet.agents[index].kill();
        }
    }
    fleet.start_agents()?;
    fleet.expect_in_step("a crash during a reset").await?;
    check_positions_are_only_in_headers(fleet, &proxy)
}

/// Fails if anything that an agent has sent as `Last-Event-ID` is also in a URL or a log.
fn check_positions_are_only_in_headers(fleet: &Fleet, proxy: &CuttingProxy) -> Result<()> {
    let mut positions = Vec::new();
    let mut urls = String::new();
    for line in proxy.lines() {
        match line.split_once(": ") {
            Some((name, value)) if name.eq_ignore_ascii_case("Last-Event-ID") => {
                positions.push(value.to_owned());
            }
            _ => urls.push_str(&line),
        }
    }
    positions.retain(|position| !position.is_empty());
    ensure!(!positions.is_empty(), "no agent has sent a position");
    ensure!(!urls.contains("position="), "a URL has a position: {urls}");

    let mut texts = vec![
        urls,
        std::fs::read_to_string(fleet.store.cluster[0].log_file())?,
    ];
    texts.extend(fleet.agents.iter().map(|agent| agent.log()));
    for text in texts {
        let leaked = positions.iter().find(|position| text.contains(*position));
        ensure!(leaked.is_none(), "{leaked:?} is in:\n{text}");
    }
    Ok(())
}
