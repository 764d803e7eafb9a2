//! Formats and parses numbers, durations and strings like Go, for compatibility with etcdctl.

use std::fmt::Write as _;
use std::time::Duration;

use stentor_conventions::ParseDurationError;
use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory as _};

/// Parses an integer in the given base, with Go's error messages. In base 0, the prefix (0x, 0o, 0b or 0) determines
/// the base.
pub(crate) fn parse_int(text: &str, base: u32) -> Result<i64, String> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    parse_digits(sign, text.strip_prefix(['-', '+']).unwrap_or(text), base)
        .map_err(|why| parse_error("ParseInt", text, why))
}

/// Parses an unsigned integer like [`parse_int`].
pub(crate) fn parse_uint(text: &str, base: u32) -> Result<u64, String> {
    parse_digits(1, text, base).map_err(|why| parse_error("ParseUint", text, why))
}

fn parse_digits<T: TryFrom<i128>>(sign: i128, digits: &str, base: u32) -> Result<T, &'static str> {
    let (base, digits) = if base == 0 {
        split_base_prefix(digits)
    } else {
        (base, digits)
    };
    if digits.is_empty() || !digits.chars().all(|c| c.is_digit(base)) {
        return Err("invalid syntax");
    }

    i128::from_str_radix(digits, base)
        .ok()
        .and_then(|value| T::try_from(sign * value).ok())
        .ok_or("value out of range")
}

fn parse_error(function: &str, text: &str, why: &str) -> String {
    format!("strconv.{function}: parsing {}: {why}", quote(text))
}

fn split_base_prefix(digits: &str) -> (u32, &str) {
    let lower = digits.get(..2).map(str::to_ascii_lowercase);
    match lower.as_deref() {
        Some("0x") => (16, &digits[2..]),
        Some("0o") => (8, &digits[2..]),
        Some("0b") => (2, &digits[2..]),
        _ if digits.len() > 1 && digits.starts_with('0') => (8, &digits[1..]),
        _ => (10, digits),
    }
}

/// Parses a boolean like Go's flags.
pub(crate) fn parse_bool(text: &str) -> Result<bool, String> {
    stentor_conventions::parse_bool(text).ok_or_else(|| bool_error(text))
}

/// Returns Go's message for a text that is not a boolean.
pub(crate) fn bool_error(text: &str) -> String {
    parse_error("ParseBool", text, "invalid syntax")
}

/// Parses a duration such as `1.5s`, `100ms` or `1m30s`, with Go's error messages. Refuses negative durations.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    stentor_conventions::parse_duration(text).map_err(|error| duration_error(text, &error))
}

/// Returns Go's message for a text that is not a duration.
pub(crate) fn duration_error(text: &str, error: &ParseDurationError) -> String {
    match error {
        ParseDurationError::MissingUnit => {
            format!("time: missing unit in duration {}", quote(text))
        }
        ParseDurationError::UnknownUnit(unit) => {
            format!(
                "time: unknown unit {} in duration {}",
                quote(unit),
                quote(text)
            )
        }
        _ => format!("time: invalid duration {}", quote(text)),
    }
}

/// Formats a duration in the largest suitable unit, with as many decimals as needed.
pub(crate) fn duration(value: Duration) -> String {
    // The seconds have at most eleven significant digits, so an `f64` prints them exactly.
    let seconds = (value.as_nanos() % 60_000_000_000) as f64 / 1e9;
    match value.as_secs() / 60 {
        _ if value.is_zero() => "0s".to_owned(),
        // Below a minute, Rust's `Debug` format matches Go's.
        0 => format!("{value:?}"),
        minutes @ ..60 => format!("{minutes}m{seconds}s"),
        minutes => format!("{}h{}m{seconds}s", minutes / 60, minutes % 60),
    }
}

