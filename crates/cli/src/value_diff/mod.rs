//! Compares two values for people: JSON and YAML by path, other text by line, and binary data by byte.

mod structure;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

use similar::algorithms::{Capture, Compact, Replace, patience};
use similar::{DiffOp, DiffTag};

/// Line of a comparison. Its text is not escaped yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Line {
    Removed(String),
    Added(String),
    /// An unchanged line next to a change.
    Context(String),
    /// A remark that is not part of a value, such as a position.
    Note(String),
}

/// Number of unchanged lines before and after a change.
const CONTEXT_LINES: usize = 2;

/// Number of bytes that are shown of binary data.
const BINARY_BYTES: usize = 16;

/// After this time, a comparison is completed with a result that is correct, but longer than necessary.
const TIME_LIMIT: Duration = Duration::from_secs(1);

/// Compares two values. Pass an empty value for a key that doesn't exist.
pub(crate) fn compare(old: &[u8], new: &[u8]) -> Vec<Line> {
    let (Some(old_text), Some(new_text)) = (as_text(old), as_text(new)) else {
        return binary(old, new);
    };
    let by_path = structure::compare(old_text, new_text);
    // Documents with equal data can still differ, for example in their comments.
    by_path
        .filter(|lines| !lines.is_empty())
        .unwrap_or_else(|| by_line(old_text, new_text))
}

fn as_text(value: &[u8]) -> Option<&str> {
    str::from_utf8(value)
        .ok()
        .filter(|text| !text.contains('\0'))
}

/// Shows the sizes of two values, and their bytes from the first difference on.
pub(crate) fn binary(old: &[u8], new: &[u8]) -> Vec<Line> {
    if old == new {
        return Vec::new();
    }
    let offset = old
        .iter()
        .zip(new)
        .take_while(|(old, new)| old == new)
        .count();
    let describe = |value: &[u8]| {
        let rest = value.get(offset..).unwrap_or_default();
        let bytes: String = rest
            .iter()
            .take(BINARY_BYTES)
            .map(|byte| format!(" {byte:02x}"))
            .collect();
        let more = if rest.len() > BINARY_BYTES {
            " ..."
        } else {
            ""
        };
        let shown = if rest.is_empty() {
            String::new()
        } else {
            format!(", at offset {offset}:{bytes}{more}")
        };
        (!value.is_empty()).then(|| format!("binary data of length {}{shown}", value.len()))
    };
    describe(old)
        .map(Line::Removed)
        .into_iter()
        .chain(describe(new).map(Line::Added))
        .collect()
}

fn by_line(old: &str, new: &str) -> Vec<Line> {
    let [old_lines, new_lines] =
        [old, new].map(|text| text.split_terminator('\n').collect::<Vec<_>>());
    let mut out = Vec::new();
    for group in similar::group_diff_ops(edits(&old_lines, &new_lines), CONTEXT_LINES) {
        if let Some(skipped @ 1..) = group.first().map(|edit| edit.new_range().start) {
            out.push(Line::Note(format!("line {}", skipped + 1)));
        }
        for (tag, removed, added) in group.iter().map(DiffOp::as_tag_tuple) {
            let removed = old_lines[removed].iter().map(|line| (*line).to_owned());
            let added = new_lines[added].iter().map(|line| (*line).to_owned());
            match tag {
                DiffTag::Equal => out.extend(added.map(Line::Context)),
                _ => out.extend(removed.map(Line::Removed).chain(added.map(Line::Added))),
            }
        }
    }
    if !old.is_empty() && !new.is_empty() && old.ends_with('\n') != new.ends_with('\n') {
        let change = if new.ends_with('\n') {
            "added"
        } else {
            "removed"
        };
        out.push(Line::Note(format!("final newline {change}")));
    }
    out
}

/// Returns the edits that turn one sequence into the other.
fn edits<T: Eq + Hash>(old: &[T], new: &[T]) -> Vec<DiffOp> {
    // The algorithm is large, so it is compiled only once: for the numbers of the distinct items.
    let mut numbers = HashMap::new();
    let mut number = |item| {
        let next = numbers.len();
        *numbers.entry(item).or_insert(next)
    };
    let (old, new): (Vec<_>, Vec<_>) = (
        old.iter().map(&mut number).collect(),
        new.iter().map(&mut number).collect(),
    );
    let mut edits = Compact::new(Replace::new(Capture::new()), &old, &new);
    let deadline = Some(Instant::now() + TIME_LIMIT);
    let Ok(()) =
        patience::diff_deadline(&mut edits, &old, 0..old.len(), &new, 0..new.len(), deadline);
    edits.into_inner().into_inner().into_ops()
}
