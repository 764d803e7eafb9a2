use std::collections::BTreeMap;

use stentor_client::Revision;
use stentor_client::history::{History, Moment, Scan, Stamp, Version};

use super::selection::KeySelection;
use crate::failure::Result;
use crate::moment;
use crate::print::{OutputFormat, show, show_styled, stamp, versions_json, warn_if_unreliable};
use crate::session::Session;

/// List the changes of a key or a prefix, with time and user (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = format!("{DETAILS}\n\n{}\n\n{EXAMPLES}", moment::HELP))]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    keys: KeySelection,
    /// List only the changes after this moment
    #[arg(long, alias = "from", value_name = "MOMENT", value_parser = moment::parse)]
    since: Option<Moment>,
    /// Show what each version has changed
    #[arg(long, alias = "values", short_alias = 'p')]
    diff: bool,
    /// Maximum number of changes; 0 for no limit [default: 100 for a prefix without --since, otherwise 0]
    #[arg(short = 'n', long)]
    limit: Option<usize>,
}

const DETAILS: &str = "\
Lists the newest change first, with local times. The user is known if authentication and the audit log were on. \
--diff compares JSON and YAML by path, and other text by line.";

const EXAMPLES: &str = "\
Examples:
  stentorctl history --since 10m
  stentorctl history /app/ --since 1h --diff
  stentorctl history /app/db --diff --limit 3
  stentorctl get /app/db --at 42              read one of the versions, by its revision
  stentorctl undo 42                          take back the change of that revision";

/// Default limit for a prefix, whose history may be most of the store.
const PREFIX_LIMIT: usize = 100;

/// Number of changes above which a summary by prefix is printed, since a rarely changed prefix is easy to overlook.
const LONG_LIST: u64 = 30;

/// Maximum number of prefixes in that summary.
const MAX_GROUPS: usize = 12;

/// The changes after a revision, newest first.
#[allow(clippy::large_enum_variant, reason = "there is only one")]
enum HistoryScan {
    /// The versions of one key. Unlike the changes of a prefix, they include the last version before a compaction.
    OfKey {
        versions: Scan<Version>,
        /// The version that was read ahead, and is returned next.
        older: Option<Version>,
        after: Revision,
    },
    OfPrefix(Scan<Version>),
}

/// Summary of the listed changes.
#[derive(Default)]
struct ChangeTally {
    changes: u64,
    has_users: bool,
    /// Number of changes under each sub-prefix. Counting stops once there are more than [`MAX_GROUPS`].
    groups: BTreeMap<Vec<u8>, u64>,
}

