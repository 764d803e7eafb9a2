//! The method Search, which reads those parts of a range that the caller may read.

use bytes::Bytes;
use stentor_mvcc::history::{Error, Match, Search, Searched};
use stentor_proto::authpb::permission::Type;
use stentor_proto::{EtcdError, KeyInterval, RangeEnd, historypb as pb};
use stentor_state::{Caller, StateView, auth};

use super::{HistoryCall, HistoryRequest, ROWS, range, version};

/// Number of bytes that an excerpt includes on each side of the match.
const CONTEXT_BYTES: usize = 40;

impl HistoryRequest for pb::SearchRequest {
    type Response = pb::SearchResponse;

    const SKIPS_FORBIDDEN: bool = true;

    fn keys(&self) -> Option<KeyInterval> {
        Some(range(&self.key, &self.range_end))
    }

    fn read(&self, call: &HistoryCall<'_>) -> Result<pb::SearchResponse, Error> {
        let keys = range(&self.key, &self.range_end);
        let restricted = call
            .view
            .authorize(call.caller, &auth::AccessRequest::Watch(&keys))
            .is_err();
        let ranges = if restricted {
            readable_parts(call.view, call.caller, &keys)
        } else {
            vec![keys]
        };
        if ranges.is_empty() {
            return Err(Error::Store(EtcdError::PermissionDenied.into()));
        }

        let (revision, at) = call.resolve(self.at)?;
        let search = Search {
            text: &self.text,
            in_values: self.in_values,
            match_case: self.match_case,
        };
        let limit = ROWS.limit(self.limit);
        let Searched { page, keys } = call.timeline.search(&ranges, revision, search, limit)?;

        // The parts after this page are only counted, for `remaining_keys`.
        let remainder = page.next.clone().map(KeyInterval::from_key);
        let remaining = ranges
            .iter()
            .filter_map(|range| intersection(range, remainder.as_ref()?));
        Ok(pb::SearchResponse {
            header: call.header,
            at,
            matches: page
                .items
                .iter()
                .map(|found| to_wire(found, self.text.len()))
                .collect::<Result<_, _>>()?,
            searched_keys: keys,
            remaining_keys: remaining.map(|range| call.view.count(&range)).sum(),
            next_key: page.next.unwrap_or_default(),
            restricted,
        })
    }
}

fn to_wire(found: &Match, text_bytes: usize) -> Result<pb::Match, Error> {
    let value = found.record.pair()?.value;
    let excerpt = match found.in_value {
        Some(at) => {
            let end = value.len().min(at + text_bytes + CONTEXT_BYTES);
            at.saturating_sub(CONTEXT_BYTES)..end
        }
        None => 0..0,
    };

    // The excerpt is sent instead of the value.
    let keys_only = true;
    Ok(pb::Match {
        version: Some(version(&found.record, keys_only)?),
        in_key: found.in_key,
        excerpt_offset: excerpt.start as u64,
        excerpt: value.slice(excerpt),
    })
}

/// Returns the parts of a range that the caller may read, in order and without overlaps.
fn readable_parts(view: &StateView, caller: &Caller, range: &KeyInterval) -> Vec<KeyInterval> {
    let mut parts = Vec::new();
    // The part of `range` that follows the last part found. Searching only there prevents overlaps.
    let mut remainder = Some(range.clone());
    for granted in granted_ranges(view, caller) {
        let Some(part) = remainder
            .as_ref()
            .and_then(|remainder| intersection(remainder, &granted))
        else {
            continue;
        };

        // The roles only provide candidates. Each part must pass the same permission check as any other read.
        if view
            .authorize(caller, &auth::AccessRequest::Watch(&part))
            .is_ok()
        {
            remainder =
                end_of(&part).and_then(|end| intersection(range, &KeyInterval::from_key(end)));
            parts.push(part);
        }
    }
    parts
}

/// Returns the ranges that the caller's roles may read, ordered by their first keys. They may overlap.
fn granted_ranges(view: &StateView, caller: &Caller) -> Vec<KeyInterval> {
    let Caller::User(identity) = caller else {
        return Vec::new();
    };
    let roles = view
        .auth()
        .user(&identity.name)
        .map(auth::User::roles)
        .unwrap_or_default();

    let mut granted: Vec<_> = roles
        .iter()
        .flat_map(|role| view.auth().permissions_of_role(role).unwrap_or_default())
        .filter(|permission| permission.perm_type() != Type::Write)
        .map(|permission| KeyInterval::from_wire(permission.key, permission.range_end))
        .collect();
    granted.sort_unstable_by(|a, b| a.start().cmp(b.start()));
    granted
}

/// Returns the intersection of two ranges, or `None` if it is empty.
fn intersection(a: &KeyInterval, b: &KeyInterval) -> Option<KeyInterval> {
    let start = a.start().max(b.start()).clone();
    let both = match end_of(a).into_iter().chain(end_of(b)).min() {
        Some(end) => KeyInterval::interval(start, end),
        None => KeyInterval::from_key(start),
    };
    (!both.is_empty()).then_some(both)
}

/// Returns the exclusive end of a range, or `None` if it is unbounded.
fn end_of(range: &KeyInterval) -> Option<Bytes> {
    match range.end() {
        RangeEnd::Single => Some([&range.start()[..], &[0]].concat().into()),
        RangeEnd::Before(end) => Some(end.clone()),
        RangeEnd::Unbounded => None,
    }
}
