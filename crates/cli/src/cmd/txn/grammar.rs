//! Parser for transactions: comparisons, then two lists of operations, each terminated by an empty line.

use std::ffi::OsString;
use std::io::{ErrorKind, Read};

use bytes::Bytes;
use clap::{FromArgMatches as _, Subcommand};
use stentor_conventions::text::LineReader;
use stentor_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

use crate::cmd::{del, get, put};
use crate::failure::{CliFailure, Result};
use crate::flags::like_go;
use crate::go;

/// The operations of a transaction.
#[derive(Debug, Subcommand)]
enum Operation {
    Get(get::GetArgs),
    Put(put::PutArgs),
    Del(del::DelArgs),
}

/// Parses a transaction. Calls `prompt` with the name of each part before reading it.
pub(crate) fn read(
    input: &mut LineReader<impl Read>,
    mut prompt: impl FnMut(&str) -> Result<()>,
) -> Result<TxnRequest> {
    prompt("compares:")?;
    let compare = read_block(input, |line, _| compare(line))?;

    prompt("success requests (get, put, del):")?;
    let success = read_block(input, operation)?;

    prompt("failure requests (get, put, del):")?;
    let failure = read_block(input, operation)?;

    Ok(TxnRequest {
        compare,
        success,
        failure,
    })
}

/// Parses lines up to an empty one. `parse_line` may read further lines from the input.
fn read_block<R: Read, T>(
    input: &mut LineReader<R>,
    mut parse_line: impl FnMut(&str, &mut R) -> Result<T>,
) -> Result<Vec<T>> {
    let mut items = Vec::new();
    loop {
        let line = read_line(input)?;
        let line = line.trim();
        if line.is_empty() {
            return Ok(items);
        }
        items.push(parse_line(line, input.rest())?);
    }
}

/// Reads a line. An unterminated line counts as the end of the input, which may have been cut off.
fn read_line(input: &mut LineReader<impl Read>) -> Result<String> {
    match input.line() {
        Ok(line) if line.ends_with('\n') => Ok(line),
        Ok(_) => Err(CliFailure::input(
            "EOF (each of the three parts of a transaction must end with an empty line)",
        )),
        Err(error) if error.kind() == ErrorKind::InvalidData => Err(CliFailure::input(format!(
            "{error}, and write other bytes as \"\\xff\""
        ))),
        Err(error) => Err(CliFailure::input(error)),
    }
}

/// Result of parsing a comparison, up to the first error.
#[derive(Debug, Default)]
struct ComparisonParts<'a> {
    key: Vec<u8>,
    operator: &'a str,
    value: Option<Vec<u8>>,
    /// The text after the value.
    rest: &'a str,
}

/// Parses `"key") OPERATOR "value"`.
fn split_comparison(text: &str) -> ComparisonParts<'_> {
    let mut parts = ComparisonParts::default();
    let Some((key, rest)) = go::unquote(text.trim_start_matches(' ')) else {
        return parts;
    };
    parts.key = key;

    let Some(rest) = rest.strip_prefix(')').filter(|rest| rest.starts_with(' ')) else {
        return parts;
    };
    let rest = rest.trim_start_matches(' ');
    let (operator, rest) = rest.split_at(rest.find(char::is_whitespace).unwrap_or(rest.len()));
    parts.operator = operator;

    if let Some((value, rest)) = go::unquote(rest.trim_start_matches(' ')) {
        parts.value = Some(value);
        parts.rest = rest.trim();
    }
    parts
}

