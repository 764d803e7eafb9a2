//! Makes keys and values safe for terminals, shells and file systems.

use std::fmt::Write as _;

use crate::go;

/// Escapes control characters and other unprintable ones, so that they can't affect the terminal.
pub(crate) fn text(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if matches!(c, ' '..='~') {
            out.push(c)
        } else {
            go::quote_char(c, &mut out)
        }
    }
    out
}

/// Escapes only what could control a terminal or falsify its display. Lines and tabs stay, and so does all ordinary text.
pub(crate) fn controls(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let mut chars = chunk.valid().chars().peekable();
        while let Some(c) = chars.next() {
            let is_layout = matches!(c, '\n' | '\t') || (c == '\r' && chars.peek() == Some(&'\n'));
            let changes_direction = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if (c.is_control() && !is_layout) || changes_direction {
                go::quote_char(c, &mut out);
            } else {
                out.push(c);
            }
        }

        // To a terminal that doesn't use UTF-8, some of these bytes are controls.
        for byte in chunk.invalid() {
            let _ = write!(out, "\\x{byte:02x}");
        }
    }
    out
}

/// Formats a key or a name as a single word: in quotes if it is empty, or has spaces or characters to escape.
pub(crate) fn word(bytes: &[u8]) -> String {
    let quoted = go::quote(bytes);
    // Quoting always adds two quotation marks.
    let has_escapes = quoted.len() != bytes.len() + 2;
    match str::from_utf8(bytes) {
        Ok(text) if !has_escapes && !text.is_empty() && !text.contains(' ') => text.to_owned(),
        _ => quoted,
    }
}

/// Quotes an argument for a shell, if necessary.
pub(crate) fn shell(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(plain) if !plain.is_empty() && bytes.iter().all(is_plain) => plain.to_owned(),
        Ok(printable) if text(printable) == printable => {
            format!("'{}'", printable.replace('\'', r"'\''"))
        }
        _ => dollar_quoted(bytes),
    }
}

/// Quotes a key as the last argument of a suggested command, in such a way that it can't be taken for a flag.
pub(crate) fn last_argument(key: &[u8]) -> String {
    let dashes = if key.starts_with(b"-") { "-- " } else { "" };
    format!("{dashes}{}", shell(key))
}

/// Quotes any bytes as `$'...'`, with octal escapes.
fn dollar_quoted(bytes: &[u8]) -> String {
    let mut out = "$'".to_owned();
    for byte in bytes {
        if is_plain(byte) {
            out.push(char::from(*byte));
        } else {
            let _ = write!(out, "\\{byte:03o}");
        }
    }
    out + "'"
}

/// Returns whether a shell takes a byte of an argument literally.
fn is_plain(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"/-_.,:=@".contains(byte)
}

/// The longest name of a file that common file systems allow.
const MAX_FILE_NAME_BYTES: usize = 255;

/// Encodes any bytes as the name of a file, with `%XX` for each byte that isn't safe there. Returns an empty string if
/// the name would be too long.
pub(crate) fn file_name(bytes: &[u8]) -> String {
    let mut name = String::new();
    for &byte in bytes {
        // A leading dot would hide the file, or lead out of the directory.
        let is_inner_dot = byte == b'.' && !name.is_empty();
        if byte.is_ascii_alphanumeric() || b"_-".contains(&byte) || is_inner_dot {
            name.push(char::from(byte));
        } else {
            let _ = write!(name, "%{byte:02X}");
        }

        if name.len() > MAX_FILE_NAME_BYTES {
            return String::new();
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            text("a\x1b[2J\r\u{9b}\u{202e}\x7f \"é\\"),
            r#"a\x1b[2J\r\u009b\u202e\x7f "é\"#
        );
    }

    #[test]
    fn only_controls_are_escaped_in_other_output() {
        let ordinary = "é \"a\\b\"\u{a0}👩\u{200d}💻\tx\r\ny\n";
        assert_eq!(controls(ordinary.as_bytes()), ordinary);
        assert_eq!(
            controls(b"\x1b[2J a\rb\x08 \x9b \xc2\x9b \xe2\x80\xae"),
            r"\x1b[2J a\rb\b \x9b \u009b \u202e"
        );
    }

    #[test]
    fn words_are_quoted_only_if_necessary() {
        let words = [&b"/a/\xc3\xa9"[..], b"", b"a b", b"a\n", b"\xff", b"\"a\""].map(word);
        assert_eq!(
            words,
            [
                "/a/é",
                r#""""#,
                r#""a b""#,
                r#""a\n""#,
                r#""\xff""#,
                r#""\"a\"""#
            ]
        );
    }

    #[test]
    fn shells_get_the_original_bytes() {
        let arguments = [&b"/app/"[..], b"", b"it's $HOME", b"a\x1b'\xff"].map(shell);
        assert_eq!(
            arguments,
            ["/app/", "''", r"'it'\''s $HOME'", r"$'a\033\047\377'"]
        );
    }
}
