//! The text that `export` writes and `apply` reads: a YAML mapping from names to values, which are all strings.
//!
//! A document means the same after an editor has changed its encoding or its line ends, or has trimmed its white space.
//! Values to which any of that matters are written with escapes.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, Span};

use super::Values;
use crate::escape;
use crate::go::is_printable;

/// A key that is longer needs a `?` in front of it. YAML allows 1,024 characters.
const MAX_SIMPLE_KEY_BYTES: usize = 1_000;

/// Number of bytes in a line of base64, which then has 76 characters.
const BASE64_LINE_BYTES: usize = 57;

/// An error in a document, with the number of its line.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub(super) struct InvalidDocument {
    line: usize,
    problem: String,
}

impl InvalidDocument {
    fn at(span: Span, problem: impl Into<String>) -> InvalidDocument {
        InvalidDocument {
            line: span.start.line(),
            problem: problem.into(),
        }
    }
}

/// Formats the values below a prefix.
pub(super) fn write(values: &Values, prefix: &[u8]) -> String {
    if values.is_empty() {
        return "{}\n".to_owned();
    }

    let mut out = String::new();
    for (name, value) in values {
        let name = format_name(name, prefix);
        if name.len() > MAX_SIMPLE_KEY_BYTES {
            let _ = writeln!(out, "? {name}");
        } else {
            out += &name;
        }
        let _ = writeln!(out, ": {}", format_value(value));
    }
    out
}

fn format_name(name: &[u8], prefix: &[u8]) -> String {
    match str::from_utf8(name) {
        Ok(text)
            if is_plain(text) && !text.contains('=') && !looks_like_whole_key(name, prefix) =>
        {
            text.to_owned()
        }
        Ok(text) => format!("\"{}\"", escaped(text)),
        Err(_) => format!("!!binary {}", BASE64_STANDARD.encode(name)),
    }
}

fn format_value(value: &[u8]) -> String {
    let Ok(text) = str::from_utf8(value) else {
        let lines = value.chunks(BASE64_LINE_BYTES);
        return block("!!binary |", lines.map(|line| BASE64_STANDARD.encode(line)));
    };

    if is_plain(text) {
        text.to_owned()
    } else if fits_block(text) {
        let header = if text.ends_with('\n') { "|" } else { "|-" };
        block(header, text.lines())
    } else if text.contains(['"', '\\']) && !text.contains('\'') && text.chars().all(is_printable) {
        // JSON stays readable this way.
        format!("'{text}'")
    } else {
        // A backslash at the end of a line joins it with the next, without that line's indentation.
        let lines = text
            .split_inclusive('\n')
            .map(|line| match line.strip_prefix(' ') {
                Some(rest) => format!("\\ {}", escaped(rest)),
                None => escaped(line),
            });
        format!("\"{}\"", lines.collect::<Vec<_>>().join("\\\n  "))
    }
}

fn block(header: &str, lines: impl Iterator<Item: AsRef<str>>) -> String {
    let mut out = header.to_owned();
    for line in lines {
        let line = line.as_ref();
        let indentation = if line.is_empty() { "" } else { "  " };
        let _ = write!(out, "\n{indentation}{line}");
    }
    out
}

/// Returns whether a text needs no quotes.
fn is_plain(text: &str) -> bool {
    text.starts_with(|first: char| first.is_alphanumeric() || "/_$(+=".contains(first))
        && !text.ends_with([' ', ':'])
        && !text.contains(": ")
        && !text.contains(" #")
        && text.chars().all(is_printable)
}

/// Returns whether a value can be written as a YAML block, which has no escapes and loses unusual white space.
fn fits_block(text: &str) -> bool {
    text.contains('\n')
        && !text.starts_with([' ', '\t', '\n'])
        && !text.ends_with("\n\n")
        && text.split('\n').all(|line| {
            !line.ends_with([' ', '\t']) && line.chars().all(|c| c == '\t' || is_printable(c))
        })
}

/// Escapes a text for double quotes.
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        let _ = match c {
            '"' | '\\' => write!(out, "\\{c}"),
            '\n' => write!(out, "\\n"),
            '\r' => write!(out, "\\r"),
            '\t' => write!(out, "\\t"),
            _ if is_printable(c) => write!(out, "{c}"),
            '\0'..='\u{ffff}' => write!(out, "\\u{:04x}", u32::from(c)),
            _ => write!(out, "\\U{:08x}", u32::from(c)),
        };
    }
    out
}

/// Returns whether a name seems to include the prefix, which `apply` would then add a second time.
fn looks_like_whole_key(name: &[u8], prefix: &[u8]) -> bool {
    !prefix.is_empty()
        && (name.starts_with(prefix) || (name.starts_with(b"/") && prefix.ends_with(b"/")))
}

