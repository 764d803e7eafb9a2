//! Agents that need a user: expired tokens, and permissions that are gone for a while.

use anyhow::Result;

use super::PROGRAMS;
use super::agent::{AgentProcess, are_installed_or_skip};
use super::fleet::Fleet;
use super::store::{Setup, Store};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_with_certificates_outlast_a_lost_permission() -> Result<()> {
    if !are_installed_or_skip() {
        return Ok(());
    }
    lose_the_permission(&mut start(Setup::Production, 3).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_with_passwords_outlast_their_tokens_and_a_lost_permission() -> Result<()> {
    if !are_installed_or_skip() {
        return Ok(());
    }
    // With several members, an agent could get around its expired token by logging in at the next one.
    let fleet = &mut start(Setup::Passwords, 1).await?;

    fleet.store.wait_for_tokens_to_expire().await?;
    fleet.change().await?;
    fleet.expect_in_step("its token has expired").await?;

    // Streams outlive their tokens, so only a reconnect needs a new one.
    fleet.store.restart_members().await?;
    fleet.change().await?;
    fleet
        .expect_in_step("a reconnect with an expired token")
        .await?;

    lose_the_permission(fleet).await
}

async fn start(setup: Setup, members: usize) -> Result<Fleet> {
    let store = Store::start(setup, members).await?;
    let endpoints = store.endpoints();
    let mut fleet = Fleet::new(store, PROGRAMS, &endpoints).await?;
    fleet.begin().await?;
    Ok(fleet)
}

async fn lose_the_permission(fleet: &mut Fleet) -> Result<()> {
    fleet.store.set_permission("write").await?;
    fleet.change().await?;
    fleet
        .wait_for_each("reported a refusal", was_denied)
        .await?;
    fleet.store.set_permission("read").await?;
    fleet.expect_in_step("its permission came back").await?;

    fleet.store.set_permission("write").await?;
    fleet.start_agents()?;
    fleet.change().await?;
    fleet
        .wait_for_each("reported a refusal", was_denied)
        .await?;
    fleet.store.set_permission("read").await?;
    fleet.expect_in_step("a start without its permission").await
}

fn was_denied(agent: &AgentProcess) -> bool {
    agent.logged("permission denied") > 0
}
