//! Changes a store's tasks, and checks its agents.

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stentor_harness::process::{Signal, TIMEOUT};
use stentor_harness::settings;
use tokio::time::{Instant, sleep};

use super::agent::{Agent, AgentProcess};
use super::stage::Stage;
use super::store::{POLL_INTERVAL, Store};

/// A task that exists only in other clusters. No agent may ever start it.
pub(super) const FOREIGN_TASK: &str = "foreign-task";

/// Number of steps in a round of changes.
const STEPS: usize = 4;

/// A cluster and its agents.
pub(super) struct Fleet {
    pub(super) agents: Vec<AgentProcess>,
    pub(super) store: Store,
    random: StdRng,
    /// Number of steps so far. No name or value is used twice, so that no later change can repair a missed one.
    steps: usize,
}

impl Fleet {
    /// Gives a store its first tasks, and prepares its agents without starting them.
    pub(super) async fn new(store: Store, agents: &[Agent], endpoints: &[String]) -> Result<Fleet> {
        for number in 0..20 {
            store.put(format!("task-first-{number}"), "").await?;
        }

        let user = store.variables_of("agent");
        let agents = agents
            .iter()
            .map(|agent| AgentProcess::new(*agent, &endpoints.join(","), &user));
        Ok(Fleet {
            agents: agents.collect::<Result<_>>()?,
            store,
            random: StdRng::seed_from_u64(settings::seed(1)),
            steps: 0,
        })
    }

    /// Starts a cluster and prepares the agents of a stage, with the endpoints of all members.
    pub(super) async fn on(stage: &Stage, members: usize) -> Result<Fleet> {
        let store = Store::start(stage, members).await?;
        let endpoints = store.endpoints();
        Fleet::new(store, &stage.agents, &endpoints).await
    }

    /// Starts the agents for the first time, and waits until they are in step and have saved a position.
    pub(super) async fn begin(&mut self) -> Result<()> {
        self.start_agents()?;
        self.expect_in_step("its first start").await?;
        self.wait_for_each("saved a position", AgentProcess::has_position)
            .await
    }

    /// Starts all agents, after killing those that run.
    pub(super) fn start_agents(&mut self) -> Result<()> {
        self.agents.iter_mut().try_for_each(AgentProcess::restart)
    }

    pub(super) fn kill_agents(&mut self) -> Result<()> {
        self.check_agents()?;
        self.agents.iter_mut().for_each(AgentProcess::kill);
        Ok(())
    }

    pub(super) fn signal_agents(&self, signal: Signal) -> Result<()> {
        self.agents
            .iter()
            .try_for_each(|agent| agent.signal(signal))
    }

    pub(super) async fn change(&mut self) -> Result<()> {
        for _ in 0..STEPS {
            self.step().await?;
        }
        Ok(())
    }

    /// Kills the agents in random order, each right after some changes.
    pub(super) async fn change_and_kill_agents(&mut self) -> Result<()> {
        let mut alive: Vec<_> = (0..self.agents.len()).collect();
        while !alive.is_empty() {
            self.step().await?;
            let victim = alive.swap_remove(self.random.random_range(0..alive.len()));
            self.agents[victim].check_alive()?;
            self.agents[victim].kill();
        }
        Ok(())
    }

    /// Changes a random task, withdraws one, and adds one.
    async fn step(&mut self) -> Result<()> {
        self.steps += 1;
        let mut names: Vec<_> = self.store.tasks().await?.into_keys().collect();
        names.retain(|name| name.starts_with("task-"));
        let changed = &names[self.random.random_range(0..names.len())];
        let withdrawn = &names[self.random.random_range(0..names.len())];

        let value = format!("step {}: \"größer\"\n\n", self.steps);
        self.store.put(changed, &value).await?;
        self.store.delete(withdrawn).await?;
        self.store.put(format!("task-{}", self.steps), &value).await
    }

    /// Waits until each agent has exactly the store's tasks, and checks that it keeps its state private.
    pub(super) async fn expect_in_step(&mut self, after: &str) -> Result<()> {
        let started = Instant::now();
        loop {
            // A write that has timed out may still be applied, so the store is read each time.
            let stored = Some(self.store.tasks().await?);
            self.check_agents()?;
            let Some(agent) = self.agents.iter().find(|agent| agent.tasks() != stored) else {
                println!("in step {:.1?} after {after}", started.elapsed());
                break;
            };

            ensure!(
                started.elapsed() < TIMEOUT,
                "after {after}, the {:?} agent has {:?} instead of {stored:?}:\n{}",
                agent.agent,
                agent.tasks(),
                agent.log()
            );
            sleep(POLL_INTERVAL).await;
        }

        self.agents
            .iter_mut()
            .try_for_each(AgentProcess::check_private)
    }

    /// Waits until the agents that report their attempts have tried an endpoint three more times. An agent that wrongly
    /// accepts the cluster there would do so at the second attempt.
    pub(super) async fn wait_for_attempts_at(&mut self, endpoint: &str) -> Result<()> {
        let report = format!("{endpoint}: ");
        let before: Vec<_> = self
            .agents
            .iter()
            .map(|agent| agent.logged(&report))
            .collect();

        for (index, before) in before.into_iter().enumerate() {
            if self.agents[index].agent.uses_http() {
                let has_tried = |agent: &AgentProcess| agent.logged(&report) >= before + 3;
                self.wait_for(index, "tried the endpoint", has_tried)
                    .await?;
            }
        }
        Ok(())
    }

    pub(super) async fn wait_for_each(
        &mut self,
        what: &str,
        is_met: impl Fn(&AgentProcess) -> bool,
    ) -> Result<()> {
        for index in 0..self.agents.len() {
            self.wait_for(index, what, &is_met).await?;
        }
        Ok(())
    }

    /// Waits until one agent meets a condition. `what` completes the error "the agent hasn't".
    pub(super) async fn wait_for(
        &mut self,
        index: usize,
        what: &str,
        is_met: impl Fn(&AgentProcess) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.check_agents()?;
            let agent = &self.agents[index];
            if is_met(agent) {
                return Ok(());
            }

            ensure!(
                Instant::now() < deadline,
                "the {:?} agent hasn't {what}:\n{}",
                agent.agent,
                agent.log()
            );
            // The agent is often to be killed in the middle of its work, which leaves little time.
            sleep(POLL_INTERVAL / 10).await;
        }
    }

    /// Fails if an agent has ended, or has started the task of another cluster.
    fn check_agents(&mut self) -> Result<()> {
        for agent in &mut self.agents {
            agent.check_alive()?;
            agent.check_own_cluster()?;
        }
        Ok(())
    }
}
