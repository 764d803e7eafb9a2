//! PostgreSQL with a synchronous standby, the links of the members to it, and its faults.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use stentor_harness::network::{Mode, Proxy};
use stentor_harness::process::{Postgres, create_journal};
use tokio::time::{Instant, sleep};

use super::load::Shared;
use super::testbed::{MEMBERS, POLL_INTERVAL};

/// The standby reconnects soon after a restart of the primary.
const SETTINGS: [&str; 1] = ["wal_retrieve_retry_interval = 100ms"];

/// The sessions whose commits wait for the standby.
const WAITING: &str = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";

/// Delay in each direction of each member's healthy links, in milliseconds.
const DELAYS_MS: [u64; MEMBERS] = [2, 3, 5];

/// The documented bound on the sessions of a member.
const MAX_SESSIONS: usize = 4;

/// A fault of the primary.
#[derive(Clone, Copy, Debug)]
pub(super) enum DatabaseFault {
    /// SIGKILL, and a restart later.
    Kill,
    /// SIGSTOP, and SIGCONT later.
    Pause,
    /// The standby is cut off, and returns later.
    LoseStandby,
    /// SIGKILL, and the standby takes over.
    Failover,
    /// The standby is cut off, and the waits for it are cancelled. These commits report success, and are lost in the
    /// failover that follows.
    CancelWaits,
    /// Likewise, but a restart of the primary makes the waiting commits visible.
    ExposeWaiting,
    /// The standby takes over, and one member writes there, while the others can still read from the former primary.
    Depose,
}

impl DatabaseFault {
    pub(super) fn name(self) -> &'static str {
        match self {
            DatabaseFault::Kill => "kills of the primary",
            DatabaseFault::Pause => "pauses of the primary",
            DatabaseFault::LoseStandby => "outages of the standby",
            DatabaseFault::Failover => "failovers after a kill",
            DatabaseFault::CancelWaits => "failovers after cancelled waits for the standby",
            DatabaseFault::ExposeWaiting => "failovers after a restart without the standby",
            DatabaseFault::Depose => "failovers beside a running primary",
        }
    }
}

/// The database of a cluster.
pub(super) struct ReplicatedPostgres {
    postgres: Arc<Mutex<Postgres>>,
    /// The addresses of both servers, in the order of each member's links.
    addresses: Vec<String>,
    /// For each member, its links to both servers.
    links: Vec<Vec<Proxy>>,
}

impl ReplicatedPostgres {
    pub(super) fn start(programs: &Path, server: &Path) -> Result<ReplicatedPostgres> {
        let postgres = Postgres::start_with_standby(programs, &SETTINGS)?;
        create_journal(server, &postgres.url(), "default")?;

        let addresses = postgres.addresses();
        let mut links = Vec::new();
        for _ in 0..MEMBERS {
            let proxies = addresses.iter().map(|address| Proxy::start(address));
            links.push(proxies.collect::<Result<_>>()?);
        }

        let database = ReplicatedPostgres {
            postgres: Arc::new(Mutex::new(postgres)),
            addresses,
            links,
        };
        for member in 0..MEMBERS {
            database.heal(member);
        }
        Ok(database)
    }

    /// Returns the URL at which a member reaches the database.
    pub(super) fn url(&self, member: usize) -> String {
        Postgres::url_of(
            &self.links[member]
                .iter()
                .map(Proxy::endpoint)
                .collect::<Vec<_>>(),
        )
    }

    /// Sets the mode of a member's links to both servers.
    pub(super) fn set_links(&self, member: usize, mode: Mode) {
        for link in &self.links[member] {
            link.set(mode);
        }
    }

    /// Ends the faults of a member's links.
    pub(super) fn heal(&self, member: usize) {
        self.set_links(member, Mode::Slow(Duration::from_millis(DELAYS_MS[member])));
    }

    /// Returns the link of a member to the primary.
    pub(super) async fn link(&self, member: usize) -> Result<&Proxy> {
        let primary = self
            .with(|postgres| Ok(postgres.primary().address()))
            .await?;
        let primary = self
            .addresses
            .iter()
            .position(|address| *address == primary)
            .context("an unknown primary")?;
        Ok(&self.links[member][primary])
    }

