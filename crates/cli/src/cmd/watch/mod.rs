mod follow;
mod guard;
mod handler;
mod holders;
mod interactive;
mod job;
mod state;

use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use stentor_client::KeyRange;
use stentor_client::history::Moment;
use tokio::sync::mpsc;

pub(crate) use self::guard::{GUARD_ARGUMENT, run_guard};
use self::handler::Handler;
use self::job::WatchJob;
use super::exec::Exec;
use super::{
    PREFIX_FLAG_HINT, bytes, client_range, key_range, may_need_prefix_flag, refuse_conflicts,
};
use crate::failure::{CliFailure, Exit, Result};
use crate::flags::int;
use crate::moment;
use crate::print::{OutputFormat, hint};
use crate::session::Session;

/// Print the changes of a key or a range of keys
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
If KEY is missing, ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END are used. If the connection breaks, the watch \
resumes without missing an event.

The command after -- runs for each event. If the command fails, the watch ends. The command gets these environment \
variables:
  STENTOR_WATCH_EVENT         put or delete; with --follow also reset, gap or synced, which have no key
  STENTOR_WATCH_KEY           the key, unless it contains a NUL byte
  STENTOR_WATCH_MOD_REVISION  the revision of the change
As with etcdctl, it also gets ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE. \
The values of the last three are enclosed in quotes. ETCD_WATCH_REVISION may be later than the event, so resuming \
from it can skip events. To resume, use --follow with --state.

With --follow, the watch continues after compactions and restores. If it lacks a permission, it waits until the \
permission is granted. The command gets the value on standard input. It also gets STENTOR_WATCH_FILE_NAME, which is \
the key without the prefix, made safe as a file name: a leading dot, and each byte other than A-Z a-z 0-9 _ - and \
dot, is written as %XX. The name is empty if it would exceed 255 bytes.

With --follow, the command also runs for three marks, which -w json prints as \"Mark\":
  reset   All existing keys come next. A key that hasn't come by the next `synced` is gone.
  gap     Changes were compacted. The last change of each key comes next, including deletes.
  synced  The watch has caught up with the store.
With --follow, ETCD_WATCH_REVISION is the last revision that the command has handled completely, and --state resumes \
there. With each `synced`, -w json prints the position of the watch. A position contains the key and a hash of the \
last change, so protect it like the keys and values themselves.

With --state, only the owner can read FILE and the files beside it: FILE.new, FILE.lock and FILE.input. FILE.input \
holds the value while the command runs. Only one watch can use FILE at a time, so a second watch waits. If a watch \
was killed, the next watch waits until the old command has exited. If the old command was killed too, the next watch \
waits for any process that has inherited the command's standard input. So if your command starts a daemon, start it \
with & or with </dev/null, and no watch will wait for it.

Examples:
  stentorctl watch hello
  stentorctl watch hello --rev=1 -w json
  stentorctl watch --prefix /services/ --prev-kv
  stentorctl watch --prefix /task/17/ --follow --state position -- ./handler
  stentorctl watch --prefix /app/ --since 10m
  stentorctl watch hello -- sh -c 'echo \"$ETCD_WATCH_KEY is $ETCD_WATCH_VALUE\"'
  stentorctl watch -i
  watch hello --rev=1
  progress")]
pub(crate) struct WatchArgs {
    /// Key, or start and end of the range [KEY, RANGE_END)
    #[arg(value_name = "KEY [RANGE_END]")]
    key_and_end: Vec<OsString>,
    /// Watch all keys with the prefix KEY; without KEY, all keys
    #[arg(long)]
    prefix: bool,
    /// Watch all keys greater than or equal to KEY; without KEY, all keys
    #[arg(long)]
    from_key: bool,
    /// First revision to watch; 0 for the next one
    #[arg(long, value_parser = int, default_value = "0")]
    rev: i64,
    /// Begin with the changes after a moment: 10m (ago), 10:00, 2026-12-24T10:00 or a revision (Stentor only)
    #[arg(long, value_name = "MOMENT", value_parser = moment::parse)]
    since: Option<Moment>,
    /// Keep watching after a compaction. Prints the existing keys first, unless --rev or --since is set
    #[arg(long)]
    follow: bool,
    /// With --follow, save the position in FILE; if that exists, continue from there instead of --rev or --since
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// With --follow, list all keys again if the endpoints now lead to an unrelated cluster, instead of refusing that
    /// cluster. A cluster that was restored from a backup of the previous one is accepted without this flag
    #[arg(long)]
    accept_replaced_cluster: bool,
    /// Print the previous pair of each event
    #[arg(long)]
    prev_kv: bool,
    /// Request regular progress notifications from the server
    #[arg(long)]
    progress_notify: bool,
    /// Read `watch ...` and `progress` lines from standard input
    #[arg(short, long)]
    interactive: bool,
    /// Command to run for each event
    #[arg(last = true, value_name = "COMMAND")]
    exec: Vec<OsString>,
}

