//! Lists leases, and the locks and elections that they hold. The store keeps leases in no order, so each page visits
//! all of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use stentor_mvcc::history::PAGE_BYTES;
use stentor_mvcc::internal::work;
use stentor_mvcc::{Error, LeaseId};
use stentor_proto::KeyInterval;
use stentor_proto::introspectionpb::{
    Lease, LeasesRequest, LeasesResponse, Queue, QueuesRequest, QueuesResponse,
};
use stentor_proto::mvccpb::KeyValue;
use stentor_state::auth::Request as Access;
use stentor_state::{Caller, View};

use crate::ops::row_limits::{Rows, beginning};

/// Number of leases or queues in a page.
const ROWS: Rows = Rows {
    default: 100,
    max: 1_000,
};

/// Number of keys that are shown of a lease or a queue.
const SHOWN_KEYS: usize = 10;

/// [Work](work) for its queues after which a page ends.
const PAGE_WORK: u64 = 50_000_000;

/// Returns a page of leases, without their remaining times. Blocks.
pub(super) fn leases(view: &View, caller: &Caller, request: &LeasesRequest) -> LeasesResponse {
    let attachments = view.attachments();
    let prefix = &request.key_prefix;
    let limit = ROWS.limit(request.limit);
    let restricted = view.authorize(caller, &Access::Administration).is_err();
    let mut page = LeasesResponse {
        restricted,
        ..LeasesResponse::default()
    };
    let mut lowest = BTreeMap::new();
    for (id, lease) in view.leases().iter() {
        work::add(work::LOOKUP);
        let has_prefix = prefix.is_empty()
            || attachments
                .first_key_from(id, prefix)
                .is_some_and(|key| key.starts_with(prefix));
        if !has_prefix
            || restricted
                && view
                    .authorize(caller, &Access::ShowLease(id.get()))
                    .is_err()
        {
            continue;
        }
        page.total += 1;
        if id.get() as u64 >= request.start_id as u64 {
            lowest.insert(id.get() as u64, (id, lease.ttl_seconds));
            if lowest.len() > limit + 1 {
                lowest.pop_last();
            }
        }
    }
    let mut bytes = 0;
    for (id, ttl_seconds) in lowest.into_values() {
        if page.leases.len() == limit || bytes >= PAGE_BYTES {
            page.next_id = id.get();
            break;
        }
        let after = |key: &&Bytes| attachments.first_key_from(id, &[&key[..], &[0]].concat());
        let keys = std::iter::successors(attachments.first_key_from(id, prefix), after);
        let keys = keys.take(SHOWN_KEYS).cloned().map(beginning).collect();
        let key_count = attachments.count_of(id) as u64;
        let lease = Lease {
            id: id.get(),
            ttl_seconds,
            remaining_ms: -1,
            key_count,
            keys,
        };
        bytes += lease.encoded_len();
        page.leases.push(lease);
    }
    page
}

/// Returns a page of locks and elections. Blocks.
pub(super) fn queues(
    view: &View,
    caller: &Caller,
    request: &QueuesRequest,
) -> Result<QueuesResponse, Error> {
    let restricted = view.authorize(caller, &Access::Administration).is_err();
    let limit = ROWS.limit(request.limit);
    let mut names = BTreeSet::new();
    for (key, lease) in view.attachments().iter() {
        work::add(work::LOOKUP);
        let Some(name) = queue_name(key, lease).filter(|name| *name >= request.start_name) else {
            continue;
        };
        if !restricted
            || view
                .authorize(caller, &Access::Watch(&KeyInterval::prefix(name.clone())))
                .is_ok()
        {
            names.insert(name);
            if names.len() > limit + 1 {
                names.pop_last();
            }
        }
    }
    let mut page = QueuesResponse {
        restricted,
        ..QueuesResponse::default()
    };
    let mut bytes = 0;
    let mut done = 0;
    for name in names {
        if page.queues.len() == limit || bytes >= PAGE_BYTES || done >= PAGE_WORK {
            page.next_name = name;
            break;
        }
        let (queue, work) = work::measure(|| queue(view, name));
        let queue = queue?;
        bytes += queue.encoded_len();
        done += work;
        page.queues.push(queue);
    }
    Ok(page)
}

/// Returns `NAME/` if the key is `NAME/LEASE`.
fn queue_name(key: &Bytes, lease: LeaseId) -> Option<Bytes> {
    let end = key.iter().rposition(|byte| *byte == b'/')? + 1;
    let id = i64::from_str_radix(std::str::from_utf8(&key[end..]).ok()?, 16).ok()?;
    (id == lease.get()).then(|| key.slice(..end))
}

/// Reads a queue. As for locks, every key below the name has a place in it, and the oldest one is the first.
fn queue(view: &View, name: Bytes) -> Result<Queue, Error> {
    let mut oldest = BTreeSet::new();
    let mut length = 0;
    for (key, found) in view
        .index()
        .range(&KeyInterval::prefix(name.clone()), view.revision())
    {
        length += 1;
        oldest.insert((found.newest.map(|generation| generation.create), key));
        if oldest.len() > SHOWN_KEYS {
            oldest.pop_last();
        }
    }
    let mut first = Vec::new();
    for (_, key) in oldest {
        let pair = view.pair_at(key, view.revision())?;
        // Copied, since a slice would keep the whole value in memory.
        let short = |pair: KeyValue| KeyValue {
            key: key.to_vec().into(),
            value: beginning(pair.value),
            ..pair
        };
        first.extend(pair.map(short));
    }
    Ok(Queue {
        name,
        length,
        first,
    })
}
