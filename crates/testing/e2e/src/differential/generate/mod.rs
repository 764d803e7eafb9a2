//! Generates the random requests of a run. They use few keys, so that they interact, and every unusual value that the
//! protocol permits.

mod auth;
mod kv;
mod lease;
mod txn;
mod watch;

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use stentor_proto::etcdserverpb::{CompactionRequest, PutRequest};

use super::accounts::Accounts;
use super::credentials::Credentials;
use super::request::Request;
use super::response::ComparedResponse;
use super::side::STREAMS;
use crate::stream::Stream;

/// Maximum number of watchers per stream.
const MAX_WATCHERS: usize = 12;

/// State of the store as derived from the responses. New requests use values from it.
pub(crate) struct KnownStore {
    /// The store's revision.
    pub(crate) revision: i64,
    /// The compacted revision, or 0.
    pub(crate) compacted: i64,
    /// Leases with a long TTL, as common ids.
    leases: Vec<i64>,
    /// Revisions that deleted and recreated a key. An etcd compacted at one of them loses the put.
    pub(crate) fragile: BTreeSet<i64>,
    /// The lease that a key was attached to last, or 0.
    lease_with_keys: i64,
    /// Leases with a short TTL, which must be revoked before they expire.
    short: Vec<i64>,
    /// Lease ids that may be granted again.
    next_lease: i64,
    streams: Vec<StreamWatchIds>,
    /// Users, roles and logins.
    pub(crate) accounts: Accounts,
}

/// Watchers of a stream according to its responses.
#[derive(Default)]
struct StreamWatchIds {
    live: Vec<i64>,
    gone: Vec<i64>,
    /// Credentials that the stream was opened with.
    opened_by: Credentials,
}

/// Generates requests from a seed and earlier responses.
pub(crate) struct Generator {
    rng: StdRng,
    /// Avoid requests that break an etcd before 3.7, or make its state diverge.
    old_etcd: bool,
    /// Known state of the store.
    pub(crate) world: KnownStore,
}

impl Generator {
    /// Creates a generator. `old_etcd` avoids requests that an etcd before 3.7 doesn't survive.
    pub(crate) fn new(seed: u64, old_etcd: bool) -> Generator {
        let streams = (0..STREAMS).map(|_| StreamWatchIds::default()).collect();
        let world = KnownStore {
            revision: 1,
            compacted: 0,
            fragile: BTreeSet::new(),
            leases: Vec::new(),
            lease_with_keys: 0,
            short: Vec::new(),
            next_lease: 100,
            streams,
            accounts: Accounts::default(),
        };
        Generator {
            rng: StdRng::seed_from_u64(seed),
            old_etcd,
            world,
        }
    }

    /// Returns the next request.
    pub(crate) fn request(&mut self) -> Request {
        if let Some(id) = self.world.short.pop() {
            return Request::Revoke(id);
        }

        match self.rng.random_range(0..1000) {
            0..170 => Request::Range(self.range()),
            170..230 => Request::RangeStream(self.range()),
            230..440 => Request::Put(self.put()),
            440..520 => Request::DeleteRange(self.delete_range()),
            520..690 => Request::Txn(self.txn()),
            690..715 => Request::Compact(self.compact()),
            715..755 => self.grant(),
            755..780 => self.revoke(),
            780..805 => self.time_to_live(),
            805..815 => Request::Leases,
            815..840 => self.keep_alive(),
            840..860 => Request::HashKv(self.revision()),
            860..863 => self.expire(),
            863..940 => self.watch(),
            940..970 => self.cancel(),
            970..997 => Request::Progress(self.stream()),
            _ => Request::Nothing(self.stream()),
        }
    }

    /// Updates the state from the reference server's response and its streams.
    pub(crate) fn learn(
        &mut self,
        by: Credentials,
        request: &Request,
        response: &ComparedResponse,
        streams: &[Stream],
    ) {
        let world = &mut self.world;
        if let Some(revision) = response.revision() {
            world.revision = world.revision.max(revision);
        }

        match (request, response) {
            (Request::Compact(compact), ComparedResponse::Compact(_)) => {
                world.compacted = world.compacted.max(compact.revision);
            }
            (Request::Put(put), ComparedResponse::Put(_)) if put.lease != 0 => {
                world.lease_with_keys = put.lease
            }
            (Request::Grant(_), ComparedResponse::Grant(grant)) if grant.ttl < 60 => {
                world.short.push(grant.id)
            }
            (Request::Grant(_), ComparedResponse::Grant(grant)) => world.leases.push(grant.id),
            (Request::Revoke(id), ComparedResponse::Revoke(_)) => {
                world.leases.retain(|lease| lease != id)
            }
            (Request::Auth(auth), response) => world
                .accounts
                .learn(auth, matches!(response, ComparedResponse::Auth(_))),
            // Watch ids start again.
            (Request::Reopen(stream), _) => {
                if let Some(watchers) = world.streams.get_mut(*stream) {
                    *watchers = StreamWatchIds {
                        opened_by: by,
                        ..StreamWatchIds::default()
                    };
                }
            }
            _ => {}
        }

        for (watchers, stream) in world.streams.iter_mut().zip(streams) {
            let mut live = stream.live();
            live.sort_unstable();
            let ended = watchers.live.iter().filter(|id| !live.contains(id));
            watchers.gone.extend(ended);
            watchers.live = live;
        }
    }

