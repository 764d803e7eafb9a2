use std::time::Duration;

use stentor_client::Revision;
use stentor_client::history::{Difference, Moment};

use super::selection::KeySelection;
use crate::failure::Result;
use crate::print::{OutputFormat, diff_json, show, show_styled, stamp, warn_if_unreliable};
use crate::session::Session;
use crate::{json, moment};

/// List the keys that were added, changed or removed since some time (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = format!("{}\n\n{EXAMPLES}", moment::HELP))]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    keys: KeySelection,
    /// Moment of the old state [default: 10m, or where history starts if that is later]
    #[arg(long, visible_alias = "since", value_name = "MOMENT", value_parser = moment::parse)]
    from: Option<Moment>,
    /// Moment of the new state
    #[arg(long, alias = "until", value_name = "MOMENT", value_parser = moment::parse, default_value = "now")]
    to: Moment,
    /// Show how the values differ: JSON and YAML by path, other text by line
    #[arg(long, alias = "diff", short_alias = 'p')]
    values: bool,
}

const DEFAULT_FROM: Moment = Moment::Ago(Duration::from_secs(600));

const EXAMPLES: &str = "\
Examples:
  stentorctl diff --since 1h
  stentorctl diff /app/ --since 10m --values
  stentorctl diff --prefix /app/ --from 09:00 --to 09:30
  stentorctl restore-keys --prefix /app/ --at 10m     put the keys back";

impl DiffArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let printer = session.printer;
        printer.require_simple_or_json()?;

        let session = &session.with_longest_history().await;
        let history = session.long_running().client()?.history();
        let from = match history.resolve(self.from.unwrap_or(DEFAULT_FROM)).await {
            Err(error) if self.from.is_none() && moment::is_before_history(&error) => {
                history.oldest().await?
            }
            resolved => resolved?,
        };
        let to = history.resolve(self.to).await?;
        warn_if_unreliable(from);
        warn_if_unreliable(to);

        let scan = history.diff(self.keys.range(), from, to);
        if printer.format == OutputFormat::Json {
            return show(json::line(diff_json(from, to, &scan.read_all().await?)));
        }

        let mut scan = if self.values { scan } else { scan.keys_only() };
        // Start the scan before printing the heading, so that a rejected request prints only its error.
        let mut next = scan.next().await.transpose()?;
        show(format!("From {} to {}:\n", stamp(from), stamp(to)))?;

        let mut added = 0_u64;
        let mut changed = 0_u64;
        let mut removed = 0_u64;
        while let Some(difference) = next {
            match difference {
                Difference::Added(_) => added += 1,
                Difference::Changed { .. } => changed += 1,
                Difference::Removed { .. } => removed += 1,
            }
            show_styled(printer.difference(&difference, self.values))?;
            next = scan.next().await.transpose()?;
        }
        show(format!(
            "{added} added, {changed} changed, {removed} removed\n"
        ))?;

        let differences = added + changed + removed;
        self.suggest_next_step(from.revision, to.revision, differences, session);
        Ok(())
    }

    fn suggest_next_step(&self, from: Revision, to: Revision, differences: u64, session: &Session) {
        let arguments = format!("history --since {}{}", from.min(to), self.keys.arguments());
        let history_command = session.command_line(&arguments);

        if differences == 0 {
            eprintln!(
                "Changes that were reverted in between don't show here, but in:\n  {history_command}"
            );
            self.keys.suggest_prefix();
        } else if from == Revision::FIRST {
            eprintln!(
                "The store was empty then, so all keys are new. To see how they have changed since:\n  {history_command}"
            );
        } else {
            let values_hint = if self.values {
                ""
            } else {
                "`--values` shows what has changed. "
            };
            eprintln!(
                "{values_hint}`undo REVISION` takes a change back, and `restore-keys` puts keys back as they were."
            );
        }
    }
}