/// Formats a number of bytes like etcdctl, such as `20 kB` or `2.1 GB`.
pub(crate) fn bytes(count: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if count < 10 {
        return format!("{count} B");
    }

    let power = count.ilog(1000);
    let value = (count as f64 / 1000f64.powi(power as i32) * 10.0 + 0.5).floor() / 10.0;
    let unit = UNITS[power as usize % UNITS.len()];
    if value < 10.0 {
        format!("{value:.1} {unit}")
    } else {
        format!("{value:.0} {unit}")
    }
}

/// Quotes a string like Go. Escapes unprintable characters and invalid UTF-8.
pub(crate) fn quote(text: impl AsRef<[u8]>) -> String {
    let bytes = text.as_ref();
    let mut out = String::with_capacity(bytes.len() + 2);
    out.push('"');
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            quote_char(c, &mut out);
        }
        for byte in chunk.invalid() {
            let _ = write!(out, "\\x{byte:02x}");
        }
    }
    out.push('"');
    out
}

/// Characters that have a short escape sequence, each with the character that follows the backslash.
const ESCAPES: [(char, char); 9] = [
    ('"', '"'),
    ('\\', '\\'),
    ('\u{7}', 'a'),
    ('\u{8}', 'b'),
    ('\u{c}', 'f'),
    ('\n', 'n'),
    ('\r', 'r'),
    ('\t', 't'),
    ('\u{b}', 'v'),
];

/// Appends a character as it is written in a Go string.
pub(crate) fn quote_char(c: char, out: &mut String) {
    if let Some((_, name)) = ESCAPES.iter().find(|(plain, _)| *plain == c) {
        return out.extend(['\\', *name]);
    }

    let _ = match c as u32 {
        _ if is_printable(c) => out.write_char(c),
        code @ ..0x80 => write!(out, "\\x{code:02x}"),
        code @ 0x80..0x1_0000 => write!(out, "\\u{code:04x}"),
        code => write!(out, "\\U{code:08x}"),
    };
}

/// Follows Go's `unicode.IsPrint`.
pub(crate) fn is_printable(c: char) -> bool {
    match c.general_category_group() {
        GeneralCategoryGroup::Other => false,
        GeneralCategoryGroup::Separator => c == ' ',
        _ => true,
    }
}

