//! Formats versions of keys, and differences between them.

mod structured;

use std::time::SystemTime;

use console::style;
use stentor_client::history::{ChangePlan, Difference, RestorePlan, Stamp, Version};
use stentor_client::{KeyValue, LeaseId, Revision};

pub(crate) use structured::{diff_json, pair_message, plan_json, restore_json, versions_json};

use super::{OutputFormat, Printer, size};
use crate::table::TextTable;
use crate::value_diff::{self, DiffLine};
use crate::{escape, moment};

impl Printer {
    /// Formats versions with one row each.
    pub(crate) fn versions(&self, versions: &[Version], with_keys: bool) -> String {
        let columns = if with_keys { 6 } else { 5 };
        let mut table =
            TextTable::new(&["revision", "time", "size", "lease", "user", "key"][..columns]);
        for version in versions {
            let cells = self.version_cells(version);
            table.row(cells.into_iter().take(columns).collect());
        }

        if self.format == OutputFormat::Table {
            table.to_string()
        } else {
            table.without_borders(&[1, 3, 4, 5])
        }
    }

    fn version_cells(&self, version: &Version) -> [String; 6] {
        let size = if version.deleted {
            "deleted".to_owned()
        } else {
            size(version.value_bytes)
        };

        let cells = [
            Some(version.kv.mod_revision().to_string()),
            version.time.and_then(moment::local),
            Some(size),
            version.kv.lease().map(lease),
            user_name(version),
            Some(self.key(version.kv.key())),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    }

    /// Formats a version with its changes since the previous pair, which is `None` if it is not kept or doesn't exist.
    pub(crate) fn version_with_diff(
        &self,
        version: &Version,
        previous: Option<&KeyValue>,
        with_key: bool,
    ) -> String {
        let action = match (version.deleted, version.kv.version(), previous) {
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
        let heading = style(format!("{}: {action}{key}", origin(version))).bold();

        let lines = if !version.deleted {
            self.value_changes(previous, Some(&version.kv))
        } else if previous.is_some() {
            self.value_changes(previous, None)
        } else {
            "    @ its value is no longer kept\n".to_owned()
        };
        format!("{heading}\n{lines}")
    }

    /// Formats a key that differs between two moments.
    pub(crate) fn difference(&self, difference: &Difference, shows_values: bool) -> String {
        let last_change = difference.after().or(difference.deletion()).map(origin);
        // Say "last in" if there were several changes, so that the earlier ones aren't attributed to the last user.
        let remark = last_change.map(|last_change| {
            if has_several_changes(difference) {
                format!("last in {last_change}")
            } else {
                last_change
            }
        });
        self.difference_entry(change_name(difference), difference, remark, shows_values)
    }

    /// Formats what a restore would do.
    pub(crate) fn restore_plan(&self, plan: &RestorePlan, shows_values: bool) -> String {
        let mut out = format!("Back to {}:\n", stamp(plan.target()));
        for change in plan.changes() {
            let action = match change {
                Difference::Added(_) => "create",
                Difference::Changed { .. } => "revert",
                Difference::Removed { .. } => "delete",
            };
            out += &self.difference_entry(action, change, None, shows_values);
        }

        out + &self.skipped_keys(plan.skipped())
    }

    /// Formats what `apply` would do.
    pub(crate) fn change_plan(&self, plan: &ChangePlan, shows_values: bool) -> String {
        const ACTIONS: [&str; 3] = ["create", "change", "delete"];

        let mut out = String::new();
        let mut counts = [0; 3];
        for change in plan.changes() {
            let action = match change {
                Difference::Added(_) => 0,
                Difference::Changed { .. } => 1,
                Difference::Removed { .. } => 2,
            };
            counts[action] += 1;
            out += &self.difference_entry(ACTIONS[action], change, None, shows_values);
        }

        let summary = match counts {
            [0, 0, 0] => "Nothing to change.\n".to_owned(),
            [created, changed, deleted] => {
                format!("{created} to create, {changed} to change, {deleted} to delete.\n")
            }
        };
        out + &self.skipped_keys(plan.skipped()) + &summary
    }

    fn skipped_keys(&self, differences: &[Difference]) -> String {
        let mut out = String::new();
        for skipped in differences {
            let has_lease = skipped
                .before()
                .is_some_and(|current| current.kv.lease().is_some());
            let remark = if has_lease {
                "has a lease"
            } else {
                "had a lease"
            };
            out += &format!("skip     {}  ({remark})\n", self.key(skipped.key()));
        }
        out
    }

    /// Formats a line with the action, the key and the remark, optionally followed by the changes of the value.
    fn difference_entry(
        &self,
        action: &str,
        difference: &Difference,
        remark: Option<String>,
        shows_values: bool,
    ) -> String {
        let remark = remark
            .map(|remark| format!("  ({remark})"))
            .unwrap_or_default();

        let value = if shows_values {
            let before = difference.before().map(|version| &version.kv);
            let after = difference.after().map(|version| &version.kv);
            self.value_changes(before, after)
        } else {
            String::new()
        };
        format!(
            "{action:<7}  {}{remark}\n{value}",
            self.key(difference.key())
        )
    }

    /// Formats the changes of a key's value and lease as indented lines.
    pub(crate) fn value_changes(
        &self,
        before: Option<&KeyValue>,
        after: Option<&KeyValue>,
    ) -> String {
        let old = before.map_or(&[][..], |pair| pair.value());
        let new = after.map_or(&[][..], |pair| pair.value());
        let mut lines = if self.hex {
            value_diff::binary(old, new)
        } else {
            value_diff::compare(old, new)
        };

        let old_lease = before.and_then(KeyValue::lease);
        let new_lease = after.and_then(KeyValue::lease);
        if old_lease != new_lease {
            if let Some(id) = old_lease {
                lines.push(DiffLine::Note(format!("detached from lease {}", lease(id))));
            }
            if let Some(id) = new_lease {
                lines.push(DiffLine::Note(format!("attached to lease {}", lease(id))));
            }
        }

        if lines.is_empty() {
            let note = if new.is_empty() {
                "empty value"
            } else {
                "same value"
            };
            lines.push(DiffLine::Note(note.to_owned()));
        }
        lines.iter().map(colored_line).collect()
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

/// Formats a line of a comparison with its indentation, sign and color.
fn colored_line(line: &DiffLine) -> String {
    let styled = match line {
        DiffLine::Removed(text) => style(format!("- {}", escape::text(text))).red(),
        DiffLine::Added(text) => style(format!("+ {}", escape::text(text))).green(),
        DiffLine::Context(text) => style(format!("  {}", escape::text(text))),
        DiffLine::Note(text) => style(format!("@ {}", escape::text(text))).cyan(),
    };
    format!("    {styled}\n")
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
pub(crate) fn warn_if_unreliable(resolved: Stamp) {
    if !resolved.is_reliable {
        eprintln!(
            "Warning: {}. Using {}.",
            moment::UNRELIABLE,
            stamp(resolved)
        );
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
        Difference::Changed { before, after, .. } => {
            after.kv.create_revision() != before.kv.create_revision()
                || after.kv.version() > before.kv.version() + 1
        }
        Difference::Removed { .. } => false,
    }
}

/// Says when a version was written, and by whom.
pub(crate) fn origin(version: &Version) -> String {
    let by = user_name(version)
        .map(|user| format!(" by {user}"))
        .unwrap_or_default();
    revision_at(version.kv.mod_revision(), version.time) + &by
}

fn user_name(version: &Version) -> Option<String> {
    version
        .user
        .as_ref()
        .map(|user| escape::word(user.as_bytes()))
}

fn lease(id: LeaseId) -> String {
    format!("{:016x}", id.get())
}
