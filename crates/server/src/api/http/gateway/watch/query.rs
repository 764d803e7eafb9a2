//! Parses the parameters of `/watch`.

use bytes::Bytes;
use http::HeaderValue;
use percent_encoding::percent_decode_str;
use stentor_proto::KeyInterval;

/// The request can't be understood.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum QueryError {
    #[error("unknown parameter {0:?}: use key, range_end, prefix, rev, wait and encoding")]
    Unknown(String),
    #[error("say what to watch: key=KEY, key=KEY&range_end=KEY, or prefix=PREFIX")]
    NoRange,
    #[error("{name} can't be {value:?}: use {expected}")]
    Invalid {
        name: &'static str,
        value: String,
        expected: &'static str,
    },
}

/// Encoding of keys and values in the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Text,
    Base64,
}

#[derive(Debug, PartialEq)]
pub(super) struct Query {
    pub(super) range: KeyInterval,
    /// First revision that is wanted; 0 for the next one.
    pub(super) start: i64,
    /// Waits for a single revision.
    pub(super) waits: bool,
    pub(super) encoding: Encoding,
}

impl Query {
    /// Parses the query of a request. `last_event` is the id of the last event that a browser has received, and takes
    /// precedence over the first revision in the query.
    pub(super) fn parse(
        query: &str,
        last_event: Option<&HeaderValue>,
    ) -> Result<Query, QueryError> {
        let mut key = None;
        let mut end = None;
        let mut prefix = None;
        let mut start = 0;
        let mut waits = false;
        let mut encoding = Encoding::Text;
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let value = decoded(value);
            match name {
                "key" => key = Some(value),
                "range_end" => end = Some(value),
                "prefix" => prefix = Some(value),
                "rev" => start = revision("rev", &value)?,
                "wait" if value == "true" => waits = true,
                "wait" if value == "false" => waits = false,
                "wait" => return Err(invalid("wait", &value, "true or false")),
                "encoding" if value == "text" => encoding = Encoding::Text,
                "encoding" if value == "base64" => encoding = Encoding::Base64,
                "encoding" => return Err(invalid("encoding", &value, "text or base64")),
                _ => return Err(QueryError::Unknown(name.to_owned())),
            }
        }
        let range = match (key, end, prefix) {
            (Some(key), None, None) => KeyInterval::key(key),
            (Some(key), Some(end), None) => KeyInterval::from_wire(key, end),
            (None, None, Some(prefix)) => KeyInterval::prefix(prefix),
            _ => return Err(QueryError::NoRange),
        };
        if let Some(last) = last_event.filter(|last| !last.is_empty()) {
            start = revision("Last-Event-ID", last.as_bytes())?.saturating_add(1);
        }
        Ok(Query {
            range,
            start,
            waits,
            encoding,
        })
    }
}

/// Decodes the percent-encoded value of a query parameter.
fn decoded(value: &str) -> Bytes {
    percent_decode_str(&value.replace('+', " ")).collect()
}

fn invalid(name: &'static str, value: &[u8], expected: &'static str) -> QueryError {
    QueryError::Invalid {
        name,
        value: String::from_utf8_lossy(value).into_owned(),
        expected,
    }
}

fn revision(name: &'static str, value: &[u8]) -> Result<i64, QueryError> {
    let number = std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok());
    number
        .filter(|revision| *revision >= 0)
        .ok_or_else(|| invalid(name, value, "a revision"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str) -> Result<Query, QueryError> {
        Query::parse(query, None)
    }

    #[test]
    fn ranges_have_the_three_forms_of_the_client() {
        assert_eq!(
            parse("key=a%2Fb+c").unwrap().range,
            KeyInterval::key("a/b c")
        );
        assert_eq!(
            parse("key=a&range_end=%00").unwrap().range,
            KeyInterval::from_key("a")
        );
        assert_eq!(parse("prefix=").unwrap().range, KeyInterval::all());
        for query in ["", "rev=1", "range_end=b", "key=a&prefix=b"] {
            assert_eq!(parse(query), Err(QueryError::NoRange), "{query}");
        }
    }

    #[test]
    fn browsers_continue_after_their_last_event() {
        let last = HeaderValue::from_static("41");
        assert_eq!(Query::parse("key=a&rev=7", Some(&last)).unwrap().start, 42);
        assert_eq!(parse("key=a&rev=7").unwrap().start, 7);
    }

    /// A misspelt parameter would otherwise lose events without notice.
    #[test]
    fn unknown_parameters_and_values_are_refused() {
        assert_eq!(
            parse("key=a&revision=7"),
            Err(QueryError::Unknown("revision".to_owned()))
        );
        for query in [
            "key=a&rev=x",
            "key=a&rev=-1",
            "key=a&wait",
            "key=a&encoding=hex",
        ] {
            assert!(
                matches!(parse(query), Err(QueryError::Invalid { .. })),
                "{query}"
            );
        }
    }
}