impl HistoryArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let printer = session.printer;
        printer.refuse_formats(&[OutputFormat::Fields, OutputFormat::Protobuf])?;
        if self.diff {
            printer.refuse_format(OutputFormat::Table)?;
        }
        let is_json = printer.format == OutputFormat::Json;
        let is_prefix = self.keys.is_prefix();

        let session = &session.with_longest_history().await;
        let history = session.long_running().client()?.history();
        let since = self.resolve_since(&history).await?;
        let limit = self.effective_limit() as u64;
        let mut changes = self.start_scan(&history, since, is_json || self.diff);

        let mut tally = ChangeTally::default();
        let mut versions = Vec::new();
        let has_more = loop {
            let Some(version) = changes.next().await? else {
                break false;
            };
            if limit > 0 && tally.changes == limit {
                break true;
            }

            tally.add(&version, self.keys.key().len());
            if self.diff && !is_json {
                show_styled(printer.version_with_diff(
                    &version,
                    version.previous.as_ref(),
                    is_prefix,
                ))?;
            } else {
                versions.push(version);
            }
        };

        let oldest = history.oldest().await?;
        if is_json {
            return show(versions_json(&versions, has_more, oldest));
        }
        if !versions.is_empty() {
            show(printer.versions(&versions, is_prefix))?;
        }

        if has_more {
            eprintln!("There are older changes than these {limit}. `--limit 0` lists all.");
        } else if since.is_none() && oldest.revision > Revision::FIRST {
            eprintln!(
                "History starts at {}. Of earlier changes, only the values that were current then are kept.",
                stamp(oldest)
            );
        }
        self.print_hints(&tally, since, session);
        Ok(())
    }

    /// Returns the maximum number of changes to list, or 0 for no limit.
    fn effective_limit(&self) -> usize {
        match self.limit {
            Some(limit) => limit,
            None if self.keys.is_prefix() && self.since.is_none() => PREFIX_LIMIT,
            None => 0,
        }
    }

    /// Returns the revision of `--since`, or `None` if all kept history is newer.
    async fn resolve_since(&self, history: &History) -> Result<Option<Stamp>> {
        let Some(since) = self.since else {
            return Ok(None);
        };

        match history.resolve(since).await {
            Ok(resolved) => {
                warn_if_unreliable(resolved);
                Ok(Some(resolved))
            }
            Err(error) if moment::is_before_history(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn start_scan(
        &self,
        history: &History,
        since: Option<Stamp>,
        needs_values: bool,
    ) -> HistoryScan {
        let after = since.map_or(Revision::ZERO, |since| since.revision);
        if self.keys.is_prefix() {
            let scan = history.changes(self.keys.range(), after);
            return HistoryScan::OfPrefix(if needs_values { scan } else { scan.keys_only() });
        }

        let scan = history.versions(self.keys.key());
        HistoryScan::OfKey {
            versions: if needs_values { scan } else { scan.keys_only() },
            older: None,
            after,
        }
    }

    /// Prints to standard error what the list leaves out, and what to do next.
    fn print_hints(&self, tally: &ChangeTally, since: Option<Stamp>, session: &Session) {
        if tally.changes == 0 {
            match since {
                Some(since) => eprintln!("No changes since {}.", stamp(since)),
                None => eprintln!("No changes in the kept history."),
            }
            return self.keys.suggest_prefix();
        }

        if tally.changes > LONG_LIST && (2..=MAX_GROUPS).contains(&tally.groups.len()) {
            let groups: Vec<_> = tally
                .groups
                .iter()
                .map(|(prefix, count)| format!("{} ({count})", session.printer.key(prefix)))
                .collect();
            eprintln!(
                "These changes are in {}. Name a prefix to see only its changes.",
                groups.join(", ")
            );
        }

        if !tally.has_users {
            eprintln!("Users are recorded only while authentication and the audit log are on.");
        }
        let diff_hint = if self.diff {
            ""
        } else {
            "`--diff` shows what has changed. "
        };
        eprintln!("{diff_hint}`undo REVISION` takes a change back.");
    }
}

impl HistoryScan {
    /// Returns the next version, with the pair that it replaced if that is known.
    async fn next(&mut self) -> Result<Option<Version>> {
        match self {
            HistoryScan::OfPrefix(scan) => Ok(scan.next().await.transpose()?),
            HistoryScan::OfKey {
                versions,
                older,
                after,
            } => {
                let version = match older.take() {
                    Some(version) => Some(version),
                    None => versions.next().await.transpose()?,
                };
                let mut version = match version {
                    Some(version) if version.kv.mod_revision() > *after => version,
                    _ => return Ok(None),
                };

                // The scan stays one version ahead, since the replaced pair is the next older version.
                *older = versions.next().await.transpose()?;
                let is_creation = version.kv.version() == 1;
                version.previous = match older {
                    Some(older) if !older.deleted && !is_creation => Some(older.kv.clone()),
                    _ => None,
                };
                Ok(Some(version))
            }
        }
    }
}

impl ChangeTally {
    fn add(&mut self, version: &Version, prefix_bytes: usize) {
        self.changes += 1;
        self.has_users |= version.user.is_some();

        if self.groups.len() <= MAX_GROUPS {
            // Skip one byte after the prefix, since a slash there would put all keys into one group.
            let key = version.kv.key();
            let group = crate::cmd::ls::directory(key, prefix_bytes + 1).unwrap_or(key);
            *self.groups.entry(group.to_vec()).or_default() += 1;
        }
    }
}
