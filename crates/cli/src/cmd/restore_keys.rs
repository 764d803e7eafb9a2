use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::unix::ffi::OsStrExt as _;

use stentor_client::Revision;
use stentor_client::history::{Moment, RestorePlan};

use super::lease_holder::Interrupts;
use super::{bytes, key_or_prefix};
use crate::failure::{Exit, Failure, Result};
use crate::print::{Format, restore_json, show, stamp};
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
    /// Show how the values would change
    #[arg(long)]
    values: bool,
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
        session.printer.refuse_all(&[Format::Fields, Format::Table, Format::Protobuf])?;
        let json = session.printer.format == Format::Json;
        if json && !self.yes && !self.dry_run {
            return Err(Failure::args("`--write-out=json` requires `--yes` or `--dry-run`"));
        }
        let range = key_or_prefix(bytes(&self.key), self.prefix);
        let history = session.client()?.history();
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
        let mut plan = history.plan_restore(range, target).await?;
        if plan.target().revision == Revision::FIRST && !matches!(self.at, Moment::Revision(_)) {
            return Err(Failure::args(
                "the store was still empty at that time, so all of these keys would be deleted. `history KEY` shows \
                 later moments; to delete the keys anyway, use `--at 1`",
            ));
        }
        if !json {
            return self.restore_for_people(plan, session).await;
        }
        let revision = if self.dry_run { Ok(None) } else { self.apply(&mut plan, session).await.map(Some) };
        show(format!("{}\n", restore_json(&plan, *revision.as_ref().unwrap_or(&None))))?;
        revision.map(drop)
    }

    async fn restore_for_people(&self, mut plan: RestorePlan, session: &Session) -> Result<()> {
        show(session.printer.restore_plan(&plan, self.values))?;
        let keys = count(plan.changes().len());
        if plan.changes().is_empty() {
            show("Nothing to restore.\n")?;
            super::suggest_prefix(Some(&self.key), self.prefix);
            return Ok(());
        }
        if self.dry_run {
            return show(format!("Would restore {keys}.\n"));
        }
        if !self.yes {
            let deleted = plan.changes().iter().filter(|change| change.after().is_none()).count();
            let deleting = if deleted > 0 { format!(", deleting {deleted}") } else { String::new() };
            confirm(&format!("Restore {keys}{deleting}?")).await?;
        }
        let revision = self.apply(&mut plan, session).await?;
        let undo = self.command("", plan.base().revision, session);
        show(format!("Restored {keys} at revision {revision}. To undo this:\n  {undo}\n"))
    }

    /// Applies a plan, and says how to finish or undo it if it stops. It also says so beforehand, since the process may
    /// be killed.
    async fn apply(&self, plan: &mut RestorePlan, session: &Session) -> Result<Revision> {
        let mut interrupts = Interrupts::listen()?;
        let [finish, undo] = [plan.target(), plan.base()].map(|at| self.command("", at.revision, session));
        let advice = format!("finish it with:\n  {finish}\nor undo it with:\n  {undo}");
        if !plan.changes().is_empty() {
            eprintln!("If the restore is interrupted, {advice}");
        }
        let applied = tokio::select! {
            applied = plan.apply() => applied.map_err(Failure::from),
            () = interrupts.next() => {
                Err(Failure::new(Exit::Interrupted, "interrupted; one more transaction may have been applied"))
            }
        };
        if applied.is_err() {
            eprintln!("Stopped after {} of {}. You can {advice}", plan.applied(), count(plan.changes().len()));
        }
        applied
    }

    /// Returns the command line that restores the same keys to a revision. Each of the `flags` ends with a space.
    fn command(&self, flags: &str, at: Revision, session: &Session) -> String {
        let mut words = vec!["stentorctl".to_owned()];
        words.extend(session.connection_flags.iter().map(|flag| escape::shell(flag.as_bytes())));
        words.push(format!("restore-keys {flags}--at {at}"));
        words.extend(self.prefix.then(|| "--prefix".to_owned()));
        words.extend(self.key.as_bytes().starts_with(b"-").then(|| "--".to_owned()));
        words.push(escape::shell(self.key.as_bytes()));
        words.join(" ")
    }
}

/// Asks a question on the terminal, and fails unless the answer is yes.
async fn confirm(question: &str) -> Result<()> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::args("nothing was changed: without a terminal, confirm with `--yes`"));
    }
    eprint!("{question} [y/N] ");
    // On another thread, so that connections stay alive meanwhile.
    let answer = tokio::task::spawn_blocking(|| std::io::stdin().lines().next().transpose());
    let answer = answer.await.map_err(std::io::Error::other)??.unwrap_or_default();
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(Exit::Interrupted, "not confirmed; nothing was changed")),
    }
}

fn count(keys: usize) -> String {
    if keys == 1 { "1 key".to_owned() } else { format!("{keys} keys") }
}
