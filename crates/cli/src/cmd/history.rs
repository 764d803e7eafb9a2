use std::ffi::OsString;

use stentor_client::Revision;
use stentor_client::history::{Scan, Version};

use super::bytes;
use crate::failure::Result;
use crate::print::{Format, show, stamp, versions_json};
use crate::session::Session;

/// List the versions of a key, with time and user (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Lists the newest version first, with local times. The user is known if authentication and the audit log were on. \
--diff compares JSON and YAML by path, and other text by line.

Examples:
  stentorctl history /app/db
  stentorctl history /app/db --diff --limit 3
  stentorctl get /app/db --at 42              read one of the versions, by its revision
  stentorctl restore-keys /app/db --at 42     put it back")]
pub(crate) struct Args {
    /// The key; for all keys with a prefix, see `diff` and `watch --since`
    #[arg(id = "KEY")]
    key: OsString,
    /// Show what each version has changed
    #[arg(long)]
    diff: bool,
    /// Maximum number of versions; 0 for no limit
    #[arg(long, default_value = "0")]
    limit: usize,
}

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let printer = session.printer;
        printer.refuse_all(&[Format::Fields, Format::Protobuf])?;
        if self.diff {
            printer.refuse(Format::Table)?;
        }
        let key = bytes(&self.key);
        let limit = if self.limit == 0 { usize::MAX } else { self.limit };
        let history = session.client()?.history();
        let scan = history.versions(&key);
        if printer.format == Format::Json {
            let (versions, more) = first(scan, limit).await?;
            return show(format!("{}\n", versions_json(&versions, more)));
        }
        let found = if self.diff {
            show_diffs(scan, limit, session).await?
        } else {
            let (versions, _) = first(scan.keys_only(), limit).await?;
            if !versions.is_empty() {
                show(printer.versions(&versions))?;
            }
            !versions.is_empty()
        };
        if !found {
            eprintln!("The key {} has no history. For a prefix, use `stentorctl diff --prefix`.", printer.key(&key));
        }
        let oldest = history.oldest().await?;
        if oldest.revision > Revision::FIRST && self.limit == 0 {
            eprintln!("History starts at {}. Versions that were replaced before then are gone.", stamp(oldest));
        }
        Ok(())
    }
}

/// Returns the first versions, and whether there are more.
pub(super) async fn first(mut scan: Scan<Version>, limit: usize) -> Result<(Vec<Version>, bool)> {
    let mut versions = Vec::new();
    while let Some(version) = scan.next().await.transpose()? {
        if versions.len() == limit {
            return Ok((versions, true));
        }
        versions.push(version);
    }
    Ok((versions, false))
}

/// Prints each version with its changes. Returns whether there was any.
async fn show_diffs(mut scan: Scan<Version>, limit: usize, session: &Session) -> Result<bool> {
    let Some(mut version) = scan.next().await.transpose()? else { return Ok(false) };
    for _ in 0..limit {
        let previous = scan.next().await.transpose()?;
        show(session.printer.version_with_diff(&version, previous.as_ref()))?;
        let Some(previous) = previous else { break };
        version = previous;
    }
    Ok(true)
}
