//! Describes events and marks to the command of a watch.

use std::ffi::OsString;
use std::io::{self, Seek as _, Write as _};
use std::process::{ExitStatus, Stdio};

use stentor_client::Revision;
use stentor_proto::etcdserverpb::WatchResponse;
use stentor_proto::mvccpb::{Event, KeyValue};

use crate::cmd::exec::{Exec, ended};
use crate::failure::{Exit, Failure, Result};
use crate::print::{Mark, event_type};
use crate::{go, os};

const KEY: &str = "STENTOR_WATCH_KEY";
const QUOTED_KEY: &str = "ETCD_WATCH_KEY";
const VALUE: &str = "ETCD_WATCH_VALUE";

/// The command of a watch. Its methods fail unless it succeeds.
#[derive(Clone, Debug)]
pub(crate) struct Handler(pub(super) Exec);

impl Handler {
    /// Runs the command for each event as etcdctl does: with the header's revision, and without input.
    pub(super) async fn run_for_response(&self, response: &WatchResponse) -> Result<()> {
        let revision = response.header.map_or(0, |header| header.revision);
        for event in &response.events {
            let pair = event.kv.clone().unwrap_or_default();
            let variables = variables(&event_type(event), &pair, revision);

            let status = self.0.run(variables, Stdio::null()).await;
            if is_too_large(&status) {
                // Leaving the value out would make it look empty to a script that was written for etcdctl.
                eprintln!(
                    "The value is too large for {VALUE}. With --follow, the command can read it from standard \
                     input; see --help."
                );
            }
            self.check(status)?;
        }
        Ok(())
    }

    /// Runs the command for an event of `--follow`. All changes up to `handled` are done.
    pub(super) async fn run_for_event(&self, event: &Event, handled: Revision) -> Result<()> {
        let pair = event.kv.clone().unwrap_or_default();
        let mut variables = variables(&event_type(event), &pair, handled.get());

        // The limit depends on the system, and on the rest of the environment.
        let mut status = self.0.run(variables.clone(), input(&pair.value)?).await;
        for omitted in [VALUE, QUOTED_KEY, KEY] {
            if !is_too_large(&status) {
                break;
            }
            eprintln!(
                "Warning: the event of {:.100} is too large for {omitted}, so that isn't set. The value is on standard input.",
                go::quote(&pair.key)
            );
            variables.retain(|(name, _)| *name != omitted);
            status = self.0.run(variables.clone(), input(&pair.value)?).await;
        }
        self.check(status)
    }

    pub(super) async fn run_for_mark(&self, mark: &Mark, handled: Revision) -> Result<()> {
        let variables = variables(mark.name(), &KeyValue::default(), handled.get());
        self.check(self.0.run(variables, Stdio::null()).await)
    }

    fn check(&self, status: io::Result<ExitStatus>) -> Result<()> {
        let cause = match status {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => ended(status),
            Err(error) => self.0.not_started(&error),
        };
        eprintln!("command [{}] error ({cause})", self.0.quoted());
        Err(Failure::silent(Exit::Error))
    }
}

fn variables(kind: &str, pair: &KeyValue, revision: i64) -> Vec<(&'static str, OsString)> {
    let mut variables = vec![
        ("ETCD_WATCH_REVISION", revision.to_string().into()),
        (
            "ETCD_WATCH_EVENT_TYPE",
            go::quote(kind.to_uppercase()).into(),
        ),
        (QUOTED_KEY, go::quote(&pair.key).into()),
        (VALUE, go::quote(&pair.value).into()),
        ("STENTOR_WATCH_EVENT", kind.to_lowercase().into()),
        (
            "STENTOR_WATCH_MOD_REVISION",
            pair.mod_revision.to_string().into(),
        ),
    ];

    // Failing for a key that no variable can hold would stop the watch at this event for ever.
    if !pair.key.contains(&0)
        && let Ok(key) = os::string(pair.key.to_vec())
    {
        variables.push((KEY, key));
    }
    variables
}

/// Returns a file with the value. From a pipe, the command would take a part for the whole if this process died.
fn input(value: &[u8]) -> io::Result<Stdio> {
    let mut file = os::unnamed_file()?;
    file.write_all(value)?;
    file.rewind()?;
    Ok(file.into())
}

fn is_too_large(status: &io::Result<ExitStatus>) -> bool {
    matches!(status, Err(error) if error.kind() == io::ErrorKind::ArgumentListTooLong)
}
