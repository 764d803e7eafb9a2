use std::ffi::OsString;
use std::path::Path;

use super::{Values, document, is_json_file, prefix_and_file, read_prefix};
use crate::failure::{CliFailure, Result};
use crate::print::{OutputFormat, format_key_count, show};
use crate::replacement::Replacement;
use crate::session::Session;

/// Write the keys with a prefix as YAML, for git and for `apply`
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Each key has one entry, under its name without the prefix. `apply` gives back the same keys and values, byte for byte. \
Keys with a lease belong to running programs, and are left out. For a backup of the whole store, use `snapshot save`.

Examples:
  stentorctl export /app/
  stentorctl export /app/ app.yaml")]
pub(crate) struct ExportArgs {
    /// Prefix, which must end with a separator such as a slash; '' for all keys
    #[arg(id = "PREFIX")]
    prefix_argument: Option<OsString>,
    /// File to replace once all keys have been read [default: standard output]
    #[arg(id = "FILE")]
    file_argument: Option<OsString>,
    #[arg(long, hide = true, num_args = 0..=1)]
    prefix: Vec<OsString>,
    #[arg(short, long, alias = "file", hide = true)]
    output: Option<OsString>,
}

impl ExportArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let arguments = [self.prefix_argument, self.file_argument];
        let (prefix, file) = prefix_and_file(arguments, self.prefix, self.output)?;
        let is_other_kind = |path: &Path| is_json_file(path) || path.is_dir();
        if session.printer.format != OutputFormat::Simple
            || file.as_deref().map(Path::new).is_some_and(is_other_kind)
        {
            return Err(CliFailure::unsupported(
                "export writes a single YAML file, such as app.yaml. `get --prefix -w json` prints JSON",
            ));
        }

        let pairs = read_prefix(&session.long_running().client()?, &prefix).await?;
        let values: Values = pairs
            .iter()
            .filter(|pair| pair.lease().is_none())
            .map(|pair| (pair.key().slice(prefix.len()..), pair.value().clone()))
            .collect();

        let text = document::write(&values, &prefix);
        match file.filter(|file| file != "-") {
            Some(file) => {
                Replacement::prepare(Path::new(&file), text.as_bytes(), None)?.commit()?;
                eprintln!("Exported {}.", format_key_count(values.len()));
            }
            None => show(text)?,
        }

        if let leased @ 1.. = pairs.len() - values.len() {
            eprintln!("Left out {} with a lease.", format_key_count(leased));
        }
        Ok(())
    }
}