/// Parses a comparison, such as `mod("key") > "0"`.
fn compare(line: &str) -> Result<Compare> {
    let (target, rest) = line.split_once('(').ok_or_else(|| malformed(line, ""))?;
    let parts = split_comparison(rest);
    let Some(value) = parts.value else {
        let key = go::quote(&parts.key);
        let detail = format!("; got {target}({key}) {} \"\"", parts.operator);
        return Err(malformed(line, &detail));
    };
    // A comment can't be a second condition, and etcdctl accepts it.
    if !parts.rest.is_empty() && !parts.rest.starts_with('#') {
        let detail = " (text follows the value; write each comparison on a line of its own)";
        return Err(malformed(line, detail));
    }

    let (target, operand) = match target {
        "ver" | "version" => (
            CompareTarget::Version,
            TargetUnion::Version(parse_number(&value, 10, line)?),
        ),
        "c" | "create" => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(parse_number(&value, 10, line)?),
        ),
        "m" | "mod" => (
            CompareTarget::Mod,
            TargetUnion::ModRevision(parse_number(&value, 10, line)?),
        ),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        "lease" => (
            CompareTarget::Lease,
            TargetUnion::Lease(parse_number(&value, 16, line)?),
        ),
        unknown => return Err(malformed(line, &format!(" (unknown target {unknown})"))),
    };

    let result = match parts.operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        unknown => {
            let detail = format!(" (unknown operator {unknown}, expected one of = != > <)");
            return Err(malformed(line, &detail));
        }
    };

    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: parts.key.into(),
        range_end: Bytes::new(),
        target_union: Some(operand),
    })
}

fn malformed(line: &str, detail: &str) -> CliFailure {
    CliFailure::input(format!("malformed comparison: {line}{detail}"))
}

/// Parses the value of the comparison in `read_line` as a number.
fn parse_number(value: &[u8], base: u32, line: &str) -> Result<i64> {
    str::from_utf8(value)
        .ok()
        .and_then(|text| go::parse_int(text, base).ok())
        .ok_or_else(|| CliFailure::input(format!("invalid txn compare request: {line}")))
}

/// Parses an operation in the notation of the command line, such as `put key "a value"`. A put without a value uses the
/// rest of the input as its value.
fn operation(line: &str, input: &mut impl Read) -> Result<RequestOp> {
    let words = words(line)?;
    if words.len() < 2 {
        return Err(CliFailure::input(format!(
            "invalid txn compare request: {line}"
        )));
    }

    let command = like_go(Operation::augment_subcommands(
        clap::Command::new("txn")
            .no_binary_name(true)
            .subcommand_required(true)
            .disable_help_subcommand(true),
    ));
    let operation = command
        .try_get_matches_from(words)
        .and_then(|matches| Operation::from_arg_matches(&matches))
        .map_err(|error| {
            eprintln!("{}", error.render().to_string().trim_end());
            CliFailure::input(format!("invalid txn request: {line}"))
        })?;

    let request = match operation {
        Operation::Get(get) => Request::RequestRange(get.request()?),
        Operation::Put(put) => Request::RequestPut(put.request(input)?),
        Operation::Del(del) => Request::RequestDeleteRange(del.request()?),
    };
    Ok(RequestOp {
        request: Some(request),
    })
}

/// Splits a line into words like a shell. Double-quoted words may contain escapes, single-quoted ones are literal.
pub(crate) fn words(line: &str) -> Result<Vec<OsString>> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() {
        let (word, after) = take_word(rest)?
            .ok_or_else(|| CliFailure::input(format!("a quote is not closed: {line}")))?;
        words.push(crate::os::string(word)?);
        rest = after.trim_start();
    }
    Ok(words)
}

/// Returns the word at the start of `text`, and the text after it. Returns `None` at a quote that is never closed.
fn take_word(text: &str) -> Result<Option<(Vec<u8>, &str)>> {
    if text.starts_with('"') {
        if !has_closing_quote(text) {
            return Ok(None);
        }
        let unquoted = go::unquote(text)
            .ok_or_else(|| CliFailure::input("invalid escape sequence in a quoted string"))?;
        return Ok(Some(unquoted));
    }

    if let Some(quoted) = text.strip_prefix('\'') {
        return Ok(quoted
            .split_once('\'')
            .map(|(word, after)| (word.into(), after)));
    }

    let (word, after) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    Ok(Some((word.into(), after)))
}

