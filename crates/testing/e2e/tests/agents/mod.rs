//! The five agents of `docs/guides/agents.md` have exactly the store's tasks after each kind of fault.

mod agent;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::{Processes, Server, Signal, TIMEOUT, ctl_command, to_text};
use stentor_harness::requests::prefixed;
use stentor_harness::{programs, settings, skip};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest};
use tokio::time::{Instant, sleep};

use crate::common::fixture::until;
use agent::{AgentProcess, Language, PREFIX, Tasks};

const FLAGS: &[&str] = &[
    "--heartbeat-interval=50",
    "--election-timeout=500",
    "--cors=*",
];

const LANGUAGES: [Language; 5] = [
    Language::Rust,
    Language::Python,
    Language::Go,
    Language::Shell,
    Language::JavaScript,
];

/// Number of steps in a round of changes.
const STEPS: usize = 4;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_agents_end_with_exactly_the_tasks_of_the_store() -> Result<()> {
    let Some(chromium) = programs::third_party_or_skip("STENTOR_TEST_CHROMIUM") else {
        return Ok(());
    };
    for (program, argument) in [("go", "version"), ("python3", "--version")] {
        if Command::new(program).arg(argument).output().is_err() {
            skip(&format!("{program} is not installed"));
            return Ok(());
        }
    }

    let mut fleet = Fleet::new(&chromium)?;
    fleet.crash_during_the_first_list().await?;
    let backup = fleet.back_up().await?;
    fleet.kill_each_member().await?;
    fleet.cut_off_each_member().await?;
    fleet.compact_while_agents_are_paused().await?;
    fleet.compact_while_agents_are_dead().await?;

    fleet.restore(&backup).await?;
    fleet.expect_in_step("a restore").await?;

    let backup = fleet.back_up().await?;
    fleet.change_and_kill_agents().await?;
    fleet.restore(&backup).await?;
    fleet.start_agents()?;
    fleet.change().await?;
    fleet.expect_in_step("a restore while it was dead").await
}

/// A cluster and its agents.
struct Fleet {
    agents: Vec<AgentProcess>,
    cluster: Processes,
    /// A member that works, for the test's own calls.
    healthy: usize,
    random: StdRng,
    /// Number of steps so far. No name or value is used twice, so that no later change can repair a missed one.
    steps: usize,
}

impl Fleet {
    fn new(chromium: &Path) -> Result<Fleet> {
        let cluster = Processes::new(programs::stentor(), 3, FLAGS)?
            .with_network()?
            .start()?;
        let endpoints: Vec<_> = cluster.servers.iter().map(Server::endpoint).collect();
        let agents =
            LANGUAGES.map(|language| AgentProcess::new(language, &endpoints.join(","), chromium));

        Ok(Fleet {
            agents: agents.into_iter().collect::<Result<_>>()?,
            cluster,
            healthy: 0,
            random: StdRng::seed_from_u64(settings::seed(1)),
            steps: 0,
        })
    }

    async fn crash_during_the_first_list(&mut self) -> Result<()> {
        for number in 0..20 {
            self.put(&format!("{PREFIX}first-{number}")).await?;
        }
        for agent in &mut self.agents {
            agent.restart()?;
            until("a task", || {
                agent.tasks().is_some_and(|tasks| !tasks.is_empty())
            })
            .await
            .with_context(|| format!("{:?}: {}", agent.language, agent.log()))?;
            agent.kill();
        }

        self.delete(&format!("{PREFIX}first-0")).await?;
        self.compact().await?;
        self.start_agents()?;
        self.expect_in_step("a crash during its first list").await
    }

    async fn kill_each_member(&mut self) -> Result<()> {
        for member in self.cluster.members() {
            self.change().await?;
            self.cluster[member].kill();
            self.avoid(member).await?;
            self.change().await?;
            self.expect_in_step("a member was killed").await?;
            self.cluster.spawn(member)?;
        }
        Ok(())
    }

    /// The agents can still reach the member, but have to leave it.
    async fn cut_off_each_member(&mut self) -> Result<()> {
        for member in self.cluster.members() {
            let others = self.cluster.others(member);
            self.cluster.network().set_reachable(member, &others, false);
            self.avoid(member).await?;
            self.change().await?;
            self.expect_in_step("a member was cut off").await?;
            self.cluster.network().heal();
        }
        Ok(())
    }

    async fn compact_while_agents_are_paused(&mut self) -> Result<()> {
        for agent in &self.agents {
            agent.signal(Signal::STOP)?;
        }
        // The changes would otherwise wait in the agents' sockets.
        self.restart_members().await?;
        self.change().await?;
        self.compact().await?;

        for agent in &self.agents {
            agent.signal(Signal::CONT)?;
        }
        self.expect_in_step("a compaction while it was paused")
            .await
    }

