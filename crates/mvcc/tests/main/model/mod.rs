//! A simple model of the store: the complete state of every revision, and a list of all events.

mod check;
mod read;
mod txn;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, ResponseHeader,
};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, Revision};

use crate::application::{Applied, Entry, Op, Outcome};
pub(crate) use check::{check_key, check_put, check_txn};
pub(crate) use read::Found;
use read::{in_range, range};

/// The keys that exist at a revision.
pub(crate) type State = BTreeMap<Bytes, KeyValue>;

/// A change as seen by a watcher.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Event {
    pub revision: i64,
    pub sub: u32,
    pub delete: bool,
    /// The complete pair of a put; key and mod_revision of a delete.
    pub pair: KeyValue,
    pub time_unix_ms: u64,
}

/// The model of a store.
#[derive(Clone, Debug)]
pub(crate) struct Model {
    /// States by revision. The states of revisions 0 and 1 are empty.
    states: Vec<Rc<State>>,
    pub events: Vec<Rc<Event>>,
    /// The compacted revision, or -1.
    pub compacted: i64,
    pub leases: BTreeSet<i64>,
    /// Number of transactions that were rolled back.
    pub rolled_back: Cell<u32>,
}

/// Changes made by the current entry.
struct Change {
    state: State,
    events: Vec<Rc<Event>>,
    revision: i64,
    time_unix_ms: u64,
}

impl Model {
    pub(crate) fn new() -> Model {
        Model {
            states: vec![Rc::default(), Rc::default()],
            events: Vec::new(),
            compacted: -1,
            leases: BTreeSet::new(),
            rolled_back: Cell::new(0),
        }
    }

    pub(crate) fn revision(&self) -> i64 {
        self.states.len() as i64 - 1
    }

    pub(crate) fn state(&self, revision: i64) -> &State {
        &self.states[revision as usize]
    }

    pub(crate) fn newest(&self) -> &State {
        self.state(self.revision())
    }

    /// Returns the keys attached to a lease.
    pub(crate) fn keys_of(&self, lease: i64) -> Vec<Bytes> {
        self.newest()
            .values()
            .filter(|p| p.lease == lease)
            .map(|p| p.key.clone())
            .collect()
    }

    /// Iterates over the events from a revision on.
    pub(crate) fn history(&self, from: i64) -> impl Iterator<Item = &Rc<Event>> {
        self.events.iter().filter(move |e| e.revision >= from)
    }

    /// Iterates over the changes that are readable under the current compaction.
    pub(crate) fn visible(&self) -> impl Iterator<Item = &Rc<Event>> {
        let mut newest_at_compacted = BTreeMap::new();
        for event in self.events.iter().filter(|e| e.revision <= self.compacted) {
            newest_at_compacted.insert(event.pair.key.clone(), (event.revision, event.sub));
        }
        self.events.iter().filter(move |e| {
            e.revision > self.compacted
                || newest_at_compacted.get(&e.pair.key) == Some(&(e.revision, e.sub))
                    && !(e.delete && e.revision < self.compacted)
        })
    }

    /// Iterates over the changes that remain on disk once all space up to revision `finished` was reclaimed.
    pub(crate) fn kept(&self, finished: i64) -> impl Iterator<Item = &Rc<Event>> {
        let mut newest_below = BTreeMap::new();
        for event in self.events.iter().filter(|e| e.revision < finished) {
            newest_below.insert(event.pair.key.clone(), (event.revision, event.sub));
        }
        self.events.iter().filter(move |e| {
            e.revision >= finished
                || newest_below.get(&e.pair.key) == Some(&(e.revision, e.sub)) && !e.delete
        })
    }

    /// Returns the hash of history up to a revision. Every member with this content and compaction must have the same
    /// hash.
    pub(crate) fn history_hash(&self, revision: i64) -> u32 {
        let hashed = self
            .visible()
            .filter(|e| !e.delete || e.revision > self.compacted);
        hash(hashed.filter(|e| e.revision <= revision))
    }

    /// Returns the hash of the pairs at a revision. Every member with this content must have the same hash.
    pub(crate) fn pairs_hash(&self, revision: i64) -> u32 {
        let mut newest = BTreeMap::new();
        for event in self.events.iter().filter(|e| e.revision <= revision) {
            newest.insert(&event.pair.key, event);
        }
        let mut live: Vec<_> = newest.into_values().filter(|e| !e.delete).collect();
        live.sort_by_key(|e| (e.revision, e.sub));
        hash(live)
    }

