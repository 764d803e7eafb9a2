use std::collections::BTreeMap;
use std::ffi::OsString;

use stentor_client::history::{Difference, History, RestorePlan, Version};
use stentor_client::{KeyRange, Revision};

use super::restore_keys::{RestoreFlags, format_key_count};
use super::selection::KeySelection;
use crate::cmd::bytes;
use crate::failure::{CliFailure, Result};
use crate::print::{OutputFormat, origin, show};
use crate::progress::with_spinner;
use crate::session::Session;

/// Take back the change of one revision, and keep all later ones (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = "\
For each key that the revision changed, restores the state from just before that revision. The safeguards of restore-keys \
apply. If one of the keys has been changed again since, nothing is undone. Without KEY, you need permission to read \
all keys.

Examples:
  stentorctl history --since 10m     find the revision
  stentorctl undo 1234
  stentorctl undo 1234 /app/db       undo only this key of a transaction")]
pub(crate) struct UndoArgs {
    /// Revision of the change, as `history` and `diff` print it
    #[arg(id = "REVISION")]
    revision: Option<OsString>,
    #[command(flatten)]
    keys: KeySelection,
    #[command(flatten)]
    execution: RestoreFlags,
}

/// Number of keys up to which the plan always shows their values.
const MAX_KEYS_WITH_VALUES: usize = 10;

impl UndoArgs {
    pub(crate) async fn run(mut self, session: &Session) -> Result<()> {
        self.execution.check_flags(session)?;
        let session = &session.with_longest_history().await;
        let history = session.long_running().client()?.history();
        let revision = self.revision(&history, session).await?;

        let scan = history.diff(self.keys.range(), revision.previous(), revision);
        let original = with_spinner("reading the change", scan.read_all()).await?;
        let (Some(first), Some(last)) = (original.first(), original.last()) else {
            let message = format!(
                "revision {revision} has changed none of these keys: `history` lists those that have"
            );
            return Err(CliFailure::error(message));
        };

        // Plan to restore the smallest range that covers the changed keys, and then drop the other keys in it.
        let range = KeyRange::interval(first.key(), [&last.key()[..], b"\0"].concat());
        let planning = history.plan_restore(range.clone(), revision.previous());
        let mut plan = with_spinner("comparing", planning).await?;
        restrict_to_change(&mut plan, &original, revision, session)?;

        if session.printer.format != OutputFormat::Json
            && let Some(version) = first.after().or(first.deletion())
        {
            show(format!("Undoing {}.\n", origin(version)))?;
        }
        self.execution.values |= plan.changes().len() <= MAX_KEYS_WITH_VALUES;
        let recovery_advice = format!("finish it with:\n  {}", self.command(revision, session));
        let Some(undo_revision) = self
            .execution
            .run(&mut plan, &recovery_advice, session)
            .await?
        else {
            return Ok(());
        };
        show(format!(
            "Restored {} at revision {undo_revision}.\n",
            format_key_count(plan.changes().len())
        ))?;

        // Suggest another `undo` only if the whole plan was applied in one revision. A large plan takes several.
        let last_revision_changes = history
            .diff(range, undo_revision.previous(), undo_revision)
            .keys_only()
            .read_all()
            .await;
        if last_revision_changes.is_ok_and(|changes| changes.len() == plan.changes().len()) {
            show(format!(
                "To undo this:\n  {}\n",
                self.command(undo_revision, session)
            ))?;
        }
        Ok(())
    }

    /// Returns the command line that undoes a revision for the same keys.
    fn command(&self, revision: Revision, session: &Session) -> String {
        session.command_line(&format!("undo {revision}{}", self.keys.arguments()))
    }

    /// Returns the revision to undo. If the argument is something else, says how to find one.
    async fn revision(&self, history: &History, session: &Session) -> Result<Revision> {
        const USAGE: &str = "undo needs the revision of a change, which `history --since 10m` shows. To put keys back as \
                            they were at some time, use `restore-keys --prefix PREFIX --at 10m`";
        let argument = self
            .revision
            .as_deref()
            .filter(|text| !text.is_empty())
            .ok_or_else(|| CliFailure::args(USAGE))?;

        if let Some(number) = argument.to_str().and_then(|text| text.parse().ok()) {
            return Revision::new(number)
                .filter(|revision| *revision > Revision::FIRST)
                .ok_or_else(|| CliFailure::args(USAGE));
        }

        // The argument may be a key. If so, suggest the revision of its last change.
        let last_version = history
            .versions(bytes(argument))
            .keys_only()
            .next()
            .await
            .transpose()?;
        let last_version = last_version.ok_or_else(|| CliFailure::args(USAGE))?;
        let command = session.command_line(&format!("undo {}", last_version.kv.mod_revision()));
        Err(CliFailure::args(format!(
            "undo needs a revision. That key was last changed in {}:\n  {command}",
            origin(&last_version)
        )))
    }
}

/// Restricts a plan to the keys in `original`, the changes made by `revision`. Fails if one of those keys no longer has
/// the value that `revision` gave it.
fn restrict_to_change(
    plan: &mut RestorePlan,
    original: &[Difference],
    revision: Revision,
    session: &Session,
) -> Result<()> {
    let original_by_key: BTreeMap<_, _> = original
        .iter()
        .map(|original| (original.key(), original))
        .collect();
    plan.retain(|change| original_by_key.contains_key(change.key()));

    // Applying the plan fails if a key has changed since planning, so no write can slip in after this check.
    for change in plan.changes() {
        let current = value(change.before());
        let written = value(original_by_key[change.key()].after());
        if current != written {
            return Err(changed_again_failure(change, revision, session));
        }
    }
    Ok(())
}

fn value(version: Option<&Version>) -> Option<&[u8]> {
    version.map(|version| &version.kv.value()[..])
}

fn changed_again_failure(change: &Difference, revision: Revision, session: &Session) -> CliFailure {
    let later_change = match change.before() {
        Some(current) => format!("changed again in {}", origin(current)),
        None => "deleted".to_owned(),
    };

    let dashes = if change.key().starts_with(b"-") {
        "-- "
    } else {
        ""
    };
    let key = crate::escape::shell(change.key());
    let restore = session.command_line(&format!(
        "restore-keys --values --at {} {dashes}{key}",
        revision.previous()
    ));

    let message = format!(
        "nothing was changed, because {} was {later_change}. Undo the later changes first, or discard those of this key:\n  \
         {restore}",
        session.printer.key(change.key())
    );
    CliFailure::error(message)
}
