//! Formats differences.

use std::fmt;
use std::fmt::Debug;
use std::ops::Range;

/// Maximum number of lines of a response.
const MAX_LINES: usize = 60;
/// Maximum length of a line in bytes.
const MAX_LINE_BYTES: usize = 300;

/// The first difference between two servers.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct FoundDifference {
    pub seed: u64,
    /// Number of the request in its run, starting at 1.
    pub number: u64,
    pub request: String,
    pub what: String,
    pub how_to_replay: String,
}

impl fmt::Display for FoundDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "seed {}, request {}: {}",
            self.seed,
            self.number,
            shortened(&self.request)
        )?;
        writeln!(f, "{}", self.what)?;
        write!(f, "replay: {}", self.how_to_replay)
    }
}

/// Formats two values, marking the lines that differ.
pub(crate) fn compare_debug(
    names: [&dyn fmt::Display; 2],
    left: &impl Debug,
    right: &impl Debug,
) -> String {
    let left = format!("{left:#?}");
    let right = format!("{right:#?}");
    let left: Vec<_> = left.lines().collect();
    let right: Vec<_> = right.lines().collect();

    let head = left.iter().zip(&right).take_while(|(l, r)| l == r).count();
    let from_end = left[head..].iter().rev().zip(right[head..].iter().rev());
    let tail = from_end.take_while(|(l, r)| l == r).count();

    let left = excerpt(names[0], &left, head..left.len() - tail);
    let right = excerpt(names[1], &right, head..right.len() - tail);
    left + &right
}

/// Formats the `marked` lines of a value, with a few lines around them.
fn excerpt(name: &dyn fmt::Display, lines: &[&str], marked: Range<usize>) -> String {
    let mut text = format!(
        "  {name} ({} lines, marked from line {}):\n",
        lines.len(),
        marked.start + 1
    );

    let first = marked.start.saturating_sub(8);
    let end = (marked.end + 3).min(first + MAX_LINES);
    for (at, line) in lines.iter().enumerate().take(end).skip(first) {
        let mark = if marked.contains(&at) { '>' } else { ' ' };
        text.push_str(&format!("  {mark} {}\n", shortened(line)));
    }
    text
}

/// Truncates a long line.
pub(crate) fn shortened(line: &str) -> String {
    match line.char_indices().nth(MAX_LINE_BYTES) {
        Some((at, _)) => format!(
            "{}... ({} bytes)",
            line.get(..at).unwrap_or_default(),
            line.len()
        ),
        None => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_differing_fields() {
        let text = compare_debug([&"left", &"right"], &vec![1, 2, 3], &vec![1, 5, 3]);
        assert!(
            text.contains(">     2,") && text.contains(">     5,"),
            "{text}"
        );
        assert!(!text.contains(">     3,"), "{text}");
    }
}
