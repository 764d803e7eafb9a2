use std::ffi::{OsStr, OsString};
use std::time::Duration;

use stentor_client::{ErrorKind, LockGuard};

use super::lease_holder::{LeaseHolder, read_own_key};
use super::supervisor;
use crate::cmd::bytes;
use crate::cmd::exec::Exec;
use crate::failure::{CliFailure, Result};
use crate::flags::seconds;
use crate::go;
use crate::print::{OutputFormat, Show, show};
use crate::session::Session;

/// Acquire a lock, and hold it until interrupted or while a command runs
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Clients get the lock in the order of their arrival. etcdctl and other programs can use the same lock.

The command gets the environment variables ETCD_LOCK_KEY and ETCD_LOCK_REV, and its exit code is returned. Later \
holders have a higher ETCD_LOCK_REV.

If the lock is lost, the command and the processes that it has started get SIGTERM, and after --kill-after SIGKILL. \
The exit code is then 1. They are also ended if stentorctl is killed. The lock counts as lost once it hasn't been \
renewed for --ttl, so choose a time that outlasts the outages that the command should survive.

Examples:
  stentorctl lock nightly
  stentorctl lock nightly -- sh -c 'backup --token \"$ETCD_LOCK_REV\"'")]
pub(crate) struct LockArgs {
    /// Name of the lock, and the command to run while holding it
    #[arg(value_name = "NAME [COMMAND ARG...]")]
    name_and_command: Vec<OsString>,
    /// Time after which other clients get the lock if this one dies, in seconds or with a unit
    #[arg(long, value_parser = seconds::<i64>, default_value = "10")]
    ttl: i64,
    /// Time that the command gets to exit after the lock is lost. The next holder may already be at work meanwhile
    #[arg(long, value_name = "DURATION", value_parser = go::parse_duration, default_value = "2s")]
    kill_after: Duration,
}

/// TTL that etcdctl uses if the given one is missing or invalid.
const FALLBACK_TTL: Duration = Duration::from_secs(60);

impl LockArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let Some((name, command)) = self.name_and_command.split_first() else {
            return Err(CliFailure::args(
                "lock takes a lock name argument and an optional command to execute",
            ));
        };
        session.printer.refuse_format(OutputFormat::Table)?;
        let ttl = match self.ttl {
            seconds @ 1.. => Duration::from_secs(seconds.unsigned_abs()),
            _ => FALLBACK_TTL,
        };

        let mut holder = LeaseHolder::begin(session, ttl).await?;
        let result = acquire_and_hold(
            &mut holder,
            name,
            Exec::new(command),
            self.kill_after,
            session,
        )
        .await;
        let release_result = holder.end().await;
        result.and(release_result)
    }
}

/// Acquires the lock, and holds it while `exec` runs. Without a command, holds it until a signal arrives.
async fn acquire_and_hold(
    holder: &mut LeaseHolder,
    name: &OsStr,
    exec: Option<Exec>,
    kill_after: Duration,
    session: &Session,
) -> Result<()> {
    let lock = holder.client.lock(bytes(name)).lease(&holder.lease);
    let guard = holder.wait_for(lock).await?;

    let response = read_own_key(guard.key(), session).await?;
    if response.kvs.is_empty() {
        return Err(CliFailure::error("lock lost on init"));
    }

    if let Some(exec) = exec {
        // Pass the store's current revision as `ETCD_LOCK_REV`. This key's create revision may be lower than revisions
        // that the previous holder saw.
        let revision = response.header.map_or(0, |header| header.revision);
        return run_command(&exec, guard, revision, kill_after).await;
    }

    show(session.printer.get(&response, Show::Pairs))?;
    holder.hold(guard.lost()).await.map_err(CliFailure::error)
}

/// Runs the command, and fails unless the lock was held all the time.
async fn run_command(
    exec: &Exec,
    guard: LockGuard,
    revision: i64,
    kill_after: Duration,
) -> Result<()> {
    let key = crate::os::string(guard.key().to_vec())?;
    let variables = vec![
        ("ETCD_LOCK_KEY", key),
        ("ETCD_LOCK_REV", revision.to_string().into()),
    ];

    let result = supervisor::run_until(exec, variables, kill_after, guard.lost())
        .await
        .map_err(|why| {
            CliFailure::error(format!(
                "the lock was lost, so the command was stopped: {why}"
            ))
        })?;

    // The command may have finished before the news of a loss arrived.
    match guard.unlock().await {
        Err(error) if error.kind() == ErrorKind::LeaseLost => Err(CliFailure::error(
            "the lock was lost before the command finished",
        )),
        // After other errors, the end of the lease releases the lock, or reports why it can't.
        Ok(()) | Err(_) => result,
    }
}
