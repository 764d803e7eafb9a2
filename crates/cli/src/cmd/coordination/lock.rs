use std::ffi::{OsStr, OsString};
use std::pin::pin;
use std::time::Duration;

use stentor_client::LockGuard;

use super::lease_holder::{LeaseHolder, read_own_key};
use crate::cmd::bytes;
use crate::cmd::exec::{Exec, ended};
use crate::failure::{Exit, Failure, Result};
use crate::flags::seconds;
use crate::print::{Format, Show, show};
use crate::session::Session;

/// Acquire a lock, and hold it until interrupted or while a command runs
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Clients get the lock in the order of their arrival. etcdctl and other programs can use the same lock.

The command gets the environment variables ETCD_LOCK_KEY and ETCD_LOCK_REV, and its exit code is returned. If the
lock is lost, the command continues, and a message is printed to standard error. Later holders have a higher
ETCD_LOCK_REV.

Examples:
  stentorctl lock nightly
  stentorctl lock nightly -- sh -c 'backup --token \"$ETCD_LOCK_REV\"'")]
pub(crate) struct Args {
    /// Name of the lock, and the command to run while holding it
    #[arg(value_name = "NAME [COMMAND ARG...]")]
    name_and_command: Vec<OsString>,
    /// Time after which other clients get the lock if this one dies, in seconds or with a unit
    #[arg(long, value_parser = seconds::<i64>, default_value = "10")]
    ttl: i64,
}

/// TTL that etcdctl uses if the given one is missing or invalid.
const LONG_TTL: Duration = Duration::from_secs(60);

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let Some((name, command)) = self.name_and_command.split_first() else {
            return Err(Failure::args(
                "lock takes a lock name argument and an optional command to execute",
            ));
        };
        session.printer.refuse(Format::Table)?;
        let ttl = u64::try_from(self.ttl)
            .ok()
            .filter(|ttl| *ttl > 0)
            .map_or(LONG_TTL, Duration::from_secs);
        let mut holder = LeaseHolder::begin(session, ttl).await?;
        let done = under_lock(&mut holder, name, Exec::new(command), session).await;
        let ended = holder.end().await;
        done.and(ended)
    }
}

async fn under_lock(
    holder: &mut LeaseHolder,
    name: &OsStr,
    exec: Option<Exec>,
    session: &Session,
) -> Result<()> {
    let lock = holder.client.lock(bytes(name)).lease(&holder.lease);
    let guard = holder.wait_for(lock).await?;
    let pair = read_own_key(guard.key(), session).await?;
    if pair.kvs.is_empty() {
        return Err(Failure::error("lock lost on init"));
    }
    if let Some(exec) = exec {
        // Use the current revision. The previous holder may have seen revisions after the creation of this key.
        return run(&exec, &guard, pair.header.map_or(0, |h| h.revision)).await;
    }
    show(session.printer.get(&pair, Show::Pairs))?;
    holder.hold(guard.lost()).await.map_err(Failure::error)
}

/// Runs the command until it ends, even if the lock is lost in the meantime.
async fn run(exec: &Exec, guard: &LockGuard, revision: i64) -> Result<()> {
    let key = crate::os::string(guard.key().to_vec())?;
    let mut running = pin!(exec.status(vec![
        ("ETCD_LOCK_KEY", key),
        ("ETCD_LOCK_REV", revision.to_string().into())
    ]));
    let status = tokio::select! {
        status = &mut running => status,
        why = guard.lost() => {
            eprintln!("the lock was lost: {why}; the command continues");
            running.await
        }
    };
    match status {
        Ok(status) if status.success() => Ok(()),
        // Exit code that Go reports for a process ended by a signal.
        Ok(status) => {
            let code = status
                .code()
                .and_then(|code| u8::try_from(code).ok())
                .unwrap_or(u8::MAX);
            Err(Failure::new(Exit::Command(code), ended(status)))
        }
        Err(cause) => Err(Failure::error(cause)),
    }
}
