use std::ffi::{OsStr, OsString};
use std::io::{self, Read as _};
use std::path::Path;

use bytes::Bytes;
use stentor_client::history::{ChangePlan, Moment};
use stentor_client::{Client, Error, ErrorKind, Revision};
use stentor_conventions::text;

use super::folder::{self, Content, read_failure};
use super::{Values, document, is_json_file, prefix_and_file, read_prefix};
use crate::failure::{CliFailure, Exit, Result};
use crate::interrupts::Interrupts;
use crate::print::{OutputFormat, format_key_count, plan_json, show, show_styled};
use crate::session::Session;
use crate::{escape, input, progress};

/// Make the keys with a prefix match a file or a folder
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Shows the difference, and asks for confirmation. It then writes what differs as one revision, so that watchers never see \
a part of the change, and one `undo` takes it back. It fails if somebody has changed one of those keys meanwhile. Keys \
with a lease belong to running programs, and are never changed or deleted.

A file has lines such as `db/host: 10.0.0.1`, as `export` writes them. Each value is text, so `no` and `1.10` stay as \
they are. In a folder, each file is a value, and its path is the key's name. Hidden files and editors' backups are \
ignored. A text is stored as UTF-8 with line feeds, and a single line without its line end.

Examples:
  stentorctl apply /app/ app.yaml
  stentorctl apply /app/ config/ --prune --dry-run     exit with 7 if anything differs
  stentorctl apply /app/ config/ --prune --yes")]
pub(crate) struct ApplyArgs {
    /// Prefix, which must end with a separator such as a slash; '' for all keys
    #[arg(id = "PREFIX")]
    prefix_argument: Option<OsString>,
    /// YAML or JSON file, folder, or - for standard input
    #[arg(id = "SOURCE")]
    source_argument: Option<OsString>,
    #[arg(long, hide = true, num_args = 0..=1)]
    prefix: Vec<OsString>,
    #[arg(short, long, hide = true)]
    file: Option<OsString>,
    /// Delete the keys that the source lacks
    #[arg(long, alias = "delete")]
    prune: bool,
    /// Only show what would change. The exit code is 7 if the store differs from the source, and otherwise 0
    #[arg(long)]
    dry_run: bool,
    /// Don't ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
    /// Use several revisions if the server's limits forbid a single one
    #[arg(long)]
    split: bool,
    /// Store the files of a folder byte for byte, with their encodings and line ends
    #[arg(long)]
    exact: bool,
    /// Show no values, for example to keep secrets out of a log
    #[arg(long)]
    keys_only: bool,
}

impl ApplyArgs {
    pub(crate) async fn run(mut self, session: &Session) -> Result<()> {
        session.printer.require_simple_or_json()?;
        let is_json = session.printer.format == OutputFormat::Json;
        if is_json && !self.yes && !self.dry_run {
            return Err(CliFailure::args(
                "`--write-out=json` requires `--yes` or `--dry-run`",
            ));
        }

        let arguments = [self.prefix_argument.take(), self.source_argument.take()];
        let (prefix, source) = prefix_and_file(
            arguments,
            std::mem::take(&mut self.prefix),
            self.file.take(),
        )?;
        let source = source.ok_or_else(|| {
            CliFailure::args("name a prefix and a source, as in `apply /app/ app.yaml`")
        })?;
        let values = self.read_source(&source, &prefix)?;

        let client = session.long_running().client()?;
        let mut plan = self.plan(&client, &prefix, values).await?;
        if !is_json {
            show_styled(session.printer.change_plan(&plan, !self.keys_only))?;
        }

        let mut revisions = Vec::new();
        let outcome = self.execute(&mut plan, &mut revisions).await;
        if is_json {
            // The plan is printed after a failure too, since it says how many changes were applied.
            show(plan_json(&plan, &revisions, !self.keys_only))?;
        } else if !revisions.is_empty() {
            report(&plan, &revisions, &prefix, &client, session).await?;
        }
        outcome
    }

    fn read_source(&self, source: &OsStr, prefix: &[u8]) -> Result<Values> {
        let path = Path::new(source);
        if path.is_dir() {
            let content = if self.exact {
                Content::Exact
            } else {
                Content::AsTyped
            };
            return folder::read(path, content);
        }

        let text = if source == "-" {
            read_input()
        } else {
            text::read(path)
        };
        let text = text.map_err(|error| read_failure(path, &error))?;

        // YAML would read a missing comma or a comment in JSON as a part of some text.
        if is_json_file(path) {
            serde_json::from_str::<serde::de::IgnoredAny>(&text).map_err(|error| {
                CliFailure::input(format!("{} isn't JSON: {error}", path.display()))
            })?;
        }
        document::parse(&text, prefix)
            .map_err(|error| CliFailure::input(format!("{}, {error}", path.display())))
    }

