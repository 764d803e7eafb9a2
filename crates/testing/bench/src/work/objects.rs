//! Requests of a Kubernetes API server.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use stentor_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};

use super::pseudo_random;
use crate::clients::{Work, WorkUnit};
use crate::scan::Answer;
use crate::wire::{Keys, TIMESTAMP_BYTES, framed};

/// Attempts to update an object before the update counts as failed.
const ATTEMPTS: u64 = 5;

/// Text for the values. It compresses about as well as Kubernetes objects: repeated words with random identifiers.
static TEXT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let word = |number: u64| {
        let letter = |n: u64| char::from(b'a' + (pseudo_random(number * 16 + n) % 26) as u8);
        (0..4 + number % 12).map(letter).collect::<String>()
    };
    let words: Vec<String> = (0..64).map(word).collect();
    let mut text = String::new();
    for number in 0_u64.. {
        let random = pseudo_random(number);
        match words.get((random % 80) as usize) {
            Some(word) => text.push_str(word),
            None => text.push_str(&format!("{random:016x}")),
        }
        text.push(' ');
        if text.len() > 1 << 20 {
            break;
        }
    }
    text.into_bytes()
});

/// The objects of a resource type, with the last revision of each one that the API server knows.
pub struct Objects {
    keys: Keys,
    sizes: RangeInclusive<usize>,
    revisions: Vec<AtomicI64>,
    /// First lease, and number of objects that share one. Without it, objects don't expire.
    leases: Option<(i64, u64)>,
}

impl Objects {
    /// Describes `count` objects, none of which exists yet. Values have between the given numbers of bytes.
    pub fn new(prefix: &str, count: u64, sizes: RangeInclusive<usize>) -> Objects {
        let keys = Keys::new(prefix, count, prefix.len() + 8);
        let revisions = (0..keys.count()).map(|_| AtomicI64::new(0)).collect();
        Objects { keys, sizes, revisions, leases: None }
    }

    /// Attaches each object to a lease: the first `share` objects to `first`, the others to the following ids.
    pub fn with_leases(self, first: i64, share: u64) -> Objects {
        Objects { leases: Some((first, share.max(1))), ..self }
    }

    /// The keys.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    fn revision(&self, index: u64) -> Option<&AtomicI64> {
        self.revisions.get((index % self.keys.count()) as usize)
    }

    fn learn(&self, index: u64, revision: i64) {
        self.revision(index).into_iter().for_each(|known| known.store(revision, Ordering::Relaxed));
    }

    /// Returns the value of an object. Only its timestamp changes with each write, as in a renewed lease.
    fn value(&self, index: u64, now: u64) -> Vec<u8> {
        let random = pseudo_random(index) as usize;
        let size = self.sizes.start() + random % (self.sizes.end() - self.sizes.start() + 1);
        let start = random % (TEXT.len() - size);
        let text = TEXT.get(start..start + size.saturating_sub(TIMESTAMP_BYTES)).unwrap_or_default();
        [&now.to_le_bytes(), text].concat()
    }

    /// Encodes the transaction that creates an object, or replaces the revision that the API server knows. If there is
    /// another revision, the transaction returns it.
    fn write(&self, index: u64, now: u64) -> Bytes {
        let key = Bytes::from(self.keys.get(index));
        let known = self.revision(index).map_or(0, |revision| revision.load(Ordering::Relaxed));
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(known)),
            ..Default::default()
        };
        let lease = self.leases.map_or(0, |(first, share)| first.saturating_add_unsigned(index / share));
        let value = self.value(index, now).into();
        let put = PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let read = RangeRequest { key, ..Default::default() };
        let operation = |request| vec![RequestOp { request: Some(request) }];
        framed(&TxnRequest {
            compare: vec![compare],
            success: operation(Request::RequestPut(put)),
            failure: operation(Request::RequestRange(read)),
        })
    }
}

/// Creates and updates objects with compare-and-swap transactions. After a conflict, the update is repeated with the
/// revision found.
pub struct ObjectWrites {
    types: Vec<Arc<Objects>>,
    /// Type and object of each write.
    order: Vec<(usize, u64)>,
    newest: Arc<AtomicI64>,
}

impl ObjectWrites {
    /// Writes objects in this order: index of the type, and of the object. Stores the highest revision in `newest`.
    pub fn new(types: Vec<Arc<Objects>>, order: Vec<(usize, u64)>, newest: Arc<AtomicI64>) -> ObjectWrites {
        ObjectWrites { types, order, newest }
    }

    /// Number of writes.
    pub fn count(&self) -> u64 {
        self.order.len() as u64
    }

    fn object(&self, turn: WorkUnit) -> Option<(&Objects, u64)> {
        let (of, index) = self.order.get(turn.number as usize)?;
        Some((self.types.get(*of)?, *index))
    }
}

impl Work for ObjectWrites {
    fn method(&self) -> &'static str {
        "etcdserverpb.KV/Txn"
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        self.object(turn).map_or_else(Bytes::new, |(objects, index)| objects.write(index, turn.start))
    }

    fn more(&self, turn: WorkUnit, answer: &Answer) -> Option<Bytes> {
        let (objects, index) = self.object(turn).filter(|_| answer.second == 0 && answer.calls < ATTEMPTS)?;
        objects.learn(index, answer.found);
        Some(objects.write(index, turn.start))
    }

    fn is_right(&self, turn: WorkUnit, answer: &Answer) -> bool {
        self.object(turn).into_iter().for_each(|(objects, index)| objects.learn(index, answer.revision));
        self.newest.fetch_max(answer.revision, Ordering::Relaxed);
        answer.second == 1
    }
}

/// A range request with the result to expect.
#[derive(Clone, Debug, Default)]
pub struct ObjectRead {
    /// The request.
    pub range: RangeRequest,
    /// Read at the newest revision known when the request is sent, like the next pages of a list.
    pub pinned: bool,
    /// Number of keys in the range, if it doesn't change.
    pub count: Option<u64>,
}

/// Lists and counts objects.
pub struct ObjectReads {
    reads: Vec<ObjectRead>,
    newest: Arc<AtomicI64>,
}

impl ObjectReads {
    /// Sends these requests in order.
    pub fn new(reads: Vec<ObjectRead>, newest: Arc<AtomicI64>) -> ObjectReads {
        ObjectReads { reads, newest }
    }

    /// Number of requests.
    pub fn count(&self) -> u64 {
        self.reads.len() as u64
    }
}

impl Work for ObjectReads {
    fn method(&self) -> &'static str {
        "etcdserverpb.KV/Range"
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        let read = self.reads.get(turn.number as usize).cloned().unwrap_or_default();
        let revision = if read.pinned { self.newest.load(Ordering::Relaxed) } else { 0 };
        framed(&RangeRequest { revision, ..read.range })
    }

    fn is_right(&self, turn: WorkUnit, answer: &Answer) -> bool {
        let Some(read) = self.reads.get(turn.number as usize) else { return false };
        let count = answer.fourth.cast_unsigned();
        let pairs = match read.range.limit.cast_unsigned() {
            _ if read.range.count_only => 0,
            0 => count,
            limit => count.min(limit),
        };
        answer.revision > 0 && answer.pairs == pairs && read.count.is_none_or(|expected| expected == count)
    }
}
