use std::ffi::OsString;
use std::io::IsTerminal as _;

use stentor_client::Revision;
use stentor_client::history::{Moment, RestorePlan};

use super::selection::key_or_prefix;
use crate::cmd::{ADD_PREFIX, bytes};
use crate::failure::{Exit, Failure, Result};
use crate::interrupts::Interrupts;
use crate::print::{Format, restore_json, show, stamp};
use crate::progress::waiting;
use crate::session::Session;
use crate::{escape, moment};

/// Put a key or a prefix back as it was at some time (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = format!("{DETAILS}\n\n{}\n\n{EXAMPLES}", moment::HELP))]
pub(crate) struct Args {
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
    execution: Execution,
}

// The flags that `undo` has too.
#[derive(Debug, clap::Args)]
pub(super) struct Execution {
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
see them, and the restore can be undone. It is a single transaction if the server allows that: by default, up to 128 \
keys and about 1 MiB. It stops if another client changes one of the keys meanwhile. Keys with a lease belong to \
running programs, and are skipped. A time is refused if its revision is uncertain, for example after a clock has \
jumped.";

const EXAMPLES: &str = "\
Examples:
  stentorctl restore-keys --prefix /app/ --at 10m
  stentorctl restore-keys --prefix /app/ --at 09:30 --dry-run --values
  stentorctl restore-keys /app/db --at 1234 --yes";

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        self.execution.check(session)?;
        let range = key_or_prefix(bytes(&self.key), self.prefix);
        let history = session.long_running().client()?.history();
        let target = history.resolve(self.at).await?;
        if !target.is_reliable {
            return Err(Failure::args(format!(
                "nothing was changed: {}. It may be {}. `history KEY` lists the revisions of a key. Check what a \
                 revision would restore, and then run that command without `--dry-run`:\n  {}",
                moment::UNRELIABLE,
                stamp(target),
                self.command("--dry-run --values ", target.revision, session),
            )));
        }
        let mut plan = waiting("comparing", history.plan_restore(range, target)).await?;
        if plan.target().revision == Revision::FIRST && !matches!(self.at, Moment::Revision(_)) {
            return Err(Failure::args(
                "the store was still empty at that time, so all of these keys would be deleted. `history KEY` shows \
                 later moments; to delete the keys anyway, use `--at 1`",
            ));
        }
        let [finish, undo] =
            [plan.target(), plan.base()].map(|at| self.command("", at.revision, session));
        let advice = format!("finish it with:\n  {finish}\nor undo it with:\n  {undo}");
        if let Some(revision) = self.execution.run(&mut plan, &advice, session).await? {
            let keys = count(plan.changes().len());
            show(format!(
                "Restored {keys} at revision {revision}. To undo this:\n  {undo}\n"
            ))?;
        } else if plan.changes().is_empty()
            && !self.prefix
            && self.key.as_encoded_bytes().ends_with(b"/")
        {
            eprintln!("{ADD_PREFIX}");
        }
        Ok(())
    }

    /// Returns the command line that restores the same keys to a revision. Each of the `flags` ends with a space.
    fn command(&self, flags: &str, at: Revision, session: &Session) -> String {
        let prefix = if self.prefix { " --prefix" } else { "" };
        let dashes = if self.key.as_encoded_bytes().starts_with(b"-") {
            " --"
        } else {
            ""
        };
        session.command(&format!(
            "restore-keys {flags}--at {at}{prefix}{dashes} {}",
            escape::shell(self.key.as_encoded_bytes())
        ))
    }
}

impl Execution {
    /// Refuses flags that don't fit together.
    pub(super) fn check(&self, session: &Session) -> Result<()> {
        session.printer.require_simple_or_json()?;
        if session.printer.format == Format::Json && !self.yes && !self.dry_run {
            return Err(Failure::args(
                "`--write-out=json` requires `--yes` or `--dry-run`",
            ));
        }
        Ok(())
    }

    /// Shows a plan, asks, and applies it. Returns the revision if the caller has a success to report. `advice` says
    /// what to do after an interruption.
    pub(super) async fn run(
        &self,
        plan: &mut RestorePlan,
        advice: &str,
        session: &Session,
    ) -> Result<Option<Revision>> {
        if session.printer.format == Format::Json {
            let revision = if self.dry_run {
                Ok(None)
            } else {
                apply(plan, advice).await.map(Some)
            };
            show(restore_json(plan, *revision.as_ref().unwrap_or(&None)))?;
            return revision.map(|_| None);
        }
        show(session.printer.restore_plan(plan, self.values))?;
        let keys = count(plan.changes().len());
        if plan.changes().is_empty() {
            return show("Nothing to restore.\n").map(|()| None);
        }
        if self.dry_run {
            return show(format!("Would restore {keys}.\n")).map(|()| None);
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
            confirm(&format!("Restore {keys}{deleting}?")).await?;
        }
        apply(plan, advice).await.map(Some)
    }
}

/// Applies a plan, and gives the advice if it stops. It also gives it beforehand, since the process may be killed.
async fn apply(plan: &mut RestorePlan, advice: &str) -> Result<Revision> {
    let mut interrupts = Interrupts::listen()?;
    if !plan.changes().is_empty() {
        eprintln!("If the restore is interrupted, {advice}");
    }
    let applied = tokio::select! {
        applied = waiting("restoring", plan.apply()) => applied.map_err(Failure::from),
        () = interrupts.next() => {
            Err(Failure::new(Exit::Interrupted, "interrupted; one more transaction may have been applied"))
        }
    };
    if applied.is_err() {
        eprintln!(
            "Stopped after {} of {}. You can {advice}",
            plan.applied(),
            count(plan.changes().len())
        );
    }
    applied
}

/// Asks a question on the terminal, and fails unless the answer is yes.
async fn confirm(question: &str) -> Result<()> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::args(
            "nothing was changed: without a terminal, confirm with `--yes`",
        ));
    }
    eprint!("{question} [y/N] ");
    // On another thread, so that connections stay alive meanwhile.
    let answer = tokio::task::spawn_blocking(|| std::io::stdin().lines().next().transpose());
    let answer = answer
        .await
        .map_err(std::io::Error::other)??
        .unwrap_or_default();
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(
            Exit::Interrupted,
            "not confirmed; nothing was changed",
        )),
    }
}

pub(super) fn count(keys: usize) -> String {
    if keys == 1 {
        "1 key".to_owned()
    } else {
        format!("{keys} keys")
    }
}
