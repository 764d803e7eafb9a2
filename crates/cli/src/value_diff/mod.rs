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
pub(crate) enum DiffLine {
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

/// Time after which the diff algorithm settles for a result that is correct, but longer than necessary.
const TIME_LIMIT: Duration = Duration::from_secs(1);

/// Compares two values. Pass an empty value for a key that doesn't exist.
pub(crate) fn compare(old: &[u8], new: &[u8]) -> Vec<DiffLine> {
    let (Some(old_text), Some(new_text)) = (as_text(old), as_text(new)) else {
        return binary(old, new);
    };

    match structure::compare(old_text, new_text) {
        Some(by_path) if !by_path.is_empty() => by_path,
        // Documents with equal data can still differ, for example in their comments.
        _ => by_line(old_text, new_text),
    }
}

fn as_text(value: &[u8]) -> Option<&str> {
    str::from_utf8(value)
        .ok()
        .filter(|text| !text.contains('\0'))
}

/// Shows the sizes of two values, and their bytes from the first difference on.
pub(crate) fn binary(old: &[u8], new: &[u8]) -> Vec<DiffLine> {
    if old == new {
        return Vec::new();
    }

    let offset = old
        .iter()
        .zip(new)
        .take_while(|(old, new)| old == new)
        .count();

    let mut lines = Vec::new();
    if !old.is_empty() {
        lines.push(DiffLine::Removed(describe_binary(old, offset)));
    }
    if !new.is_empty() {
        lines.push(DiffLine::Added(describe_binary(new, offset)));
    }
    lines
}

/// Shows the size of a value, and its first bytes from `offset` on.
fn describe_binary(value: &[u8], offset: usize) -> String {
    let mut text = format!("binary data of length {}", value.len());
    let rest = value.get(offset..).unwrap_or_default();
    if rest.is_empty() {
        return text;
    }

    text += &format!(", at offset {offset}:");
    for byte in rest.iter().take(BINARY_BYTES) {
        text += &format!(" {byte:02x}");
    }
    if rest.len() > BINARY_BYTES {
        text += " ...";
    }
    text
}

fn by_line(old: &str, new: &str) -> Vec<DiffLine> {
    let old_lines: Vec<_> = old.split_terminator('\n').collect();
    let new_lines: Vec<_> = new.split_terminator('\n').collect();

    let mut out = Vec::new();
    for group in similar::group_diff_ops(edits(&old_lines, &new_lines), CONTEXT_LINES) {
        if let Some(skipped @ 1..) = group.first().map(|edit| edit.new_range().start) {
            out.push(DiffLine::Note(format!("line {}", skipped + 1)));
        }
        for (tag, removed, added) in group.iter().map(DiffOp::as_tag_tuple) {
            let removed = old_lines[removed].iter().map(|line| (*line).to_owned());
            let added = new_lines[added].iter().map(|line| (*line).to_owned());
            match tag {
                DiffTag::Equal => out.extend(added.map(DiffLine::Context)),
                _ => out.extend(
                    removed
                        .map(DiffLine::Removed)
                        .chain(added.map(DiffLine::Added)),
                ),
            }
        }
    }

    if !old.is_empty() && !new.is_empty() && old.ends_with('\n') != new.ends_with('\n') {
        let change = if new.ends_with('\n') {
            "added"
        } else {
            "removed"
        };
        out.push(DiffLine::Note(format!("final newline {change}")));
    }
    out
}

/// Returns the edits that turn one sequence into the other.
fn edits<T: Eq + Hash>(old: &[T], new: &[T]) -> Vec<DiffOp> {
    // Map the items to numbers, so that the large generic diff algorithm is instantiated only once.
    let mut numbers = HashMap::new();
    let old = number_items(old, &mut numbers);
    let new = number_items(new, &mut numbers);

    let mut edits = Compact::new(Replace::new(Capture::new()), &old, &new);
    let deadline = Some(Instant::now() + TIME_LIMIT);
    let Ok(()) =
        patience::diff_deadline(&mut edits, &old, 0..old.len(), &new, 0..new.len(), deadline);
    edits.into_inner().into_inner().into_ops()
}

/// Replaces each item by its number in `numbers`. An unknown item gets the next free number.
fn number_items<'a, T: Eq + Hash>(
    items: &'a [T],
    numbers: &mut HashMap<&'a T, usize>,
) -> Vec<usize> {
    let mut numbered = Vec::with_capacity(items.len());
    for item in items {
        let next = numbers.len();
        numbered.push(*numbers.entry(item).or_insert(next));
    }
    numbered
}
