//! Which cluster the agents follow when there are several: restored ones, copies, and unrelated ones.

use std::path::Path;

use anyhow::Result;
use stentor_harness::network::Proxy;

use super::agent::{Agent, are_installed_or_skip};
use super::fleet::{FOREIGN_TASK, Fleet};
use super::store::{Setup, Store};
use super::{OVER_HTTP, PROGRAMS};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_in_production_follow_restores_but_no_other_cluster() -> Result<()> {
    follow_restores_but_no_other_cluster(Setup::Production, PROGRAMS).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_follows_restores_but_no_other_cluster() -> Result<()> {
    follow_restores_but_no_other_cluster(Setup::Open, &[Agent::Browser]).await
}

async fn follow_restores_but_no_other_cluster(setup: Setup, agents: &[Agent]) -> Result<()> {
    if !are_installed_or_skip() {
        return Ok(());
    }
    let store = Store::start(setup, 3).await?;
    let mut other = store.neighbour()?;
    // The agents try the other cluster first. It isn't running yet, since an agent without a position accepts any.
    let endpoints = [other.endpoints(), store.endpoints()].concat();
    let fleet = &mut Fleet::new(store, agents, &endpoints).await?;
    fleet.begin().await?;

    let oldest = fleet.store.back_up("oldest").await?;
    start_beside_an_unrelated_cluster(fleet, &mut other).await?;
    let older = fleet.store.back_up("older").await?;
    restart_all_members_beside_a_copy(fleet, &mut other, &older).await?;
    let newest = fleet.store.back_up("newest").await?;

    // The copy keeps running, and is related to each of the restored clusters.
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

async fn start_beside_an_unrelated_cluster(fleet: &mut Fleet, other: &mut Store) -> Result<()> {
    other.restart_members().await?;
    other.put(FOREIGN_TASK, "").await?;
    fleet.change_and_kill_agents().await?;
    fleet.start_agents()?;
    fleet.change().await?;
    fleet
        .expect_in_step("a start beside an unrelated cluster")
        .await?;

    // It now refuses the agents before it looks at their positions.
    other.enable_auth().await?;
    fleet.start_agents()?;
    fleet.change().await?;
    fleet
        .expect_in_step("a start beside a cluster with other users")
        .await
}

/// The agents haven't met the copy before, so only its being in the minority keeps them from accepting it.
async fn restart_all_members_beside_a_copy(
    fleet: &mut Fleet,
    copy: &mut Store,
    backup: &Path,
) -> Result<()> {
    copy.restore(backup).await?;
    copy.put(FOREIGN_TASK, "").await?;

    fleet.store.kill_members();
    fleet.wait_for_attempts_at(&copy.endpoints()[0]).await?;
    fleet.store.restart_members().await?;
    fleet.change().await?;
    fleet
        .expect_in_step("a restart of all members beside a copy")
        .await
}

/// Each of these agents has its own code for the rule. The last step takes a minute, during which they only wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_refuse_a_known_copy_until_their_next_start_and_return_when_it_is_gone() -> Result<()>
{
    if !are_installed_or_skip() {
        return Ok(());
    }
    let store = Store::start(Setup::Open, 1).await?;
    let mut other = store.neighbour()?;
    let copy_endpoint = other.cluster[0].endpoint();
    let proxy = Proxy::start(&copy_endpoint)?;
    let endpoints = [
        copy_endpoint.clone(),
        proxy.endpoint(),
        store.cluster[0].endpoint(),
    ];
    let fleet = &mut Fleet::new(store, OVER_HTTP, &endpoints).await?;
    fleet.begin().await?;

    other.restore(&fleet.store.back_up("backup").await?).await?;
    other.put(FOREIGN_TASK, "").await?;
    fleet.start_agents()?;
    fleet.change().await?;
    fleet
        .expect_in_step("a start with a copy at most endpoints")
        .await?;

    fleet.store.kill_members();
    fleet.wait_for_attempts_at(&copy_endpoint).await?;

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
