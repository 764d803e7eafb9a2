//! Formats differences.

use std::fmt;
use std::fmt::Debug;

/// Maximum number of lines of a response.
const MAX_LINES: usize = 60;
/// Maximum length of a line in bytes.
const MAX_LINE_BYTES: usize = 300;

/// The first difference between two servers.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Difference {
    pub seed: u64,
    /// Number of the request in its run, starting at 1.
    pub number: u64,
    pub request: String,
    pub what: String,
    pub how_to_replay: String,
}

impl fmt::Display for Difference {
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
    let (left, right): (Vec<_>, Vec<_>) = (left.lines().collect(), right.lines().collect());
    let same = left.iter().zip(&right).take_while(|(l, r)| l == r).count();
    let tail = left
        .iter()
        .rev()
        .zip(right.iter().rev())
        .take_while(|(l, r)| l == r)
        .count();
    let mut text = String::new();
    for (name, lines, other) in [
        (names[0], &left, right.len()),
        (names[1], &right, left.len()),
    ] {
        let end = lines.len() - tail.min(lines.len().min(other).saturating_sub(same));
        text.push_str(&format!(
            "  {name} ({} lines, marked from line {}):\n",
            lines.len(),
            same + 1
        ));
        let context = lines
            .iter()
            .enumerate()
            .skip(same.saturating_sub(8))
            .take(MAX_LINES);
        for (at, line) in context.take_while(|(at, _)| *at < end + 3) {
            let mark = if at >= same && at < end { '>' } else { ' ' };
            text.push_str(&format!("  {mark} {}\n", shortened(line)));
        }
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