/// Returns whether the double quote at the start of `text` is followed by another one that isn't escaped.
fn has_closing_quote(text: &str) -> bool {
    text[1..]
        .replace(r"\\", "")
        .replace(r#"\""#, "")
        .contains('"')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Exit;

    fn parse(text: &str) -> Result<TxnRequest> {
        read(&mut LineReader::new(text.as_bytes()), |_| Ok(()))
    }

    fn message(text: &str) -> String {
        let failure = parse(text).unwrap_err();
        assert_eq!(failure.exit, Exit::InvalidInput);
        failure.message.unwrap()
    }

    #[test]
    fn parses_the_three_parts_of_a_transaction() {
        let txn =
            parse("  mod(\"a\")  >  \"0\" \nval(\"b\") != \"x\\ny\"\n\nput a \"x y\"\nget --prefix a\n\ndel b\n\n")
                .unwrap();
        assert_eq!(txn.compare.len(), 2);
        assert_eq!(
            txn.compare[0].target_union,
            Some(TargetUnion::ModRevision(0))
        );
        assert_eq!(txn.compare[0].result, i32::from(CompareResult::Greater));
        assert_eq!(
            txn.compare[1].target_union,
            Some(TargetUnion::Value("x\ny".into()))
        );

        let Some(Request::RequestPut(put)) = &txn.success[0].request else {
            panic!("{txn:?}")
        };
        assert_eq!((&put.key[..], &put.value[..]), (&b"a"[..], &b"x y"[..]));
        let Some(Request::RequestRange(get)) = &txn.success[1].request else {
            panic!("{txn:?}")
        };
        assert_eq!(&get.range_end[..], b"b");
        assert!(matches!(
            txn.failure[0].request,
            Some(Request::RequestDeleteRange(_))
        ));
    }

    #[test]
    fn leases_are_compared_in_hexadecimal() {
        let txn = parse("lease(\"a\") = \"1f\"\n\n\n\n").unwrap();
        assert_eq!(txn.compare[0].target_union, Some(TargetUnion::Lease(31)));
    }

    #[test]
    fn reports_errors_in_comparisons() {
        assert_eq!(message("foo\n"), "malformed comparison: foo");
        assert_eq!(
            message("mod(a) > \"0\"\n"),
            "malformed comparison: mod(a) > \"0\"; got mod(\"\")  \"\""
        );
        assert_eq!(
            message("mod(\"a\") > 0\n"),
            "malformed comparison: mod(\"a\") > 0; got mod(\"a\") > \"\""
        );
        assert_eq!(
            message("mod(\"a\")>\"0\"\n"),
            "malformed comparison: mod(\"a\")>\"0\"; got mod(\"a\")  \"\""
        );
        assert_eq!(
            message("zod(\"a\") > \"0\"\n"),
            "malformed comparison: zod(\"a\") > \"0\" (unknown target zod)"
        );
        assert_eq!(
            message("mod(\"a\") > \"zz\"\n"),
            "invalid txn compare request: mod(\"a\") > \"zz\""
        );
        assert!(message("mod(\"a\") >= \"0\"\n").contains("unknown operator >="));
        assert!(message("mod(\"a\") > \"0\"").starts_with("EOF ("));
    }

    #[test]
    fn reports_errors_in_operations() {
        assert_eq!(message("\nput\n"), "invalid txn compare request: put");
        assert_eq!(message("\nfoo a\n"), "invalid txn request: foo a");
        assert_eq!(
            message("\nget a --nope\n"),
            "invalid txn request: get a --nope"
        );
        assert_eq!(parse("\nput a\n").unwrap_err().exit, Exit::BadArgs);
    }

    #[test]
    fn parses_quoted_words() {
        let words = |line| {
            words(line)
                .unwrap()
                .into_iter()
                .map(OsString::into_encoded_bytes)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            words(r#"put "k k" 'it is' x'y "" ''"#),
            [&b"put"[..], b"k k", b"it is", b"x'y", b"", b""]
        );
        assert_eq!(
            words(r#"a"b c"d "\xff\n" `r`"#),
            [&b"a\"b"[..], b"c\"d", b"\xff\n", b"`r`"]
        );
        for line in [r#"q "open"#, "q 'open", r#"a "\q""#] {
            assert!(super::words(line).is_err(), "{line}");
        }
    }
}