    /// Fails if a member has too many sessions on the primary.
    pub(super) async fn check_sessions(&self) -> Result<()> {
        self.with(|postgres| {
            let excess = postgres.sql(&format!(
                "SELECT string_agg(concat_ws(' ', application_name, wait_event), ', ') FROM pg_stat_activity
                WHERE usename = 'stentor' GROUP BY split_part(application_name, '/', 1) HAVING count(*) > {MAX_SESSIONS}"
            ))?;
            ensure!(excess.is_empty(), "a member has more than {MAX_SESSIONS} sessions: {excess}");
            Ok(())
        })
        .await
    }

    /// Copies the logs of both servers to a directory, if possible.
    pub(super) fn keep_logs(&self, directory: &Path) {
        let mut postgres = self.postgres.lock();
        let _ = std::fs::write(directory.join("primary.log"), postgres.primary().log());
        let _ = std::fs::write(directory.join("standby.log"), postgres.standby().log());
    }

    /// Runs blocking work on another thread, so that the load continues.
    async fn with<T: Send + 'static>(&self, work: fn(&mut Postgres) -> Result<T>) -> Result<T> {
        let postgres = self.postgres.clone();
        tokio::task::spawn_blocking(move || work(&mut postgres.lock())).await?
    }

    /// Injects a fault for some time. Afterwards, there is a primary with a synchronous standby again.
    pub(super) async fn inject(
        &self,
        fault: DatabaseFault,
        lasts: Duration,
        member: usize,
        load: &Shared,
    ) -> Result<()> {
        match fault {
            DatabaseFault::Kill => {
                self.with(kill).await?;
                sleep(lasts).await;
                self.with(|postgres| postgres.primary().restart()).await
            }
            DatabaseFault::Pause => {
                self.postgres.lock().primary().pause();
                sleep(lasts).await;
                self.postgres.lock().primary().resume();
                Ok(())
            }
            DatabaseFault::LoseStandby => {
                self.with(cut_standby_off).await?;
                // In a long run, members give up several calls in this time.
                self.check_sessions_for(4 * lasts).await?;
                self.with(Postgres::resume_replication).await
            }
            DatabaseFault::Failover => {
                self.with(kill).await?;
                sleep(lasts).await;
                self.with(fail_over).await
            }
            DatabaseFault::CancelWaits => {
                self.with(cut_standby_off).await?;
                self.cancel_waits_for(lasts).await?;
                self.with(fail_over).await
            }
            DatabaseFault::ExposeWaiting => {
                self.with(cut_standby_off).await?;
                self.with(|postgres| postgres.primary().restart()).await?;
                sleep(lasts).await;
                self.with(fail_over).await
            }
            DatabaseFault::Depose => self.depose(lasts, member, load).await,
        }
    }

    async fn check_sessions_for(&self, duration: Duration) -> Result<()> {
        let until = Instant::now() + duration;
        while Instant::now() < until {
            self.check_sessions().await?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Keeps cancelling the waits of commits for the standby, at least once.
    async fn cancel_waits_for(&self, duration: Duration) -> Result<()> {
        let until = Instant::now() + duration;
        loop {
            self.with(|postgres| postgres.sql(&format!("SELECT pg_cancel_backend(pid) {WAITING}")))
                .await?;
            sleep(POLL_INTERVAL).await;
            if Instant::now() >= until {
                return Ok(());
            }
        }
    }

    async fn depose(&self, lasts: Duration, member: usize, load: &Shared) -> Result<()> {
        let former = self.link(member).await?;
        // Without a standby, the new primary has to commit alone. It has one again before the next fault.
        self.with(|postgres| {
            postgres
                .promote()
                .and_then(|()| postgres.set_synchronous(false))
        })
        .await?;

        former.set(Mode::Down);
        load.put_until_acknowledged(member, "/deposed")
            .await
            .context("the new primary")?;
        sleep(lasts).await;

        self.with(Postgres::rebuild_standby).await?;
        self.heal(member);
        Ok(())
    }
}

fn kill(postgres: &mut Postgres) -> Result<()> {
    postgres.primary().kill();
    Ok(())
}

/// Disconnects the standby, and waits until a commit waits for it.
fn cut_standby_off(postgres: &mut Postgres) -> Result<()> {
    postgres.cut_replication()?;
    postgres
        .primary()
        .wait_until(&format!("SELECT count(*) > 0 {WAITING}"))
}

fn fail_over(postgres: &mut Postgres) -> Result<()> {
    postgres.primary().kill();
    postgres.promote()?;
    postgres.rebuild_standby()
}
