mod follow;
mod interactive;
mod watcher;

use std::ffi::OsString;

use bytes::Bytes;
use stentor_client::history::Moment;
use tokio::sync::mpsc;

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
The command after -- runs for each event, with the environment variables ETCD_WATCH_REVISION,
ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE. If KEY is missing, ETCDCTL_WATCH_KEY and
ETCDCTL_WATCH_RANGE_END are used. If the connection breaks, the watch resumes without missing an event.

With --follow, it also survives compactions and restores. If the server no longer has the missed changes, it warns
of the gap and prints their net difference. That includes the deletion of each key that it has printed before.

Examples:
  stentorctl watch hello
  stentorctl watch hello --rev=1 -w json
  stentorctl watch --prefix /services/ --prev-kv
  stentorctl watch --prefix /task/17/ --follow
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
            exec: Exec::new(&self.exec),
        })
    }

    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse(Format::Table)?;
        let env = keys_from_environment();
        if self.interactive {
            refuse_with(
                "--interactive",
                &[("--since", self.since.is_some()), ("--follow", self.follow)],
            )?;
            return interactive::run(session, &env).await;
        }
        let (_progress, asked) = mpsc::channel(1);
        self.watcher(&env)?
            .run(&session.client_reporting_outages()?, session, asked)
            .await?;
        Err(Failure::new(
            Exit::Interrupted,
            "watch is canceled by the server",
        ))
    }
}
