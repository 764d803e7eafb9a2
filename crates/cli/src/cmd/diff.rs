use std::ffi::OsString;

use stentor_client::history::{Difference, Moment};
use stentor_client::{KeyRange, Revision};

use super::{bytes, key_or_prefix};
use crate::failure::Result;
use crate::moment;
use crate::print::{Format, diff_json, show, stamp};
use crate::session::Session;

/// List the keys that were added, changed or removed since some time (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = format!("{}\n\n{EXAMPLES}", moment::HELP))]
pub(crate) struct Args {
    /// Key or prefix; all keys if it is missing
    #[arg(id = "KEY")]
    key: Option<OsString>,
    /// Compare all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Moment of the old state
    #[arg(long, value_name = "MOMENT", value_parser = moment::parse)]
    from: Moment,
    /// Moment of the new state
    #[arg(long, value_name = "MOMENT", value_parser = moment::parse, default_value = "now")]
    to: Moment,
    /// Show how the values differ: JSON and YAML by path, other text by line
    #[arg(long)]
    values: bool,
}

const EXAMPLES: &str = "\
Examples:
  stentorctl diff --from 10m
  stentorctl diff --prefix /app/ --from 10m --values
  stentorctl diff --prefix /app/ --from 09:00 --to 09:30
  stentorctl restore-keys --prefix /app/ --at 10m     put the keys back";

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let printer = session.printer;
        printer.refuse_all(&[Format::Fields, Format::Table, Format::Protobuf])?;
        let range = self.key.as_deref().map_or_else(KeyRange::all, |key| key_or_prefix(bytes(key), self.prefix));
        let history = session.client()?.history();
        let (from, to) = (history.resolve(self.from).await?, history.resolve(self.to).await?);
        [from, to].into_iter().for_each(moment::warn_if_unreliable);
        let scan = history.diff(range, from, to);
        if printer.format == Format::Json {
            return show(format!("{}\n", diff_json(from, to, &scan.read_all().await?)));
        }

        let mut scan = if self.values { scan } else { scan.keys_only() };
        let mut next = scan.next().await.transpose()?;
        show(format!("From {} to {}:\n", stamp(from), stamp(to)))?;
        let (mut added, mut changed, mut removed) = (0_u64, 0_u64, 0_u64);
        while let Some(difference) = next {
            match difference {
                Difference::Added(_) => added += 1,
                Difference::Changed { .. } => changed += 1,
                Difference::Removed(_) => removed += 1,
            }
            show(printer.difference(&difference, self.values))?;
            next = scan.next().await.transpose()?;
        }
        show(format!("{added} added, {changed} changed, {removed} removed\n"))?;
        if added + changed + removed == 0 {
            super::suggest_prefix(self.key.as_deref(), self.prefix);
        } else if from.revision == Revision::FIRST {
            eprintln!(
                "The store was empty then, so all keys are new. `history KEY` shows how they have changed since."
            );
        }
        Ok(())
    }
}
