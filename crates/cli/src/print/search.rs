//! Formats the results of a search.

use stentor_proto::historypb::{Match, SearchResponse};

use super::{Printer, message};
use crate::escape;
use crate::json::{Json, Object};

impl Printer {
    /// Formats one line for each match: the key, and the text around a match in its value.
    pub(crate) fn matches(&self, matches: &[Match]) -> String {
        let mut out = String::new();
        for found in matches {
            let Some(version) = &found.version else { continue };
            out += &self.key(version.kv.as_ref().map_or(&[][..], |pair| &pair.key));
            if !found.excerpt.is_empty() {
                let dots = |is_cut: bool| if is_cut { "…" } else { "" };
                let before = dots(found.excerpt_offset > 0);
                let after = dots(found.excerpt_offset + (found.excerpt.len() as u64) < version.value_bytes);
                let excerpt = escape::text(&String::from_utf8_lossy(&self.text(&found.excerpt)));
                out += &format!("  {before}{excerpt}{after}");
            }
            out.push('\n');
        }
        out
    }
}

/// Formats the sum of all pages.
pub(crate) fn search_json(found: &SearchResponse) -> Object {
    let one = |found: &Match| {
        let pair = found.version.clone().and_then(|version| version.kv).unwrap_or_default();
        Object::default()
            .with("key", Json::base64(&pair.key))
            .with("mod_revision", Json::Int(pair.mod_revision))
            .with("in_key", Json::Bool(found.in_key))
            .with_some("excerpt", Json::base64(&found.excerpt))
            .with_some("excerpt_offset", Json::Uint(found.excerpt_offset))
            .into()
    };
    message::answer(found.header.as_ref())
        .with("revision", Json::Int(found.at.unwrap_or_default().revision))
        .with("matches", Json::List(found.matches.iter().map(one).collect()))
        .with("searched_keys", Json::Uint(found.searched_keys))
        .with("complete", Json::Bool(found.next_key.is_empty()))
        .with_some("next_key", Json::base64(&found.next_key))
        .with_some("restricted", Json::Bool(found.restricted))
}
