use std::collections::BTreeMap;

use stentor_client::Revision;
use stentor_client::history::{History, Moment, Scan, Stamp, Version};

use super::selection::Selection;
use crate::failure::Result;
use crate::moment;
use crate::print::{Format, show, stamp, versions_json, warn_if_unreliable};
use crate::session::Session;

/// List the changes of a key or a prefix, with time and user (Stentor only)
#[derive(Debug, clap::Args)]
#[command(after_help = format!("{DETAILS}\n\n{}\n\n{EXAMPLES}", moment::HELP))]
pub(crate) struct Args {
    #[command(flatten)]
    keys: Selection,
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

/// Number of changes above which they are also counted by prefix, since a rare one is easily overlooked.
const LONG_LIST: u64 = 30;

/// Maximum number of prefixes in that summary.
const MAX_GROUPS: usize = 12;

/// The changes after a revision, newest first.
#[allow(clippy::large_enum_variant, reason = "there is only one")]
enum Changes {
    /// Unlike the changes of a prefix, these include the last one before a compaction.
    OfKey {
        versions: Scan<Version>,
        older: Option<Version>,
        after: Revision,
    },
    OfPrefix(Scan<Version>),
}

/// Summary of the listed changes.
#[derive(Default)]
struct Tally {
    changes: u64,
    has_users: bool,
    /// Number of changes by the next part of their key; at most one more than [`MAX_GROUPS`].
    groups: BTreeMap<Vec<u8>, u64>,
}

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let printer = session.printer;
        printer.refuse_all(&[Format::Fields, Format::Protobuf])?;
        if self.diff {
            printer.refuse(Format::Table)?;
        }
        let is_json = printer.format == Format::Json;
        let is_prefix = self.keys.is_prefix();
        let history = session.long_running().client()?.history();
        let since = self.resolve(&history).await?;
        let limit = self.limit.unwrap_or(if is_prefix && self.since.is_none() {
            PREFIX_LIMIT
        } else {
            0
        }) as u64;
        let mut changes = self.changes(&history, since, is_json || self.diff);
        let mut tally = Tally::default();
        let mut versions = Vec::new();
        let more = loop {
            let Some(version) = changes.next().await? else {
                break false;
            };
            if limit > 0 && tally.changes == limit {
                break true;
            }
            tally.add(&version, self.keys.key().len());
            match self.diff && !is_json {
                true => {
                    show(printer.version_with_diff(&version, version.previous.as_ref(), is_prefix))?
                }
                false => versions.push(version),
            }
        };
        let oldest = history.oldest().await?;
        if is_json {
            return show(versions_json(&versions, more, oldest));
        }
        if !versions.is_empty() {
            show(printer.versions(&versions, is_prefix))?;
        }
        if more {
            eprintln!("There are older changes than these {limit}. `--limit 0` lists all.");
        } else if since.is_none() && oldest.revision > Revision::FIRST {
            eprintln!(
                "History starts at {}. Earlier changes are gone.",
                stamp(oldest)
            );
        }
        self.explain(&tally, since, session);
        Ok(())
    }

    /// Returns the revision of `--since`, or `None` if all kept history is newer.
    async fn resolve(&self, history: &History) -> Result<Option<Stamp>> {
        let Some(since) = self.since else {
            return Ok(None);
        };
        match history.resolve(since).await {
            Err(error) if moment::is_before_history(&error) => Ok(None),
            found => Ok(Some(found.inspect(|found| warn_if_unreliable(*found))?)),
        }
    }

    fn changes(&self, history: &History, since: Option<Stamp>, needs_values: bool) -> Changes {
        let after = since.map_or(Revision::ZERO, |since| since.revision);
        if self.keys.is_prefix() {
            let scan = history.changes(self.keys.range(), after);
            return Changes::OfPrefix(if needs_values { scan } else { scan.keys_only() });
        }
        let scan = history.versions(self.keys.key());
        Changes::OfKey {
            versions: if needs_values { scan } else { scan.keys_only() },
            older: None,
            after,
        }
    }

    /// Says what the list lacks, and what to do next.
    fn explain(&self, tally: &Tally, since: Option<Stamp>, session: &Session) {
        if tally.changes == 0 {
            match since {
                Some(since) => eprintln!("No changes since {}.", stamp(since)),
                None => eprintln!("No changes in the kept history."),
            }
            return self.keys.suggest_prefix();
        }
        if tally.changes > LONG_LIST && (2..=MAX_GROUPS).contains(&tally.groups.len()) {
            let group = |(prefix, count): (&Vec<u8>, &u64)| {
                format!("{} ({count})", session.printer.key(prefix))
            };
            let groups: Vec<_> = tally.groups.iter().map(group).collect();
            eprintln!(
                "These changes are in {}. Name a prefix to see only its changes.",
                groups.join(", ")
            );
        }
        if !tally.has_users {
            eprintln!("Users are recorded only while authentication and the audit log are on.");
        }
        let diff = if self.diff {
            ""
        } else {
            "`--diff` shows what has changed. "
        };
        eprintln!("{diff}`undo REVISION` takes a change back.");
    }
}

impl Changes {
    /// Returns the next version, with the pair that it has replaced if that is known.
    async fn next(&mut self) -> Result<Option<Version>> {
        match self {
            Changes::OfPrefix(scan) => Ok(scan.next().await.transpose()?),
            Changes::OfKey {
                versions,
                older,
                after,
            } => {
                let version = match older.take() {
                    Some(version) => Some(version),
                    None => versions.next().await.transpose()?,
                };
                let Some(mut version) =
                    version.filter(|version| version.kv.mod_revision() > *after)
                else {
                    return Ok(None);
                };
                *older = versions.next().await.transpose()?;
                let previous = older
                    .as_ref()
                    .filter(|older| !older.deleted && version.kv.version() != 1);
                version.previous = previous.map(|previous| previous.kv.clone());
                Ok(Some(version))
            }
        }
    }
}

impl Tally {
    fn add(&mut self, version: &Version, prefix_bytes: usize) {
        self.changes += 1;
        self.has_users |= version.user.is_some();
        if self.groups.len() <= MAX_GROUPS {
            // A slash directly after the prefix would put all keys into one group.
            let key = version.kv.key();
            let group = crate::cmd::ls::directory(key, prefix_bytes + 1).unwrap_or(key);
            *self.groups.entry(group.to_vec()).or_default() += 1;
        }
    }
}