/// Returns the key and the range end from the environment, as far as they are set. A range end without a key is
/// ignored.
fn keys_from_environment() -> Vec<OsString> {
    ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"]
        .into_iter()
        .map_while(|name| std::env::var_os(name).filter(|value| !value.is_empty()))
        .collect()
}

impl WatchArgs {
    /// Creates the watch for these arguments. Uses the environment's keys if the arguments contain none.
    pub(crate) fn job(self, env_keys: &[OsString]) -> Result<WatchJob> {
        self.check_flags()?;

        let prefix = match self.key_and_end.first().or(env_keys.first()) {
            Some(key) if self.prefix => bytes(key),
            _ => Bytes::new(),
        };
        Ok(WatchJob {
            range: self.range(env_keys)?,
            revision: self.rev,
            prev_kv: self.prev_kv,
            progress_notify: self.progress_notify,
            since: self.since,
            follow: self.follow,
            state: self.state,
            handler: Exec::new(&self.exec).map(|command| Handler { command, prefix }),
        })
    }

    /// Refuses flags that don't fit together.
    fn check_flags(&self) -> Result<()> {
        if self.since.is_some() {
            refuse_conflicts(
                "--since",
                &[
                    ("--rev", self.rev != 0),
                    ("--progress-notify", self.progress_notify),
                ],
            )?;
        }

        if self.follow {
            refuse_conflicts("--follow", &[("--progress-notify", self.progress_notify)])?;
        } else if self.state.is_some() || self.accept_replaced_cluster {
            return Err(CliFailure::args(
                "`--state` and `--accept-replaced-cluster` need `--follow`",
            ));
        }
        Ok(())
    }

    /// Returns the range that either the arguments or the environment name.
    fn range(&self, env_keys: &[OsString]) -> Result<KeyRange> {
        let keys = match (&self.key_and_end[..], env_keys) {
            (keys, []) | ([], keys) => keys,
            _ => {
                return Err(CliFailure::args(
                    "bad number of arguments (found conflicting environment key)",
                ));
            }
        };

        // Without a key, watch the empty prefix, which covers all keys.
        let prefix = self.prefix || (keys.is_empty() && !self.from_key);
        let (key, end) = match keys {
            [] if self.prefix || self.from_key || self.since.is_some() => (Bytes::new(), None),
            [key] => (bytes(key), None),
            [_, _] if self.prefix => {
                return Err(CliFailure::args(
                    "`range_end` and `--prefix` are mutually exclusive",
                ));
            }
            [key, end] => (bytes(key), Some(bytes(end))),
            _ => return Err(CliFailure::args("bad number of arguments")),
        };

        let (key, range_end) = key_range(key, end, prefix, self.from_key)?.to_wire();
        if may_need_prefix_flag(&key, &range_end) {
            hint(PREFIX_FLAG_HINT);
        }

        // Servers accept an empty key in a watch, but not in the read that the library makes first. So use the lowest
        // valid key.
        let key = if key.is_empty() {
            Bytes::from_static(b"\0")
        } else {
            key
        };
        Ok(client_range(key, range_end))
    }

    /// Rejects the flags that don't work with `--interactive`, where all watches share one client and one thread.
    fn check_interactive(&self) -> Result<()> {
        refuse_conflicts(
            "--interactive",
            &[
                ("--state", self.state.is_some()),
                ("--accept-replaced-cluster", self.accept_replaced_cluster),
            ],
        )
    }

    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Table)?;
        let env_keys = keys_from_environment();
        if self.interactive {
            refuse_conflicts(
                "--interactive",
                &[("--since", self.since.is_some()), ("--follow", self.follow)],
            )?;
            self.check_interactive()?;
            return interactive::run(session, &env_keys).await;
        }

        let accepts_replaced_cluster = self.accept_replaced_cluster;
        let job = self.job(&env_keys)?;
        let mut builder = session.builder_reporting_outages()?;
        if accepts_replaced_cluster {
            builder = builder.accept_replaced_cluster();
        }
        let client = builder.build().map_err(CliFailure::args)?;

        // Only interactive watches request progress, so nothing is sent on this channel.
        let (_progress_sender, progress_requests) = mpsc::channel(1);
        job.run(&client, session, progress_requests).await?;
        Err(CliFailure::new(
            Exit::Interrupted,
            "watch is canceled by the server",
        ))
    }
}