    async fn compact_while_agents_are_dead(&mut self) -> Result<()> {
        self.change_and_kill_agents().await?;
        self.change().await?;
        self.compact().await?;

        self.start_agents()?;
        self.expect_in_step("a compaction while it was dead").await
    }

    async fn back_up(&self) -> Result<PathBuf> {
        let server = &self.cluster[self.healthy];
        let file = server.path(&format!("backup-{}", self.steps));
        let arguments = ["save", "--endpoints", &server.endpoint()];
        retry(async || snapshot(&arguments, &file)).await?;
        Ok(file)
    }

    async fn restore(&mut self, backup: &Path) -> Result<()> {
        for server in &mut self.cluster.servers {
            server.kill();
            let data_dir = server.data_dir();
            std::fs::remove_dir_all(&data_dir)?;
            snapshot(
                &["restore", "--data-dir", &data_dir.to_string_lossy()],
                backup,
            )?;
        }
        self.restart_members().await
    }

    async fn restart_members(&mut self) -> Result<()> {
        let members = self.cluster.members();
        for member in &members {
            self.cluster.spawn(*member)?;
        }
        self.healthy = self.cluster.leader(&members).await?;
        Ok(())
    }

    async fn avoid(&mut self, member: usize) -> Result<()> {
        self.healthy = self.cluster.leader(&self.cluster.others(member)).await?;
        Ok(())
    }

    fn start_agents(&mut self) -> Result<()> {
        self.agents.iter_mut().try_for_each(AgentProcess::restart)
    }

    async fn change(&mut self) -> Result<()> {
        for _ in 0..STEPS {
            self.step().await?;
        }
        Ok(())
    }

    /// Kills the agents in random order, each right after some changes.
    async fn change_and_kill_agents(&mut self) -> Result<()> {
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
        let keys: Vec<_> = self.stored().await?.into_keys().collect();
        let changed = &keys[self.random.random_range(0..keys.len())];
        let withdrawn = &keys[self.random.random_range(0..keys.len())];

        self.put(changed).await?;
        self.delete(withdrawn).await?;
        self.put(&format!("{PREFIX}task-{}", self.steps)).await?;
        Ok(())
    }

    async fn put(&self, key: &str) -> Result<i64> {
        let value = format!("step {}: \"größer\"\n\n", self.steps);
        retry(async || Ok(self.cluster.put(self.healthy, key, &value).await?)).await
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let request = DeleteRangeRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        let mut kv = self.cluster.kv(self.healthy);
        retry(async || Ok(kv.delete_range(request.clone()).await?)).await?;
        Ok(())
    }

    /// Compacts all changes of tasks, on all members.
    async fn compact(&self) -> Result<()> {
        let request = CompactionRequest {
            revision: self.put("/other").await?,
            physical: true,
        };
        let mut kv = self.cluster.kv(self.healthy);
        retry(async || match kv.compact(request).await {
            Err(status) if status.message() != EtcdError::Compacted.text() => Err(status.into()),
            _ => self.cluster.converge().await,
        })
        .await
    }

    async fn stored(&self) -> Result<Tasks> {
        let mut kv = self.cluster.kv(self.healthy);
        let response = retry(async || Ok(kv.range(prefixed(PREFIX)).await?)).await?;
        let pairs = response.into_inner().kvs.into_iter();
        Ok(pairs
            .map(|pair| (to_text(&pair.key), to_text(&pair.value)))
            .collect())
    }

    /// Waits until each agent has exactly the store's tasks.
    async fn expect_in_step(&mut self, after: &str) -> Result<()> {
        let started = Instant::now();
        loop {
            // A write that has timed out may still be applied, so the store is read each time.
            let stored = Some(self.stored().await?);
            self.agents
                .iter_mut()
                .try_for_each(AgentProcess::check_alive)?;
            let Some(agent) = self.agents.iter().find(|agent| agent.tasks() != stored) else {
                println!("in step {:.1?} after {after}", started.elapsed());
                return Ok(());
            };

            ensure!(
                started.elapsed() < TIMEOUT,
                "after {after}, the {:?} agent has {:?} instead of {stored:?}:\n{}",
                agent.language,
                agent.tasks(),
                agent.log()
            );
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Repeats a call until it succeeds, since a busy machine can cause an election at any time.
async fn retry<T>(mut call: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match call().await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

fn snapshot(arguments: &[&str], file: &Path) -> Result<()> {
    let output = ctl_command(programs::stentorctl())
        .arg("snapshot")
        .args(arguments)
        .arg(file)
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
