//! Runs the user's command for each event and each [`FollowMark`] of a watch.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::process::{ExitStatus, Stdio};

use bytes::Bytes;
use stentor_client::Revision;
use stentor_proto::etcdserverpb::WatchResponse;
use stentor_proto::mvccpb::{Event, KeyValue};

use super::guard;
use super::state::StateFile;
use crate::cmd::exec::{Exec, describe_exit};
use crate::failure::{CliFailure, Exit, Result};
use crate::print::{FollowMark, event_type};
use crate::{escape, go, os};

const KEY_VARIABLE: &str = "STENTOR_WATCH_KEY";
const QUOTED_KEY_VARIABLE: &str = "ETCD_WATCH_KEY";
const VALUE_VARIABLE: &str = "ETCD_WATCH_VALUE";

/// The command that a watch runs. Each method fails if the command fails.
#[derive(Clone, Debug)]
pub(crate) struct Handler {
    pub(super) command: Exec,
    /// The watched prefix; empty if the watch has none.
    pub(super) prefix: Bytes,
}

impl Handler {
    /// Runs the command for each event as etcdctl does: with the header's revision, and without input.
    pub(super) async fn run_for_response(&self, response: &WatchResponse) -> Result<()> {
        let revision = response.header.map_or(0, |header| header.revision);
        for event in &response.events {
            let pair = event.kv.clone().unwrap_or_default();
            let variables = environment_variables(&event_type(event), &pair, revision);

            let status = self.command.run(variables, Stdio::null()).await;
            if is_too_large(&status) {
                // Don't retry without the value: a script written for etcdctl would take it to be empty.
                eprintln!(
                    "The value is too large for {VALUE_VARIABLE}. With --follow, the command can read it from standard \
                     input; see --help."
                );
            }
            require_success(&self.command, status)?;
        }
        Ok(())
    }

    /// Runs the command for an event of `--follow`. All changes up to `handled_revision` have been handled.
    pub(super) async fn run_for_event(
        &self,
        event: &Event,
        handled_revision: Revision,
        state: Option<&StateFile>,
    ) -> Result<()> {
        let pair = event.kv.clone().unwrap_or_default();
        self.run_for_update(&event_type(event), &pair, handled_revision, state)
            .await
    }

    pub(super) async fn run_for_mark(
        &self,
        mark: &FollowMark,
        handled_revision: Revision,
        state: Option<&StateFile>,
    ) -> Result<()> {
        self.run_for_update(mark.name(), &KeyValue::default(), handled_revision, state)
            .await
    }

    async fn run_for_update(
        &self,
        kind: &str,
        pair: &KeyValue,
        handled_revision: Revision,
        state: Option<&StateFile>,
    ) -> Result<()> {
        let mut variables = environment_variables(kind, pair, handled_revision.get());
        let name = pair.key.strip_prefix(&*self.prefix).unwrap_or_default();
        variables.push(("STENTOR_WATCH_FILE_NAME", escape::file_name(name).into()));

        match state {
            Some(state) if cfg!(unix) => {
                let guard = self.command.through_stentorctl(&[guard::GUARD_ARGUMENT])?;
                let input = state.create_input(&pair.value)?;
                let status = run_with_input(&guard, variables, &input, &pair.key).await;
                guard::require_guard_success(&self.command, status)?;
                // After a failure the input stays, since children of a killed command may still hold its lock.
                state.remove_input()
            }
            _ => {
                let input = unnamed_input(&pair.value)?;
                let status = run_with_input(&self.command, variables, &input, &pair.key).await;
                require_success(&self.command, status)
            }
        }
    }
}

/// Runs a command for the update of `key`, with as many of the variables as the system accepts.
///
/// The input is a file because, with a pipe, the command would read a truncated value without noticing if this process
/// died.
async fn run_with_input(
    command: &Exec,
    mut variables: Vec<(&'static str, OsString)>,
    input: &File,
    key: &[u8],
) -> io::Result<ExitStatus> {
    // The size limit depends on the system and on the rest of the environment. So just try, and drop one variable
    // after another while the environment is too large.
    for omitted in [VALUE_VARIABLE, QUOTED_KEY_VARIABLE, KEY_VARIABLE] {
        let status = command
            .run(variables.clone(), input.try_clone()?.into())
            .await;
        if !is_too_large(&status) {
            return status;
        }

        eprintln!(
            "Warning: the event of {:.100} is too large for {omitted}, so that isn't set. The value is on standard input.",
            go::quote(key)
        );
        variables.retain(|(name, _)| *name != omitted);
    }
    command.run(variables, input.try_clone()?.into()).await
}

/// Fails if a command has failed, and prints why in etcdctl's wording.
pub(super) fn require_success(command: &Exec, status: io::Result<ExitStatus>) -> Result<()> {
    let cause = match status {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => describe_exit(status),
        Err(error) => command.describe_start_failure(&error),
    };
    eprintln!("command [{}] error ({cause})", command.quoted());
    Err(CliFailure::silent(Exit::Error))
}

fn environment_variables(
    kind: &str,
    pair: &KeyValue,
    revision: i64,
) -> Vec<(&'static str, OsString)> {
    let mut variables = vec![
        ("ETCD_WATCH_REVISION", revision.to_string().into()),
        (
            "ETCD_WATCH_EVENT_TYPE",
            go::quote(kind.to_uppercase()).into(),
        ),
        (QUOTED_KEY_VARIABLE, go::quote(&pair.key).into()),
        (VALUE_VARIABLE, go::quote(&pair.value).into()),
        ("STENTOR_WATCH_EVENT", kind.to_lowercase().into()),
        (
            "STENTOR_WATCH_MOD_REVISION",
            pair.mod_revision.to_string().into(),
        ),
    ];

    // Omit a key that an environment variable can't hold. Failing instead would block the watch at this event forever.
    if !pair.key.contains(&0)
        && let Ok(key) = os::string(pair.key.to_vec())
    {
        variables.push((KEY_VARIABLE, key));
    }
    variables
}

/// Returns a standard input that contains `value`, and leaves no trace.
fn unnamed_input(value: &[u8]) -> io::Result<File> {
    let mut file = os::unnamed_file()?;
    file.write_all(value)?;
    file.rewind()?;
    Ok(file)
}

fn is_too_large(status: &io::Result<ExitStatus>) -> bool {
    matches!(status, Err(error) if error.kind() == io::ErrorKind::ArgumentListTooLong)
}