/// Reads the values below a prefix.
pub(super) fn parse(text: &str, prefix: &[u8]) -> Result<Values, InvalidDocument> {
    // Without a last line end, YAML would take the line end away from a block at the end of the file.
    let text = format!("{text}\n");
    let mut events = Events {
        parser: Parser::new_from_str(&text),
        text: &text,
    };

    match events.next()? {
        (Event::MappingStart { .. }, _) => {}
        (Event::StreamEnd { .. }, _) => {
            return Err(InvalidDocument {
                line: 1,
                problem: "the file is empty. If the prefix should have no keys, write {}"
                    .to_owned(),
            });
        }
        (_, span) => {
            return Err(InvalidDocument::at(
                span,
                "expected lines such as `name: value`",
            ));
        }
    }

    let mut values = Values::new();
    while let Some((name, span)) = events.name(prefix)? {
        let value = events.value(&name, span)?;
        if values.insert(name.clone(), value).is_some() {
            let problem = format!("{} has a value already", escape::word(&name));
            return Err(InvalidDocument::at(span, problem));
        }
    }

    match events.next()? {
        (Event::StreamEnd { .. }, _) => Ok(values),
        (_, span) => Err(InvalidDocument::at(
            span,
            "a second document begins: remove the `---` before it",
        )),
    }
}

/// The events of a parser that make up the data.
struct Events<'a, P> {
    parser: P,
    text: &'a str,
}

impl<'a, P> Events<'a, P>
where
    P: Iterator<Item = Result<(Event<'a>, Span), serde_saphyr::granit_parser::ScanError>>,
{
    fn next(&mut self) -> Result<(Event<'a>, Span), InvalidDocument> {
        for parsed in &mut self.parser {
            let (event, span) = parsed.map_err(|error| InvalidDocument {
                line: error.marker().line(),
                problem: format!(
                    "{}. A value with special characters needs quotes",
                    error.info()
                ),
            })?;
            if event.is_node()
                || matches!(event, Event::MappingEnd { .. } | Event::StreamEnd { .. })
            {
                return Ok((event, span));
            }
        }

        Err(InvalidDocument {
            line: 1,
            problem: "the file ends too early".to_owned(),
        })
    }

    /// Returns the next name, or `None` at the end of the mapping.
    fn name(&mut self, prefix: &[u8]) -> Result<Option<(Bytes, Span)>, InvalidDocument> {
        let (event, span) = self.next()?;
        if matches!(event, Event::MappingEnd { .. }) {
            return Ok(None);
        }

        let name = scalar(&event)
            .map_err(|problem| InvalidDocument::at(span, format!("the name {problem}")))?;
        let is_bare =
            event.tag().is_none() && matches!(event.scalar(), Some((_, ScalarStyle::Plain { .. })));
        if is_bare && looks_like_whole_key(&name, prefix) {
            let key = escape::word(&[prefix, &name].concat());
            let problem = format!(
                "this would be the key {key}: leave the prefix out, or put the name in quotes"
            );
            return Err(InvalidDocument::at(span, problem));
        }
        if is_bare && name.contains(&b'=') {
            let problem =
                "expected `name: value`, not `name = value`. A name with a = needs quotes";
            return Err(InvalidDocument::at(span, problem));
        }
        Ok(Some((name, span)))
    }

    /// Returns whether a `#` with no space after it comes next, as in `border: 1px #ccc`.
    fn is_before_tight_comment(&self, span: Span) -> bool {
        let rest = span.end.byte_offset().and_then(|end| self.text.get(end..));
        let comment = rest.and_then(|rest| rest.trim_start_matches([' ', '\t']).strip_prefix('#'));
        comment.is_some_and(|comment| !comment.starts_with(char::is_whitespace))
    }

    fn value(&mut self, name: &[u8], span_of_name: Span) -> Result<Bytes, InvalidDocument> {
        let (event, span) = self.next()?;
        let is_bare = matches!(event.scalar(), Some((_, ScalarStyle::Plain { .. })));
        let value = if is_bare && self.is_before_tight_comment(span) {
            Err("would end before the #: put it in quotes, or a space after the # of a comment")
        } else {
            scalar(&event)
        };

        value.map_err(|problem| {
            InvalidDocument::at(
                span_of_name,
                format!("the value of {} {problem}", escape::word(name)),
            )
        })
    }
}

/// Returns the bytes of a name or a value as they were typed. It refuses whatever YAML would read as something else, with
/// the rest of a sentence about it.
fn scalar(event: &Event<'_>) -> Result<Bytes, &'static str> {
    let (text, style) = match event.scalar() {
        Some(scalar) if event.anchor_id().is_none() => scalar,
        None if !event.is_alias() => {
            return Err(
                "is a mapping or a list. Name the keys below it like `db/host`. To store it as one value, put it in \
                 single quotes, or below a `|`",
            );
        }
        _ => return Err("begins with & or *: put it in quotes"),
    };

    let tag = event.tag().map(|tag| {
        tag.suffix_in_namespace("tag:yaml.org,2002:")
            .unwrap_or_default()
    });
    match tag.as_deref() {
        Some("binary") => {
            let encoded: String = text.split_ascii_whitespace().collect();
            let decoded = BASE64_STANDARD.decode(encoded);
            decoded.map(Bytes::from).map_err(|_| "isn't base64")
        }
        Some(other) if other != "str" => Err("begins with !: put it in quotes"),
        None if matches!(style, ScalarStyle::Plain { implicit: true, .. }) => {
            Err("is missing. Write \"\" if it is empty, and use quotes if it begins with #")
        }
        _ => Ok(Bytes::copy_from_slice(text.as_bytes())),
    }
}

#[cfg(test)]
mod tests;
