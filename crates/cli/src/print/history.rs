//! Formats versions of keys, and differences between them.

mod structured;

use std::time::SystemTime;

use console::style;
use stentor_client::history::{Difference, RestorePlan, Stamp, Version};
use stentor_client::{LeaseId, Revision};

pub(crate) use structured::{diff_json, pair_message, restore_json, versions_json};

use super::{Format, Printer};
use crate::table::Table;
use crate::value_diff::{self, Line};
use crate::{escape, go, moment};

impl Printer {
    /// Formats versions with one row each.
    pub(crate) fn versions(&self, versions: &[Version]) -> String {
        let mut table = Table::new(&["revision", "time", "size", "lease", "user"]);
        for version in versions {
            let cells = [
                Some(version.kv.mod_revision().to_string()),
                version.time.and_then(moment::local),
                Some(if version.deleted { "deleted".to_owned() } else { go::bytes(version.value_bytes) }),
                version.kv.lease().map(lease),
                user(version),
            ];
            table.row(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).into());
        }
        if self.format == Format::Table { table.to_string() } else { table.plain(&[1, 3, 4]) }
    }

    /// Formats a version with its changes since the previous one, which is `None` if it is not kept or doesn't exist.
    pub(crate) fn version_with_diff(&self, version: &Version, previous: Option<&Version>) -> String {
        let what = match (version.deleted, version.kv.version(), previous) {
            (true, ..) => "deleted",
            (false, 1, _) => "created",
            (false, _, Some(_)) => "changed",
            (false, _, None) => "oldest kept version",
        };
        let before = previous.filter(|previous| !previous.deleted && version.kv.version() != 1);
        let after = Some(version).filter(|version| !version.deleted);
        format!("{}\n{}", style(format!("{}: {what}", origin(version))).bold(), self.changed_value(before, after))
    }

    /// Formats a key that differs between two moments.
    pub(crate) fn difference(&self, difference: &Difference, values: bool) -> String {
        let (what, remark) = match difference {
            Difference::Added(after) => ("added", Some(origin(after))),
            Difference::Changed { after, .. } => ("changed", Some(origin(after))),
            Difference::Removed(_) => ("removed", None),
        };
        self.entry(what, difference, remark, values)
    }

    /// Formats what a restore would do.
    pub(crate) fn restore_plan(&self, plan: &RestorePlan, values: bool) -> String {
        let mut out = format!("Back to {}:\n", stamp(plan.target()));
        for change in plan.changes() {
            let what = match change {
                Difference::Added(_) => "create",
                Difference::Changed { .. } => "revert",
                Difference::Removed(_) => "delete",
            };
            out += &self.entry(what, change, None, values);
        }
        for skipped in plan.skipped() {
            let has_lease = skipped.before().is_some_and(|now| now.kv.lease().is_some());
            let remark = if has_lease { "has a lease" } else { "had a lease" };
            out += &self.entry("skip", skipped, Some(remark.to_owned()), false);
        }
        out
    }

    fn entry(&self, what: &str, difference: &Difference, remark: Option<String>, values: bool) -> String {
        let remark = remark.map(|remark| format!("  ({remark})")).unwrap_or_default();
        let value = if values { self.changed_value(difference.before(), difference.after()) } else { String::new() };
        format!("{what:<7}  {}{remark}\n{value}", self.key(difference.key()))
    }

    /// Formats the changes of a key's value and lease as indented lines.
    fn changed_value(&self, before: Option<&Version>, after: Option<&Version>) -> String {
        let [old, new] = [before, after].map(|version| version.map_or(&[][..], |version| version.kv.value()));
        let mut lines = if self.hex { value_diff::binary(old, new) } else { value_diff::compare(old, new) };
        let [old_lease, new_lease] = [before, after].map(|version| version.and_then(|version| version.kv.lease()));
        if old_lease != new_lease {
            lines.extend(old_lease.map(|id| Line::Note(format!("detached from lease {}", lease(id)))));
            lines.extend(new_lease.map(|id| Line::Note(format!("attached to lease {}", lease(id)))));
        }
        if lines.is_empty() {
            lines.push(Line::Note(if new.is_empty() { "empty value" } else { "same value" }.to_owned()));
        }
        let show = |line: &Line| match line {
            Line::Removed(text) => style(format!("- {}", escape::text(text))).red(),
            Line::Added(text) => style(format!("+ {}", escape::text(text))).green(),
            Line::Context(text) => style(format!("  {}", escape::text(text))),
            Line::Note(text) => style(format!("@ {}", escape::text(text))).cyan(),
        };
        lines.iter().map(|line| format!("    {}\n", show(line))).collect()
    }

    /// Formats a key so that it can't affect the terminal.
    pub(crate) fn key(&self, key: &[u8]) -> String {
        if self.hex { String::from_utf8_lossy(&self.text(key)).into_owned() } else { escape::word(key) }
    }
}

/// Formats a revision with its time.
pub(crate) fn stamp(stamp: Stamp) -> String {
    revision_at(stamp.revision, stamp.time)
}

fn revision_at(revision: Revision, time: Option<SystemTime>) -> String {
    match time.and_then(moment::local) {
        Some(time) => format!("revision {revision} at {time}"),
        None if revision == Revision::FIRST => format!("revision {revision} (the empty store)"),
        None => format!("revision {revision}"),
    }
}

/// Says when a version was written, and by whom.
fn origin(version: &Version) -> String {
    let by = user(version).map(|user| format!(" by {user}")).unwrap_or_default();
    revision_at(version.kv.mod_revision(), version.time) + &by
}

fn user(version: &Version) -> Option<String> {
    version.user.as_ref().map(|user| escape::word(user.as_bytes()))
}

fn lease(id: LeaseId) -> String {
    format!("{:016x}", id.get())
}
