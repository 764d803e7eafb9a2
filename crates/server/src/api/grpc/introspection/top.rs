//! Builds the response of the method Top from the measured usage of prefixes.

use std::cmp::Reverse;

use stentor_mvcc::history::{Breakdown, KeyspaceUsage};
use stentor_proto::introspectionpb::top_request::Order;
use stentor_proto::introspectionpb::{PrefixUsage, TopRequest, TopResponse};

use crate::ops::row_limits::{Rows, beginning};

/// Number of prefixes in a response.
const ROWS: Rows = Rows {
    default: 20,
    max: 1_000,
};

/// Returns the largest rows in the requested order, the total, and the sum of the omitted rows. Watcher counts are
/// marked as estimates if some members didn't respond.
pub(super) fn response(
    request: &TopRequest,
    breakdown: Breakdown,
    are_members_missing: bool,
) -> TopResponse {
    let Breakdown {
        total,
        mut rows,
        mut others,
        unexplained_bytes,
    } = breakdown;

    rows.sort_by_cached_key(|row| {
        Reverse((sort_key(row, request.order()), row.stored_bytes.value))
    });
    let limit = ROWS.limit(request.limit);
    for row in rows.drain(limit.min(rows.len())..) {
        others += &row;
    }

    TopResponse {
        total: Some(to_wire(total, are_members_missing)),
        rows: rows
            .into_iter()
            .map(|row| to_wire(row, are_members_missing))
            .collect(),
        others: (others.versions > 0).then(|| to_wire(others, are_members_missing)),
        unexplained_bytes,
        ..TopResponse::default()
    }
}

fn to_wire(usage: KeyspaceUsage, are_members_missing: bool) -> PrefixUsage {
    PrefixUsage {
        key: beginning(usage.key),
        is_prefix: usage.is_prefix,
        keys: usage.keys,
        bytes: usage.bytes.value,
        bytes_estimated: usage.bytes.is_estimate,
        stored_bytes: usage.stored_bytes.value,
        stored_estimated: usage.stored_bytes.is_estimate,
        history_bytes: usage.history_bytes.value,
        history_estimated: usage.history_bytes.is_estimate,
        versions: usage.versions,
        writes_per_minute: usage.writes_per_minute.value,
        writes_estimated: usage.writes_per_minute.is_estimate,
        watchers: usage.watchers.value,
        watchers_estimated: usage.watchers.is_estimate || are_members_missing,
    }
}

fn sort_key(usage: &KeyspaceUsage, order: Order) -> u64 {
    match order {
        Order::Bytes => usage.stored_bytes.value,
        Order::Current => usage.stored_bytes.value - usage.history_bytes.value,
        Order::History => usage.history_bytes.value,
        Order::Keys => usage.keys,
        Order::Versions => usage.versions,
        Order::Writes => usage.writes_per_minute.value,
        Order::Watchers => usage.watchers.value,
    }
}
