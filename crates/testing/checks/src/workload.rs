//! The random workload: operations and watches. It uses few keys, so that every watch sees many events.

use bytes::Bytes;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;

use crate::history::ClientRequest;
use crate::keys::Keys;
use crate::log::Log;
use crate::random::Random;
use crate::watch::Selection;

/// Keys that test boundaries: parents, siblings, and the character before the slash.
pub const KEYS: [&str; 10] = [
    "/a/1", "/a/1-x", "/a/1/x", "/a/1/y", "/a/10", "/a/2", "/a/2/x", "/b/1", "/b/1/x", "/c",
];

/// Common prefix of all keys.
pub const ROOT: &str = "/";

/// Keys that are attached to leases. Other operations write them too.
const LEASED: [&str; 4] = ["/a/1/y", "/b/1", "/l/1", "/l/2"];

/// Value size in bytes: three of these with their previous values need a fragmented response, although each write is
/// below the size limit.
const LARGE: usize = 300 << 10;

/// Generates operations.
pub struct Workload {
    random: Random,
    with_large: bool,
    /// Prefix that selects all keys of the workload.
    everything: &'static str,
    /// Number of large writes to generate next. They are consecutive, so that events have a large previous value too.
    large_due: u64,
}

impl Workload {
    /// Creates a workload. One in six has occasional large values.
    pub fn new(mut random: Random) -> Workload {
        let with_large = random.one_in(6);
        Workload {
            random,
            with_large,
            everything: "",
            large_due: 0,
        }
    }

    /// Creates a workload with small values only, for a store that may hold other keys outside of [`ROOT`].
    pub fn of_small_values(random: Random) -> Workload {
        Workload {
            random,
            with_large: false,
            everything: ROOT,
            large_due: 0,
        }
    }

    /// Generates operation `number`. Its values start with that number.
    pub fn next(&mut self, log: &Log, number: usize) -> ClientRequest {
        if self.with_large && self.large_due == 0 && self.random.one_in(80) {
            self.large_due = self.random.between(2, 4);
        }
        if self.large_due > 0 {
            self.large_due -= 1;
            let value = value(number, LARGE);
            let writes = KEYS
                .iter()
                .take(3)
                .map(|key| (key.to_string(), Some(value.clone())))
                .collect();
            return ClientRequest::unconditional_txn(writes);
        }
        match self.random.below(40) {
            0 => ClientRequest::Delete(Keys::Prefix("/b/".to_owned())),
            1 => ClientRequest::Delete(Keys::Prefix(self.key())),
            2..=9 => self.txn(log, number),
            10..=14 => ClientRequest::Delete(Keys::One(self.key())),
            15..=24 => self.read(),
            _ => ClientRequest::Put {
                key: self.key(),
                value: self.small(number),
                lease: 0,
            },
        }
    }

    /// Occasionally returns a revision to compact. Recent revisions are more likely.
    pub fn compaction(&mut self, log: &Log) -> Option<i64> {
        if !self.random.one_in(60) {
            return None;
        }
        let kept = u64::try_from(log.revision - log.compacted())
            .ok()
            .filter(|kept| *kept > 0)?;
        let back = if self.random.one_in(3) {
            self.random.below(kept)
        } else {
            self.random.below(kept.min(10))
        };
        Some(log.revision - i64::try_from(back).ok()?)
    }

    fn read(&mut self) -> ClientRequest {
        let keys = match self.random.below(3) {
            0 => Keys::One(self.key()),
            1 => Keys::Prefix(self.key()),
            _ => Keys::Prefix(self.everything.to_owned()),
        };
        ClientRequest::Read {
            keys,
            serializable: self.random.one_in(3),
        }
    }

