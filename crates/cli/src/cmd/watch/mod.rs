mod follow;
mod handler;
mod interactive;
mod state;
mod watcher;

use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use stentor_client::history::Moment;
use tokio::sync::mpsc;

use self::handler::Handler;
use self::watcher::Watcher;
use super::exec::Exec;
use super::{ADD_PREFIX, bytes, client_range, key_range, lacks_prefix, refuse_with};
use crate::failure::{Exit, Failure, Result};
use crate::flags::int;
use crate::moment;
use crate::print::{Format, hint};
use crate::session::Session;

/// Print the changes of a key or a range of keys
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
If KEY is missing, ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END are used. If the connection breaks, the watch
resumes without missing an event.

The command after -- runs for each event, and ends the watch if it fails. It gets STENTOR_WATCH_EVENT (put or
delete), STENTOR_WATCH_KEY (unless that has a NUL byte) and STENTOR_WATCH_MOD_REVISION. It also gets etcdctl's quoted
ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE, and ETCD_WATCH_REVISION. That revision may be ahead
of the event, so don't resume from it: use --follow --state.

With --follow, the watch survives compactions and restores, and the command gets the value on standard input. It also
runs for these marks, which -w json prints as \"Mark\":
  reset   All keys follow. Those that are missing at the next `synced` are gone.
  gap     Changes were compacted. The last change of each key follows, including deletes.
  synced  You are in step with the store.
ETCD_WATCH_REVISION is then the last revision that the command has handled completely, which is where --state
resumes. Kill the whole process group before a restart, or an old command may overwrite the work of a new one.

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
pub(crate) struct Args {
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
    /// Go on after a compaction; begin with the existing keys, unless --rev or --since is set
    #[arg(long)]
    follow: bool,
    /// With --follow, save the position in FILE; if that exists, continue from there instead of --rev or --since
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// With --follow, go on with a reset even if the cluster isn't known to be restored from the previous one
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

/// Returns the key that environment variables name, if any, and then its range end.
fn keys_from_environment() -> Vec<OsString> {
    let get = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"]
        .into_iter()
        .map_while(get)
        .collect()
}

impl Args {
    /// Creates the watch for these arguments. Uses the environment's keys if the arguments contain none.
    pub(crate) fn watcher(self, env: &[OsString]) -> Result<Watcher> {
        if self.since.is_some() {
            refuse_with(
                "--since",
                &[
                    ("--rev", self.rev != 0),
                    ("--progress-notify", self.progress_notify),
                ],
            )?;
        }
        if self.follow {
            refuse_with("--follow", &[("--progress-notify", self.progress_notify)])?;
        } else if self.state.is_some() || self.accept_replaced_cluster {
            return Err(Failure::args(
                "`--state` and `--accept-replaced-cluster` need `--follow`",
            ));
        }
        let keys = match (&self.key_and_end[..], env) {
            (keys, []) | ([], keys) => keys,
            _ => {
                return Err(Failure::args(
                    "bad number of arguments (found conflicting environment key)",
                ));
            }
        };
        let prefix = self.prefix || (keys.is_empty() && !self.from_key);
        let (key, end) = match keys {
            [] if self.prefix || self.from_key || self.since.is_some() => (Bytes::new(), None),
            [key] => (bytes(key), None),
            [_, _] if self.prefix => {
                return Err(Failure::args(
                    "`range_end` and `--prefix` are mutually exclusive",
                ));
            }
            [key, end] => (bytes(key), Some(bytes(end))),
            _ => return Err(Failure::args("bad number of arguments")),
        };
        let (key, range_end) = key_range(key, end, prefix, self.from_key)?.to_wire();
        if lacks_prefix(&key, &range_end) {
            hint(ADD_PREFIX);
        }
        // Servers watch from the lowest key if none is given, but refuse the read that precedes a watch.
        let key = if key.is_empty() {
            Bytes::from_static(b"\0")
        } else {
            key
        };
        Ok(Watcher {
            range: client_range(key, range_end),
            revision: self.rev,
            prev_kv: self.prev_kv,
            progress_notify: self.progress_notify,
            since: self.since,
            follow: self.follow,
            state: self.state,
            handler: Exec::new(&self.exec).map(Handler),
        })
    }

    /// Refuses the flags that don't work for watches that share a client and a thread.
    fn check_interactive(&self) -> Result<()> {
        refuse_with(
            "--interactive",
            &[
                ("--state", self.state.is_some()),
                ("--accept-replaced-cluster", self.accept_replaced_cluster),
            ],
        )
    }

    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse(Format::Table)?;
        let env = keys_from_environment();
        if self.interactive {
            refuse_with(
                "--interactive",
                &[("--since", self.since.is_some()), ("--follow", self.follow)],
            )?;
            self.check_interactive()?;
            return interactive::run(session, &env).await;
        }

        let accepts_replaced_cluster = self.accept_replaced_cluster;
        let watcher = self.watcher(&env)?;
        let mut builder = session.builder_reporting_outages()?;
        if accepts_replaced_cluster {
            builder = builder.accept_replaced_cluster();
        }
        let client = builder.build().map_err(Failure::args)?;

        let (_progress, asked) = mpsc::channel(1);
        watcher.run(&client, session, asked).await?;
        Err(Failure::new(
            Exit::Interrupted,
            "watch is canceled by the server",
        ))
    }
}
