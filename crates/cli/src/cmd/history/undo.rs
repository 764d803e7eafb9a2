use std::collections::BTreeMap;
use std::ffi::OsString;

use stentor_client::history::{Difference, History, Version};
use stentor_client::{KeyRange, Revision};

use super::restore_keys::{Execution, count};
use super::selection::Selection;
use crate::cmd::bytes;
use crate::failure::{Failure, Result};
use crate::print::{Format, origin, show};
use crate::progress::waiting;
use crate::session::Session;

/// Take back the change of one revision, and keep all later ones (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Puts the keys that the revision has changed back as they were before it, with the safeguards of restore-keys. It \
changes nothing if one of these keys has been changed again. Without KEY, it needs permission to read all keys.

Examples:
  stentorctl history --since 10m     find the revision
  stentorctl undo 1234
  stentorctl undo 1234 /app/db       only this key of a transaction")]
pub(crate) struct Args {
    /// Revision of the change, as `history` and `diff` print it
    #[arg(id = "REVISION")]
    revision: Option<OsString>,
    #[command(flatten)]
    keys: Selection,
    #[command(flatten)]
    execution: Execution,
}

/// Number of keys up to which the plan always shows their values.
const FEW_KEYS: usize = 10;

impl Args {
    pub(crate) async fn run(mut self, session: &Session) -> Result<()> {
        self.execution.check(session)?;
        let history = session.long_running().client()?.history();
        let revision = self.revision(&history, session).await?;
        let made = waiting(
            "reading the change",
            history
                .diff(self.keys.range(), revision.previous(), revision)
                .read_all(),
        )
        .await?;
        let (Some(first), Some(last)) = (made.first(), made.last()) else {
            let message = format!(
                "revision {revision} has changed none of these keys: `history` lists those that have"
            );
            return Err(Failure::error(message));
        };
        let range = KeyRange::interval(first.key(), [&last.key()[..], b"\0"].concat());
        let made_by_key: BTreeMap<_, _> = made.iter().map(|made| (made.key(), made)).collect();
        let mut plan = waiting(
            "comparing",
            history.plan_restore(range.clone(), revision.previous()),
        )
        .await?;
        plan.retain(|change| made_by_key.contains_key(change.key()));
        // The plan applies only to the versions that it has seen, so no change can slip in after this check.
        let is_overtaken = |change: &&Difference| {
            value(change.before()) != value(made_by_key[change.key()].after())
        };
        if let Some(change) = plan.changes().iter().find(is_overtaken) {
            return Err(overtaken(change, revision, session));
        }
        if session.printer.format != Format::Json
            && let Some(version) = first.after().or(first.deletion())
        {
            show(format!("Undoing {}.\n", origin(version)))?;
        }
        self.execution.values |= plan.changes().len() <= FEW_KEYS;
        let finish = format!(
            "finish it with:\n  {}",
            session.command(&format!("undo {revision}{}", self.keys.arguments()))
        );
        let Some(done) = self.execution.run(&mut plan, &finish, session).await? else {
            return Ok(());
        };
        show(format!(
            "Restored {} at revision {done}.\n",
            count(plan.changes().len())
        ))?;
        // A large plan takes several revisions.
        let last_step = history
            .diff(range, done.previous(), done)
            .keys_only()
            .read_all()
            .await;
        if last_step.is_ok_and(|changes| changes.len() == plan.changes().len()) {
            show(format!(
                "To undo this:\n  {}\n",
                session.command(&format!("undo {done}{}", self.keys.arguments()))
            ))?;
        }
        Ok(())
    }

    /// Returns the revision to undo. If the argument is something else, says how to find one.
    async fn revision(&self, history: &History, session: &Session) -> Result<Revision> {
        const FIND: &str = "undo needs the revision of a change, which `history --since 10m` shows. To put keys back as \
                            they were at some time, use `restore-keys --prefix PREFIX --at 10m`";
        let argument = self
            .revision
            .as_deref()
            .filter(|text| !text.is_empty())
            .ok_or_else(|| Failure::args(FIND))?;
        if let Some(number) = argument.to_str().and_then(|text| text.parse().ok()) {
            return Revision::new(number)
                .filter(|it| *it > Revision::FIRST)
                .ok_or_else(|| Failure::args(FIND));
        }
        let last = history
            .versions(bytes(argument))
            .keys_only()
            .next()
            .await
            .transpose()?;
        let last = last.ok_or_else(|| Failure::args(FIND))?;
        let command = session.command(&format!("undo {}", last.kv.mod_revision()));
        Err(Failure::args(format!(
            "undo needs a revision. That key was last changed in {}:\n  {command}",
            origin(&last)
        )))
    }
}

fn value(version: Option<&Version>) -> Option<&[u8]> {
    version.map(|version| &version.kv.value()[..])
}

fn overtaken(change: &Difference, revision: Revision, session: &Session) -> Failure {
    let later = change.before().map_or_else(
        || "deleted".to_owned(),
        |now| format!("changed again in {}", origin(now)),
    );
    let dashes = if change.key().starts_with(b"-") {
        "-- "
    } else {
        ""
    };
    let key = crate::escape::shell(change.key());
    let restore = session.command(&format!(
        "restore-keys --values --at {} {dashes}{key}",
        revision.previous()
    ));
    let message = format!(
        "nothing was changed, because {} was {later}. Undo the later changes first, or discard those of this key:\n  \
         {restore}",
        session.printer.key(change.key())
    );
    Failure::error(message)
}