    /// Applies an entry.
    pub(crate) fn apply(&mut self, entry: &Entry) -> Outcome {
        let mut change = Change {
            state: self.newest().clone(),
            events: Vec::new(),
            revision: self.revision() + 1,
            time_unix_ms: entry.time_unix_ms,
        };

        let response = match &entry.op {
            Op::Put(put) => {
                self.lease_exists(put.lease)?;
                Applied::Put(change.put(put)?.into())
            }
            Op::DeleteRange(delete) => Applied::DeleteRange(change.delete_range(delete).into()),
            Op::Txn(request) => Applied::Txn(self.txn(&mut change, request)?.into()),
            Op::Compact(at) => {
                if *at <= self.compacted {
                    return Err(EtcdError::Compacted);
                } else if *at > self.revision() {
                    return Err(EtcdError::FutureRev);
                }
                self.compacted = *at;
                Applied::Compact(revision(self.revision()))
            }
            Op::Grant(id) => {
                self.leases.insert(*id);
                Applied::Grant
            }
            Op::Revoke(id) => {
                self.leases.remove(id);
                for key in self.keys_of(*id) {
                    change.delete(&key);
                }
                Applied::Revoke((revision(change.current()), change.events.len() as u64))
            }
        };

        if !change.events.is_empty() {
            self.states.push(Rc::new(change.state));
            self.events.extend(change.events);
        }
        Ok(response)
    }

    fn lease_exists(&self, lease: i64) -> Result<(), EtcdError> {
        if lease == 0 || self.leases.contains(&lease) {
            Ok(())
        } else {
            Err(EtcdError::LeaseNotFound)
        }
    }
}

impl Change {
    /// Returns the revision seen by reads within the entry.
    fn current(&self) -> i64 {
        if self.events.is_empty() {
            self.revision - 1
        } else {
            self.revision
        }
    }

    fn add(&mut self, delete: bool, pair: KeyValue) {
        let sub = self.events.len() as u32;
        let (revision, time_unix_ms) = (self.revision, self.time_unix_ms);
        self.events.push(Rc::new(Event {
            revision,
            sub,
            delete,
            pair,
            time_unix_ms,
        }));
    }

    fn put(&mut self, put: &PutRequest) -> Result<PutResponse, EtcdError> {
        let old = self.state.get(&put.key).cloned();
        if old.is_none() && (put.ignore_value || put.ignore_lease) {
            return Err(EtcdError::KeyNotFound);
        }

        let kept = old.clone().unwrap_or_default();
        let pair = KeyValue {
            key: put.key.clone(),
            create_revision: if old.is_some() {
                kept.create_revision
            } else {
                self.revision
            },
            mod_revision: self.revision,
            version: kept.version + 1,
            value: if put.ignore_value {
                kept.value
            } else {
                put.value.clone()
            },
            lease: if put.ignore_lease {
                kept.lease
            } else {
                put.lease
            },
        };

        self.state.insert(put.key.clone(), pair.clone());
        self.add(false, pair);
        Ok(PutResponse {
            header: header(self.revision),
            prev_kv: old.filter(|_| put.prev_kv),
        })
    }

    fn delete(&mut self, key: &Bytes) -> Option<KeyValue> {
        let old = self.state.remove(key)?;
        let pair = KeyValue {
            key: key.clone(),
            mod_revision: self.revision,
            ..KeyValue::default()
        };
        self.add(true, pair);
        Some(old)
    }

    fn delete_range(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let keys: Vec<Bytes> = self
            .state
            .keys()
            .filter(|k| in_range(k, &delete.key, &delete.range_end))
            .cloned()
            .collect();
        let old: Vec<KeyValue> = keys.iter().filter_map(|key| self.delete(key)).collect();
        DeleteRangeResponse {
            header: header(self.current()),
            deleted: old.len() as i64,
            prev_kvs: if delete.prev_kv { old } else { Vec::new() },
        }
    }
}

fn hash<'a>(events: impl IntoIterator<Item = &'a Rc<Event>>) -> u32 {
    let hash = events.into_iter().fold(0, |hash, event| {
        let hash = crc32c::crc32c_append(hash, &event.revision.to_be_bytes());
        let hash = crc32c::crc32c_append(hash, &event.sub.to_be_bytes());
        let hash = crc32c::crc32c_append(hash, &[u8::from(event.delete)]);
        crc32c::crc32c_append(hash, &prost::Message::encode_to_vec(&event.pair))
    });
    // An empty store has this hash in etcd.
    if hash == 0 { 1_084_519_789 } else { hash }
}

/// Creates a header as the store does.
fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

/// Creates a revision from a non-negative number.
pub(crate) fn revision(n: i64) -> Revision {
    Revision::new(n).expect("a revision is not negative")
}