    /// Returns the credentials that a stream was opened with.
    pub(crate) fn opened_by(&self, stream: usize) -> Credentials {
        self.world
            .streams
            .get(stream)
            .map_or(Credentials::Missing, |watchers| watchers.opened_by)
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    fn stream(&mut self) -> usize {
        self.rng.random_range(0..STREAMS)
    }

    fn pick<T: Copy>(&mut self, from: &[T], otherwise: T) -> T {
        from.choose(&mut self.rng).copied().unwrap_or(otherwise)
    }

    /// Returns a key, occasionally with boundary bytes.
    fn key(&mut self) -> Bytes {
        const KEYS: [&[u8]; 16] = [
            b"a",
            b"aa",
            b"ab",
            b"abc",
            b"b",
            b"ba",
            b"c",
            b"c\0",
            b"d",
            b"k/1",
            b"k/2",
            b"k/3",
            b"k0",
            b"\xff",
            b"\xff\xff",
            b"\0",
        ];
        Bytes::from_static(self.pick(&KEYS, b"a"))
    }

    /// Returns a key for a request, which may be empty.
    fn named_key(&mut self) -> Bytes {
        if self.chance(2) {
            Bytes::new()
        } else {
            self.key()
        }
    }

    /// Returns a key and a range end of any kind.
    fn interval(&mut self) -> (Bytes, Bytes) {
        let key = self.named_key();
        let end = match self.rng.random_range(0..100) {
            0..35 => Bytes::new(),
            35..47 => Bytes::from_static(b"\0"),
            47..65 => prefix_end(&key),
            // Any order: reversed and empty ranges are not errors.
            65..85 => self.key(),
            85..90 => key.clone(),
            90..95 => [&key[..], b"\0"].concat().into(),
            95..98 => return (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            _ => return (Bytes::from_static(b"\0"), Bytes::new()),
        };

        // With users, an empty range would lead to the known difference `empty-range-permission`.
        let is_empty = !end.is_empty() && end != b"\0"[..] && end <= key;
        if !is_empty || !self.world.accounts.has_users() {
            (key, end)
        } else if end == key {
            (key, Bytes::new())
        } else {
            (end, key)
        }
    }

    fn value(&mut self) -> Bytes {
        match self.rng.random_range(0..200) {
            0..20 => Bytes::new(),
            20..22 => vec![b'v'; 20_000].into(),
            // Exceeds the limit of a request, and that of a message.
            22 => vec![b'v'; 1_600_000].into(),
            23 => vec![b'v'; 2_200_000].into(),
            _ => format!("v{}", self.rng.random_range(0..12)).into(),
        }
    }

    /// Returns a revision to read at, mostly 0 and often a boundary.
    fn revision(&mut self) -> i64 {
        if self.chance(40) {
            0
        } else {
            self.odd_revision()
        }
    }

    fn odd_revision(&mut self) -> i64 {
        let KnownStore {
            revision,
            compacted,
            ..
        } = self.world;

        match self.rng.random_range(0..100) {
            0..40 => self
                .rng
                .random_range(compacted.clamp(1, revision)..=revision),
            40..50 => revision,
            50..58 => compacted,
            58..66 => compacted - 1,
            66..74 => compacted + 1,
            74..82 => revision + 1,
            82..88 => 1,
            88..92 => self.rng.random_range(1..=revision),
            92..95 => -1,
            95..97 => revision + 1000,
            97 => i64::MAX,
            98 => i64::MIN,
            _ => -revision,
        }
    }

    fn compact(&mut self) -> CompactionRequest {
        let KnownStore {
            revision,
            compacted,
            ..
        } = self.world;

        let revision = match self.rng.random_range(0..100) {
            // Slightly above the last one, to keep much history.
            0..55 => self
                .rng
                .random_range(compacted..=revision)
                .midpoint(compacted + 1),
            55..65 => revision,
            65..72 => compacted,
            72..79 => compacted - 1,
            79..86 => revision + 1,
            86..91 => 0,
            91..96 => -1,
            96..98 => 1,
            _ => self.odd_revision(),
        };

        CompactionRequest {
            revision,
            physical: self.chance(40),
        }
    }

    /// Returns the put that ends a run, which creates an event for every watcher of everything.
    pub(crate) fn last_put() -> Request {
        Request::Put(PutRequest {
            key: Bytes::from_static(b"last"),
            ..PutRequest::default()
        })
    }
}

/// Returns the range end for a prefix.
fn prefix_end(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte != 0xff) else {
        return Bytes::from_static(b"\0");
    };
    prefix
        .iter()
        .take(last + 1)
        .enumerate()
        .map(|(at, byte)| if at == last { byte + 1 } else { *byte })
        .collect()
}
