//! Formats versions of keys, and differences between them.

mod structured;

use std::time::SystemTime;

use console::style;
use stentor_client::history::{Difference, RestorePlan, Stamp, Version};
use stentor_client::{KeyValue, LeaseId, Revision};

pub(crate) use structured::{diff_json, pair_message, restore_json, versions_json};

use super::{Format, Printer, size};
use crate::table::Table;
use crate::value_diff::{self, Line};
use crate::{escape, moment};

impl Printer {
    /// Formats versions with one row each.
    pub(crate) fn versions(&self, versions: &[Version], with_keys: bool) -> String {
        let columns = if with_keys { 6 } else { 5 };
        let mut table =
            Table::new(&["revision", "time", "size", "lease", "user", "key"][..columns]);
        for version in versions {
            let cells = [
                Some(version.kv.mod_revision().to_string()),
                version.time.and_then(moment::local),
                Some(if version.deleted {
                    "deleted".to_owned()
                } else {
                    size(version.value_bytes)
                }),
                version.kv.lease().map(lease),
                user(version),
                Some(self.key(version.kv.key())),
            ];
            table.row(
                cells
                    .into_iter()
                    .take(columns)
                    .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
                    .collect(),
            );
        }
        if self.format == Format::Table {
            table.to_string()
        } else {
            table.plain(&[1, 3, 4, 5])
        }
    }

    /// Formats a version with its changes since the previous pair, which is `None` if it is not kept or doesn't exist.
    pub(crate) fn version_with_diff(
        &self,
        version: &Version,
        previous: Option<&KeyValue>,
        with_key: bool,
    ) -> String {
        let what = match (version.deleted, version.kv.version(), previous) {
            (true, ..) => "deleted",
            (false, 1, _) => "created",
            (false, _, Some(_)) => "changed",
            (false, _, None) => "oldest kept version",
        };
        let key = if with_key {
            format!(" {}", self.key(version.kv.key()))
        } else {
            String::new()
        };
        let lines = match (previous, version.deleted) {
            (None, true) => "    @ its value is no longer kept\n".to_owned(),
            _ => self.changed_value(previous, Some(&version.kv).filter(|_| !version.deleted)),
        };
        format!(
            "{}\n{lines}",
            style(format!("{}: {what}{key}", origin(version))).bold()
        )
    }

    /// Formats a key that differs between two moments.
    pub(crate) fn difference(&self, difference: &Difference, values: bool) -> String {
        let last = difference.after().or(difference.deletion()).map(origin);
        // Earlier changes must not be attributed to the last user.
        let remark = last.map(|last| {
            if has_several_changes(difference) {
                format!("last in {last}")
            } else {
                last
            }
        });
        self.entry(change_name(difference), difference, remark, values)
    }

    /// Formats what a restore would do.
    pub(crate) fn restore_plan(&self, plan: &RestorePlan, values: bool) -> String {
        let mut out = format!("Back to {}:\n", stamp(plan.target()));
        for change in plan.changes() {
            let what = match change {
                Difference::Added(_) => "create",
                Difference::Changed { .. } => "revert",
                Difference::Removed { .. } => "delete",
            };
            out += &self.entry(what, change, None, values);
        }
        for skipped in plan.skipped() {
            let has_lease = skipped.before().is_some_and(|now| now.kv.lease().is_some());
            let remark = if has_lease {
                "has a lease"
            } else {
                "had a lease"
            };
            out += &format!("skip     {}  ({remark})\n", self.key(skipped.key()));
        }
        out
    }

    fn entry(
        &self,
        what: &str,
        difference: &Difference,
        remark: Option<String>,
        values: bool,
    ) -> String {
        let remark = remark
            .map(|remark| format!("  ({remark})"))
            .unwrap_or_default();
        let [before, after] =
            [difference.before(), difference.after()].map(|side| side.map(|version| &version.kv));
        let value = if values {
            self.changed_value(before, after)
        } else {
            String::new()
        };
        format!("{what:<7}  {}{remark}\n{value}", self.key(difference.key()))
    }

    /// Formats the changes of a key's value and lease as indented lines.
    fn changed_value(&self, before: Option<&KeyValue>, after: Option<&KeyValue>) -> String {
        let [old, new] = [before, after].map(|pair| pair.map_or(&[][..], |pair| pair.value()));
        let mut lines = if self.hex {
            value_diff::binary(old, new)
        } else {
            value_diff::compare(old, new)
        };
        let [old_lease, new_lease] = [before, after].map(|pair| pair.and_then(KeyValue::lease));
        if old_lease != new_lease {
            lines.extend(
                old_lease.map(|id| Line::Note(format!("detached from lease {}", lease(id)))),
            );
            lines
                .extend(new_lease.map(|id| Line::Note(format!("attached to lease {}", lease(id)))));
        }
        if lines.is_empty() {
            lines.push(Line::Note(
                if new.is_empty() {
                    "empty value"
                } else {
                    "same value"
                }
                .to_owned(),
            ));
        }
        let show = |line: &Line| match line {
            Line::Removed(text) => style(format!("- {}", escape::text(text))).red(),
            Line::Added(text) => style(format!("+ {}", escape::text(text))).green(),
            Line::Context(text) => style(format!("  {}", escape::text(text))),
            Line::Note(text) => style(format!("@ {}", escape::text(text))).cyan(),
        };
        lines
            .iter()
            .map(|line| format!("    {}\n", show(line)))
            .collect()
    }

    /// Formats a key so that it can't affect the terminal.
    pub(crate) fn key(&self, key: &[u8]) -> String {
        if self.hex {
            String::from_utf8_lossy(&self.text(key)).into_owned()
        } else {
            escape::word(key)
        }
    }
}

fn change_name(difference: &Difference) -> &'static str {
    match difference {
        Difference::Added(_) => "added",
        Difference::Changed { .. } => "changed",
        Difference::Removed { .. } => "removed",
    }
}

/// Formats a revision with its time.
pub(crate) fn stamp(stamp: Stamp) -> String {
    revision_at(stamp.revision, stamp.time)
}

/// Warns if wrong clocks may have led to the wrong revision.
pub(crate) fn warn_if_unreliable(found: Stamp) {
    if !found.is_reliable {
        eprintln!("Warning: {}. Using {}.", moment::UNRELIABLE, stamp(found));
    }
}

fn revision_at(revision: Revision, time: Option<SystemTime>) -> String {
    match time.and_then(moment::local) {
        Some(time) => format!("revision {revision} at {time}"),
        None if revision == Revision::FIRST => format!("revision {revision} (the empty store)"),
        None => format!("revision {revision}"),
    }
}

/// Returns whether a key is known to have been written more than once between two moments.
fn has_several_changes(difference: &Difference) -> bool {
    match difference {
        Difference::Added(after) => after.kv.version() > 1,
        Difference::Changed { before, after } => {
            after.kv.create_revision() != before.kv.create_revision()
                || after.kv.version() > before.kv.version() + 1
        }
        Difference::Removed { .. } => false,
    }
}

/// Says when a version was written, and by whom.
pub(crate) fn origin(version: &Version) -> String {
    let by = user(version)
        .map(|user| format!(" by {user}"))
        .unwrap_or_default();
    revision_at(version.kv.mod_revision(), version.time) + &by
}

fn user(version: &Version) -> Option<String> {
    version
        .user
        .as_ref()
        .map(|user| escape::word(user.as_bytes()))
}

fn lease(id: LeaseId) -> String {
    format!("{:016x}", id.get())
}