    /// Compares the values with the store.
    async fn plan(&self, client: &Client, prefix: &Bytes, values: Values) -> Result<ChangePlan> {
        let wanted = values
            .into_iter()
            .map(|(name, value)| ([prefix, &name[..]].concat(), value));
        let mut plan = client.plan_changes(read_prefix(client, prefix).await?, wanted);

        let mut kept = 0;
        plan.retain(|change| {
            let is_leased = change
                .before()
                .is_some_and(|current| current.kv.lease().is_some());
            match change.after() {
                Some(_) => true,
                // Keys of running programs aren't even worth a line.
                None if is_leased => false,
                None => {
                    kept += usize::from(!self.prune);
                    self.prune
                }
            }
        });

        if kept > 0 {
            eprintln!(
                "Keeping {} that the source lacks; --prune deletes such keys.",
                format_key_count(kept)
            );
        }
        Ok(plan)
    }

    /// Asks, and applies a plan as the flags say. Adds each revision that it writes to `revisions`.
    async fn execute(&self, plan: &mut ChangePlan, revisions: &mut Vec<Revision>) -> Result<()> {
        let differs = !plan.changes().is_empty() || !plan.skipped().is_empty();
        if self.dry_run && differs {
            return Err(CliFailure::silent(Exit::Differs));
        }
        if plan.changes().is_empty() {
            return Ok(());
        }
        if !self.yes {
            input::confirm("Apply this?").await?;
        }

        let mut interrupts = Interrupts::listen()?;
        let bar = progress::count_bar(plan.changes().len() as u64, "writing");
        while plan.applied() < plan.changes().len() {
            let write = async {
                match self.split {
                    true => plan.apply_part().await,
                    false => plan.apply_atomically().await,
                }
            };
            let written = tokio::select! {
                written = write => written,
                () = interrupts.next() => {
                    return Err(CliFailure::new(Exit::Interrupted, format!("interrupted. {MAY_BE_APPLIED}")));
                }
            };

            revisions.push(written.map_err(|error| self.explain(error, plan))?);
            bar.set_position(plan.applied() as u64);
        }
        Ok(())
    }

    /// Adds what to do about a failed write.
    fn explain(&self, error: Error, plan: &ChangePlan) -> CliFailure {
        let remaining = &plan.changes()[plan.applied()..];
        let advice = match error.kind() {
            ErrorKind::TooLarge if self.split || remaining.len() == 1 => {
                let key = escape::word(remaining[0].key());
                &format!(
                    "The value of {key} alone is too large: raise the server's --max-request-bytes"
                )
            }
            ErrorKind::TooLarge | ErrorKind::TooManyOps => {
                "Nothing was changed, since the server's limits forbid doing it in one revision. Raise its \
                 --max-request-bytes or --max-txn-ops, or add --split. Watchers then see the states in between"
            }
            ErrorKind::Conflict => {
                "That change was kept. Run the command again to see the new difference"
            }
            ErrorKind::Ambiguous => MAY_BE_APPLIED,
            _ => return error.into(),
        };
        CliFailure::error(format!("{error:#}. {advice}"))
    }
}

const MAY_BE_APPLIED: &str =
    "The last write may have been applied. Run the command again to see what is left";

fn read_input() -> io::Result<String> {
    // A password may have come first.
    let mut bytes = Vec::new();
    input::lines().rest().read_to_end(&mut bytes)?;
    Ok(text::decode(&bytes)?.into_owned())
}

/// Says what was written, and how to take it back.
async fn report(
    plan: &ChangePlan,
    revisions: &[Revision],
    prefix: &[u8],
    client: &Client,
    session: &Session,
) -> Result<()> {
    let count = format_key_count(plan.applied());
    let keys = format!("--prefix {}", escape::last_argument(prefix));

    let undo = match revisions {
        [] => return Ok(()),
        [only] => {
            show(format!("Changed {count} at revision {only}.\n"))?;
            format!("undo {only} {keys}")
        }
        [first, .., last] => {
            show(format!(
                "Changed {count} in {} revisions, from {first} to {last}.\n",
                revisions.len()
            ))?;
            format!("restore-keys --at {} {keys}", first.previous())
        }
    };

    // etcd has no history for these commands.
    if client.history().resolve(Moment::Now).await.is_ok() {
        show(format!(
            "To undo this:\n  {}\n",
            session.command_line(&undo)
        ))?;
    }
    Ok(())
}
