use std::collections::BTreeMap;
use std::ffi::OsString;

use stentor_client::admin::Access;
use stentor_client::history::{Difference, History, RestorePlan, Version};
use stentor_client::{ErrorKind, KeyRange, Revision};
use stentor_proto::introspectionpb::ReadAccessRequest;

use super::restore_keys::RestoreFlags;
use super::selection::KeySelection;
use crate::cmd::bytes;
use crate::failure::{CliFailure, Result};
use crate::print::{OutputFormat, format_key_count, origin, show};
use crate::progress::with_spinner;
use crate::session::Session;

/// Take back the change of one revision, and keep all later ones (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = "\
For each key that the revision changed, restores the state from just before that revision. The safeguards of restore-keys \
apply. If one of the keys has been changed again since, nothing is undone. Without KEY, it considers all keys that \
you may read.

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

        let reading = self.read_change(&history, revision, session);
        let (original, ranges) = with_spinner("reading the change", reading).await?;
        let Some(first) = original.first() else {
            let message = format!(
                "revision {revision} has changed none of these keys: `history` lists those that have"
            );
            return Err(CliFailure::error(message));
        };

        // The ranges may have further keys, which are dropped from the plan.
        let planning = history.plan_restore_all(ranges.clone(), revision.previous());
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
        let last_revision = changes_of(&history, ranges, undo_revision).await;
        if last_revision.is_ok_and(|(changes, _)| changes.len() == plan.changes().len()) {
            show(format!(
                "To undo this:\n  {}\n",
                self.command(undo_revision, session)
            ))?;
        }
        Ok(())
    }

    /// Returns the [changes](changes_of) of a revision to the selected keys. If the user has selected all, but may not
    /// read all, returns the changes to those that the user may read.
    async fn read_change(
        &self,
        history: &History,
        revision: Revision,
        session: &Session,
    ) -> Result<(Vec<Difference>, Vec<KeyRange>)> {
        match changes_of(history, vec![self.keys.range()], revision).await {
            Err(error)
                if error.kind() == ErrorKind::PermissionDenied && self.keys.key().is_empty() =>
            {
                eprintln!(
                    "You may not read all keys. If revision {revision} has also changed others, those stay as they are."
                );
                Ok(changes_of(history, readable_ranges(session).await?, revision).await?)
            }
            changes => Ok(changes?),
        }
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

/// Returns the changes that a revision has made within some ranges, in key order, and the smallest parts of those ranges
/// that cover them.
async fn changes_of(
    history: &History,
    ranges: Vec<KeyRange>,
    revision: Revision,
) -> stentor_client::Result<(Vec<Difference>, Vec<KeyRange>)> {
    let mut changes = Vec::new();
    let mut covering = Vec::new();
    for range in ranges {
        let in_range = history
            .diff(range, revision.previous(), revision)
            .read_all()
            .await?;
        if let (Some(first), Some(last)) = (in_range.first(), in_range.last()) {
            covering.push(KeyRange::interval(
                first.key(),
                [&last.key()[..], b"\0"].concat(),
            ));
        }
        changes.extend(in_range);
    }

    // The ranges may overlap.
    changes.sort_by(|one, other| one.key().cmp(other.key()));
    changes.dedup_by(|one, other| one.key() == other.key());
    Ok((changes, covering))
}

/// Returns the ranges that the roles of the user may read.
async fn readable_ranges(session: &Session) -> Result<Vec<KeyRange>> {
    // Only the server knows the user of a certificate or a token.
    let caller = session.call(ReadAccessRequest::default()).await?.caller;
    let client = session.client()?;

    let mut ranges = Vec::new();
    for role in client.user_get(caller.unwrap_or_default().name).await? {
        let permissions = client.role_get(role).await?.into_iter();
        let readable = permissions.filter(|permission| permission.access != Access::Write);
        ranges.extend(readable.map(|permission| permission.range));
    }
    Ok(ranges)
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

    let key = crate::escape::last_argument(change.key());
    let restore = session.command_line(&format!(
        "restore-keys --values --at {} {key}",
        revision.previous()
    ));

    let message = format!(
        "nothing was changed, because {} was {later_change}. Undo the later changes first, or discard those of this key:\n  \
         {restore}",
        session.printer.key(change.key())
    );
    CliFailure::error(message)
}
