//! Finds the blocks of a PEM file, however the file was saved or put together.
//!
//! The parsers of PEM skip whatever they don't recognise, such as a block behind a byte order mark, or one that begins
//! on the last line of another. An authority or a revocation would then be lost without a word. So every file goes
//! through [`blocks`] first, and the parsers get one clean block at a time.

use crate::debug_fields;

const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";

/// Parts of markers. Outside of a block, they show that the first line of some block is damaged or missing.
const MARKER_REMAINS: [&str; 3] = ["-----BEGIN", "-----END", "BEGIN CERTIFICATE"];

/// A block of a PEM file.
pub struct Block {
    /// What the block contains, such as `CERTIFICATE`.
    pub label: String,
    /// The block with its markers, without indentation, and with a line feed after each line.
    pub text: String,
    /// The number of the line on which the block begins, counted from 1.
    pub line: usize,
}

// Hides the text, which may be a private key.
debug_fields!(Block { label, line });

/// A flaw in the structure of a PEM file. The messages quote nothing from the file, since it may contain a key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The block that begins on this line has no end.
    #[error(
        "the PEM block that begins on line {0} is cut off, since it has no END line: copy the file again"
    )]
    Cut(usize),
    /// This line belongs to a block that has no proper beginning.
    #[error(
        "the PEM block at line {0} has no intact BEGIN line: repair that line, or remove the whole block"
    )]
    NoBeginning(usize),
}

/// Returns the blocks of a file. Other text between them is ignored, and so are lines that begin with `#`.
///
/// # Errors
/// Fails if the file contains only part of a block.
pub fn blocks(file: &[u8]) -> Result<Vec<Block>, PemError> {
    let text = significant_text(file);
    let mut blocks = Vec::new();
    let mut rest = text.as_str();
    let mut line = 1;

    while let Some((outside, inside)) = rest.split_once(BEGIN) {
        check_outside(outside, line)?;
        line += line_ends(outside);
        let before_marker = outside.rsplit('\n').next().unwrap_or_default();
        if !before_marker.trim().is_empty() {
            return Err(PemError::NoBeginning(line));
        }

        let (label, body, after) = split_block(inside).ok_or(PemError::Cut(line))?;
        blocks.push(Block {
            label: label.to_owned(),
            text: clean_block(label, body),
            line,
        });
        line += line_ends(body);
        rest = after;
    }

    check_outside(rest, line)?;
    Ok(blocks)
}

/// Returns the characters that can have a meaning in PEM, with line feeds as line ends, and with comments emptied.
///
/// The file isn't decoded, because it needn't have one encoding: it may have been joined from several files, and its
/// comments may be in any code page. Blocks consist of ASCII, which is what remains in each of these cases, and in
/// UTF-16, once the other bytes are left out.
fn significant_text(file: &[u8]) -> String {
    let ascii: String = file
        .iter()
        .filter(|byte| byte.is_ascii() && **byte != 0)
        .map(|byte| char::from(*byte))
        .collect();

    let mut text = String::with_capacity(ascii.len());
    for line in ascii.lines().flat_map(|line| line.split('\r')) {
        if !line.trim_start().starts_with('#') {
            text.push_str(line);
        }
        text.push('\n');
    }
    text
}

/// Checks the text between two blocks, which begins on `first_line`.
fn check_outside(text: &str, first_line: usize) -> Result<(), PemError> {
    let has_marker = |line: &str| MARKER_REMAINS.iter().any(|marker| line.contains(marker));
    match text.lines().position(has_marker) {
        Some(offset) => Err(PemError::NoBeginning(first_line + offset)),
        None => Ok(()),
    }
}

/// Splits the text behind [`BEGIN`] into the label, the body, and what follows the block.
fn split_block(text: &str) -> Option<(&str, &str, &str)> {
    let (label, rest) = text.split_once(DASHES)?;
    let (body, rest) = rest.split_once(DASHES)?;
    let rest = rest.strip_prefix(&format!("END {label}{DASHES}"))?;
    Some((label, body, rest))
}

fn clean_block(label: &str, body: &str) -> String {
    let lines: Vec<_> = body.split_ascii_whitespace().collect();
    let body = lines.join("\n");
    format!("{BEGIN}{label}{DASHES}\n{body}\n{DASHES}END {label}{DASHES}\n")
}

fn line_ends(text: &str) -> usize {
    text.matches('\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "-----BEGIN CERTIFICATE-----\nAAAA\nBBBB\n-----END CERTIFICATE-----\n";
    const SECOND: &str = "-----BEGIN CERTIFICATE-----\nCCCC\n-----END CERTIFICATE-----\n";

    fn texts(file: impl AsRef<[u8]>) -> Result<Vec<String>, PemError> {
        let blocks = blocks(file.as_ref())?;
        Ok(blocks.into_iter().map(|block| block.text).collect())
    }

    #[test]
    fn a_block_that_was_commented_out_stays_out() {
        let commented: String = FIRST.lines().map(|line| format!("# {line}\n")).collect();
        assert_eq!(texts(commented + SECOND), Ok(vec![SECOND.to_owned()]));

        assert_eq!(
            texts(format!("#{FIRST}{SECOND}")),
            Err(PemError::NoBeginning(4))
        );
        assert_eq!(
            texts(format!("{SECOND}// {FIRST}")),
            Err(PemError::NoBeginning(4))
        );
    }

    #[test]
    fn a_cut_block_is_reported_wherever_it_is() {
        for length in "-----BEGIN".len()..FIRST.trim_end().len() {
            let cut = &FIRST[..length];
            assert!(texts(format!("{SECOND}{cut}")).is_err(), "{cut}");
            assert!(texts(format!("{cut}\n{SECOND}")).is_err(), "{cut}");
        }
        assert_eq!(
            texts(format!("{SECOND}\r\n{}", &FIRST[..35])),
            Err(PemError::Cut(5))
        );
        assert_eq!(
            texts(format!("{SECOND}{}", &FIRST[30..])),
            Err(PemError::NoBeginning(6))
        );
    }

    #[test]
    fn dashes_that_a_word_processor_has_replaced_are_reported() {
        let damaged = FIRST.replace("-----", "\u{2014}\u{2013}");
        assert_eq!(
            texts(format!("{SECOND}{damaged}")),
            Err(PemError::NoBeginning(4))
        );
    }
}
