//! Formats the results of a search.

use bytes::Bytes;
use serde::Serialize;
use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::historypb::{Match, SearchResponse};

use super::Printer;
use crate::{escape, json};

impl Printer {
    /// Formats one line for each match: the key, and the text around a match in its value.
    pub(crate) fn matches(&self, matches: &[Match]) -> String {
        let mut out = String::new();
        for found in matches {
            let Some(version) = &found.version else {
                continue;
            };

            out += &self.key(version.kv.as_ref().map_or(&[][..], |pair| &pair.key));
            if !found.excerpt.is_empty() {
                out += "  ";
                out += &self.excerpt(found, version.value_bytes);
            }
            out.push('\n');
        }
        out
    }

    /// Formats the text around a match, with an ellipsis on each side where the value continues.
    fn excerpt(&self, found: &Match, value_bytes: u64) -> String {
        let start = found.excerpt_offset;
        let end = start + found.excerpt.len() as u64;
        let before = if start > 0 { "…" } else { "" };
        let after = if end < value_bytes { "…" } else { "" };

        let text = escape::text(&String::from_utf8_lossy(&self.text(&found.excerpt)));
        format!("{before}{text}{after}")
    }
}

#[derive(Serialize)]
struct SearchJson<'a> {
    #[serde(skip_serializing_if = "json::is_empty")]
    header: Option<ResponseHeader>,
    revision: i64,
    matches: Vec<MatchJson<'a>>,
    searched_keys: u64,
    complete: bool,
    #[serde(
        serialize_with = "json::base64",
        skip_serializing_if = "json::is_empty"
    )]
    next_key: &'a [u8],
    #[serde(skip_serializing_if = "json::is_empty")]
    restricted: bool,
}

#[derive(Serialize)]
struct MatchJson<'a> {
    #[serde(serialize_with = "json::base64")]
    key: Bytes,
    mod_revision: i64,
    in_key: bool,
    #[serde(
        serialize_with = "json::base64",
        skip_serializing_if = "json::is_empty"
    )]
    excerpt: &'a [u8],
    #[serde(skip_serializing_if = "json::is_empty")]
    excerpt_offset: u64,
}

/// Formats the combined result of all pages.
pub(crate) fn search_json(response: &SearchResponse) -> String {
    let matches = response.matches.iter().map(|found| {
        let pair = found
            .version
            .clone()
            .and_then(|version| version.kv)
            .unwrap_or_default();
        MatchJson {
            key: pair.key,
            mod_revision: pair.mod_revision,
            in_key: found.in_key,
            excerpt: &found.excerpt,
            excerpt_offset: found.excerpt_offset,
        }
    });

    json::line(SearchJson {
        header: response.header,
        revision: response.at.unwrap_or_default().revision,
        matches: matches.collect(),
        searched_keys: response.searched_keys,
        complete: response.next_key.is_empty(),
        next_key: &response.next_key,
        restricted: response.restricted,
    })
}
