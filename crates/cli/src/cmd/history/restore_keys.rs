use std::ffi::OsString;

use stentor_client::Revision;
use stentor_client::history::{Moment, RestorePlan};

use super::selection::key_or_prefix;
use crate::cmd::{PREFIX_FLAG_HINT, bytes};
use crate::failure::{CliFailure, Exit, Result};
use crate::input::confirm;
use crate::interrupts::Interrupts;
use crate::print::{OutputFormat, format_key_count, restore_json, show, show_styled, stamp};
use crate::progress::with_spinner;
use crate::session::Session;
use crate::{escape, moment};

/// Put a key or a prefix back as it was at some time (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = format!("{DETAILS}\n\n{}\n\n{EXAMPLES}", moment::HELP))]
pub(crate) struct RestoreKeysArgs {
    /// Key or prefix
    #[arg(id = "KEY")]
    key: OsString,
    /// Restore all keys with the prefix KEY, and delete those that were created since
    #[arg(long)]
    prefix: bool,
    /// Moment of the state to restore
    #[arg(long, value_name = "MOMENT", value_parser = moment::parse)]
    at: Moment,
    #[command(flatten)]
    execution: RestoreFlags,
}

// Flags shared with `undo`. A doc comment would appear in `--help`.
#[derive(Debug, clap::Args)]
pub(super) struct RestoreFlags {
    /// Show how the values would change
    #[arg(long, alias = "diff")]
    pub(super) values: bool,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Don't ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
}

const DETAILS: &str = "\
Shows what it would change, and asks for confirmation. The old values are written as new revisions, so watchers \
see them, and the restore can be undone. It is a single transaction if the server allows that: by default, up to \
1.5 MiB. It stops if another client changes one of the keys meanwhile. Keys with a lease belong to \
running programs, and are skipped. A time is refused if its revision is uncertain, for example after a clock has \
jumped.";

const EXAMPLES: &str = "\
Examples:
  stentorctl restore-keys --prefix /app/ --at 10m
  stentorctl restore-keys --prefix /app/ --at 09:30 --dry-run --values
  stentorctl restore-keys /app/db --at 1234 --yes";

impl RestoreKeysArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        self.execution.check_flags(session)?;
        let range = key_or_prefix(bytes(&self.key), self.prefix);
        let session = &session.with_longest_history().await;
        let history = session.long_running().client()?.history();

        let target = history.resolve(self.at).await?;
        if !target.is_reliable {
            return Err(CliFailure::args(format!(
                "nothing was changed: {}. It may be {}. `history KEY` lists the revisions of a key. Check what a \
                 revision would restore, and then run that command without `--dry-run`:\n  {}",
                moment::UNRELIABLE,
                stamp(target),
                self.command("--dry-run --values ", target.revision, session),
            )));
        }

        let mut plan = with_spinner("comparing", history.plan_restore(range, target)).await?;
        if plan.target().revision == Revision::FIRST && !matches!(self.at, Moment::Revision(_)) {
            return Err(CliFailure::args(
                "the store was still empty at that time, so all of these keys would be deleted. `history KEY` shows \
                 later moments; to delete the keys anyway, use `--at 1`",
            ));
        }

        let finish_command = self.command("", plan.target().revision, session);
        let undo_command = self.command("", plan.base().revision, session);
        let recovery_advice =
            format!("finish it with:\n  {finish_command}\nor undo it with:\n  {undo_command}");

        if let Some(revision) = self
            .execution
            .run(&mut plan, &recovery_advice, session)
            .await?
        {
            let key_count = format_key_count(plan.changes().len());
            show(format!(
                "Restored {key_count} at revision {revision}. To undo this:\n  {undo_command}\n"
            ))?;
        } else if plan.changes().is_empty()
            && !self.prefix
            && self.key.as_encoded_bytes().ends_with(b"/")
        {
            eprintln!("{PREFIX_FLAG_HINT}");
        }
        Ok(())
    }

    /// Returns the command line that restores the same keys to a revision. Each of the `flags` ends with a space.
    fn command(&self, flags: &str, at: Revision, session: &Session) -> String {
        let prefix = if self.prefix { " --prefix" } else { "" };
        session.command_line(&format!(
            "restore-keys {flags}--at {at}{prefix} {}",
            escape::last_argument(self.key.as_encoded_bytes())
        ))
    }
}

impl RestoreFlags {
    /// Refuses flags that don't fit together.
    pub(super) fn check_flags(&self, session: &Session) -> Result<()> {
        session.printer.require_simple_or_json()?;
        if session.printer.format == OutputFormat::Json && !self.yes && !self.dry_run {
            return Err(CliFailure::args(
                "`--write-out=json` requires `--yes` or `--dry-run`",
            ));
        }
        Ok(())
    }

    /// Shows a plan, asks for confirmation, and applies it. `recovery_advice` says what to do after an interruption.
    ///
    /// Returns the resulting revision for the caller to report, or `None` if the outcome was already printed: as JSON,
    /// as a dry run, or because there is nothing to restore.
    pub(super) async fn run(
        &self,
        plan: &mut RestorePlan,
        recovery_advice: &str,
        session: &Session,
    ) -> Result<Option<Revision>> {
        if session.printer.format == OutputFormat::Json {
            let revision = if self.dry_run {
                Ok(None)
            } else {
                apply(plan, recovery_advice).await.map(Some)
            };
            // The plan is printed after a failure too, since it says how many changes were applied.
            show(restore_json(plan, *revision.as_ref().unwrap_or(&None)))?;
            revision?;
            return Ok(None);
        }

        show_styled(session.printer.restore_plan(plan, self.values))?;
        let key_count = format_key_count(plan.changes().len());
        if plan.changes().is_empty() {
            show("Nothing to restore.\n")?;
            return Ok(None);
        }
        if self.dry_run {
            show(format!("Would restore {key_count}.\n"))?;
            return Ok(None);
        }

        if !self.yes {
            let deleted = plan
                .changes()
                .iter()
                .filter(|change| change.after().is_none())
                .count();
            let deleting = if deleted > 0 {
                format!(", deleting {deleted}")
            } else {
                String::new()
            };
            confirm(&format!("Restore {key_count}{deleting}?")).await?;
        }
        apply(plan, recovery_advice).await.map(Some)
    }
}

/// Applies a plan. Prints the advice after a failure, and also beforehand, since the process may be killed.
async fn apply(plan: &mut RestorePlan, recovery_advice: &str) -> Result<Revision> {
    let mut interrupts = Interrupts::listen()?;
    if !plan.changes().is_empty() {
        eprintln!("If the restore is interrupted, {recovery_advice}");
    }

    let applied = tokio::select! {
        applied = with_spinner("restoring", plan.apply()) => applied.map_err(CliFailure::from),
        () = interrupts.next() => {
            Err(CliFailure::new(Exit::Interrupted, "interrupted; one more transaction may have been applied"))
        }
    };

    if applied.is_err() {
        eprintln!(
            "Stopped after {} of {}. You can {recovery_advice}",
            plan.applied(),
            format_key_count(plan.changes().len())
        );
    }
    applied
}