/// Parses a Go string literal at the start of `text`, in double quotes or backquotes. Also returns the rest of the
/// text. Returns `None` if there is no literal.
pub(crate) fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        let (value, rest) = raw.split_once('`')?;
        return Some((value.as_bytes().to_vec(), rest));
    }

    let mut rest = text.strip_prefix('"')?;
    let mut out = Vec::new();
    loop {
        let c = rest.chars().next()?;
        rest = &rest[c.len_utf8()..];
        match c {
            '"' => return Some((out, rest)),
            '\\' => rest = unescape(rest, &mut out)?,
            c => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

/// Decodes the escape sequence after a backslash into `out`, and returns the text after it.
fn unescape<'a>(rest: &'a str, out: &mut Vec<u8>) -> Option<&'a str> {
    let name = rest.chars().next()?;
    let (digits, base) = match name {
        '0'..='7' => (0..3, 8),
        'x' => (1..3, 16),
        'u' => (1..5, 16),
        'U' => (1..9, 16),
        _ => {
            let (plain, _) = ESCAPES.iter().find(|(_, known)| *known == name)?;
            out.push(*plain as u8);
            return rest.get(1..);
        }
    };

    let code = u32::from_str_radix(rest.get(digits.clone())?, base).ok()?;
    match name {
        'u' | 'U' => out.extend(char::from_u32(code)?.to_string().bytes()),
        _ => out.push(code.try_into().ok()?),
    }
    rest.get(digits.end..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_parsed_like_go() {
        assert_eq!(parse_int("42", 10), Ok(42));
        assert_eq!(parse_int("-7", 10), Ok(-7));
        assert_eq!(parse_int("7fffffffffffffff", 16), Ok(i64::MAX));
        assert_eq!(parse_int("0x10", 0), Ok(16));
        assert_eq!(parse_int("010", 0), Ok(8));
        assert_eq!(
            parse_int("zz", 16).unwrap_err(),
            r#"strconv.ParseInt: parsing "zz": invalid syntax"#
        );
        assert_eq!(
            parse_int("8000000000000000", 16).unwrap_err(),
            r#"strconv.ParseInt: parsing "8000000000000000": value out of range"#
        );
        assert!(
            parse_int("", 10).is_err()
                && parse_int("-", 10).is_err()
                && parse_int("+-1", 10).is_err()
        );
    }

    #[test]
    fn unsigned_integers_are_parsed_like_go() {
        assert_eq!(parse_uint("ffffffffffffffff", 16), Ok(u64::MAX));
        assert_eq!(parse_uint("0x10", 0), Ok(16));
        for text in ["", "-1", "+1", "zz"] {
            let expected = format!("strconv.ParseUint: parsing \"{text}\": invalid syntax");
            assert_eq!(parse_uint(text, 16).unwrap_err(), expected);
        }
        assert!(
            parse_uint("10000000000000000", 16)
                .unwrap_err()
                .ends_with("value out of range")
        );
    }

    #[test]
    fn durations_are_parsed_and_formatted_like_go() {
        for (text, nanos) in [
            ("0s", 0),
            ("1ns", 1),
            ("890.442µs", 890_442),
            ("1.923952ms", 1_923_952),
            ("7.062039ms", 7_062_039),
            ("5.002840765s", 5_002_840_765),
            ("5s", 5_000_000_000),
            ("1m0s", 60_000_000_000),
            ("1h1m1.5s", 3_661_500_000_000),
        ] {
            assert_eq!(duration(Duration::from_nanos(nanos)), text);
            assert_eq!(parse_duration(text), Ok(Duration::from_nanos(nanos)));
        }
        assert_eq!(
            parse_duration("1").unwrap_err(),
            r#"time: missing unit in duration "1""#
        );
        assert_eq!(
            parse_duration("1x").unwrap_err(),
            r#"time: unknown unit "x" in duration "1x""#
        );
        assert!(
            parse_duration("").is_err()
                && parse_duration("-1s").is_err()
                && parse_duration("1..s").is_err()
        );
    }

    #[test]
    fn byte_counts_are_formatted_for_people() {
        for (count, text) in [
            (0, "0 B"),
            (9, "9 B"),
            (999, "999 B"),
            (1_500, "1.5 kB"),
            (20_480, "20 kB"),
            (2_147_483_648, "2.1 GB"),
            (u64::MAX, "18 EB"),
        ] {
            assert_eq!(bytes(count), text);
        }
    }

    #[test]
    fn unquoting_reverses_quoting() {
        for (bytes, text) in [
            (&b"a b"[..], r#""a b""#),
            (b"say \"hi\"\\", r#""say \"hi\"\\""#),
            (b"\x00\x07\n\x7f", r#""\x00\a\n\x7f""#),
            (
                "é e\u{301} \u{200b} \u{10ffff}".as_bytes(),
                "\"é e\u{301} \\u200b \\U0010ffff\"",
            ),
            ("\u{a0}\u{2028}\u{85}".as_bytes(), r#""\u00a0\u2028\u0085""#),
            (b"\xffa\xc3", r#""\xffa\xc3""#),
            (b"it's", r#""it's""#),
        ] {
            assert_eq!(quote(bytes), text);
            assert_eq!(unquote(text), Some((bytes.to_vec(), "")), "{text}");
        }
        assert_eq!(
            unquote("`raw\\n` rest"),
            Some((b"raw\\n".to_vec(), " rest"))
        );
        assert_eq!(unquote(r#""open"#), None);
        assert_eq!(unquote(r#""\q""#), None);
        assert_eq!(unquote("'x'"), None);
    }
}