    fn txn(&mut self, log: &Log, number: usize) -> ClientRequest {
        // A transaction may write each key only once.
        let first = self.random.below(KEYS.len() as u64) as usize;
        let count = self.random.between(1, 5) as usize;
        let value = self.small(number);
        let mut writes = Vec::new();
        for key in KEYS.iter().cycle().skip(first).take(count) {
            let put = if self.random.one_in(4) {
                None
            } else {
                Some(value.clone())
            };
            writes.push((key.to_string(), put));
        }

        if self.random.one_in(2) {
            return ClientRequest::unconditional_txn(writes);
        }

        // Most comparisons are with the key's current revision.
        let key = self.key();
        let modified = log.pair(&key).map_or(0, |pair| pair.modified);
        let unless_changed_after = if self.random.one_in(8) {
            modified + 1
        } else {
            modified
        };
        ClientRequest::Txn {
            key,
            unless_changed_after,
            writes,
            lease: 0,
        }
    }

    fn key(&mut self) -> String {
        pick_key(&mut self.random, &KEYS)
    }

    fn small(&mut self, number: usize) -> Bytes {
        value(number, self.random.between(1, 200) as usize)
    }
}

/// Where a watch starts.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub enum Start {
    Now,
    From(i64),
    After(i64),
}

impl Start {
    /// Returns the first revision of the watch, unless the server chooses it.
    pub fn first(self) -> Option<i64> {
        match self {
            Start::Now => None,
            Start::From(revision) => Some(revision),
            Start::After(revision) => Some(revision + 1),
        }
    }
}

/// A request for a watch.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct WatchOptions {
    pub selection: Selection,
    pub start: Start,
    pub progress: bool,
    pub fragment: bool,
}

impl WatchOptions {
    /// Generates a watch that starts within about `max_offset` revisions of the end of the log.
    pub fn draw(random: &mut Random, log: &Log, max_offset: u64) -> WatchOptions {
        let key = pick_key(random, &KEYS);
        let keys = match random.below(6) {
            0 => Keys::One(key),
            1 => Keys::Prefix(key.chars().take(3).collect()),
            2 | 3 => Keys::Segment(key),
            4 => {
                let other = pick_key(random, &KEYS);
                if key == other {
                    Keys::All
                } else {
                    Keys::Interval(key.clone().min(other.clone()), key.max(other))
                }
            }
            _ => Keys::All,
        };

        let back = random.below(max_offset) as i64;
        let start = match random.below(5) {
            0 | 1 => Start::Now,
            // Watchers that start just below the compacted revision may have lost nothing.
            2 => Start::From((log.revision - back).max(log.compacted() - back / 4).max(1)),
            // Includes compacted and future revisions.
            3 => Start::From((log.revision + max_offset as i64 * 2 / 3 - back * 2).max(1)),
            _ => Start::After((log.revision - back).max(log.compacted()).max(1)),
        };

        let selection = Selection {
            keys,
            prev_kv: random.one_in(2),
            skip_puts: random.one_in(8),
            skip_deletes: random.one_in(6),
        };
        WatchOptions {
            selection,
            start,
            progress: random.one_in(2),
            fragment: !random.one_in(4),
        }
    }

    /// Returns the request of the protocol.
    pub fn request(&self) -> WatchCreateRequest {
        let Selection {
            ref keys,
            prev_kv,
            skip_puts,
            skip_deletes,
        } = self.selection;
        let (key, range_end) = keys.range();
        let filters = [
            (skip_puts, FilterType::Noput),
            (skip_deletes, FilterType::Nodelete),
        ];
        WatchCreateRequest {
            key,
            range_end,
            start_revision: self.start.first().unwrap_or(0),
            progress_notify: self.progress,
            filters: filters
                .into_iter()
                .filter_map(|(skips, filter)| skips.then_some(filter.into()))
                .collect(),
            prev_kv,
            fragment: self.fragment,
            watch_id: 0,
            net_changes: false,
        }
    }
}

/// Picks a key to attach to a lease.
pub fn leased_key(random: &mut Random) -> String {
    pick_key(random, &LEASED)
}

fn pick_key(random: &mut Random, keys: &[&str]) -> String {
    random.pick(keys).copied().unwrap_or_default().to_owned()
}

/// Returns a value of operation `number`, which starts with that number.
pub fn value(number: usize, bytes: usize) -> Bytes {
    let mut value = format!("{number}.").into_bytes();
    value.resize(bytes.max(value.len()), b'.');
    value.into()
}
