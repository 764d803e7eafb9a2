//! The random workload. It uses few keys, so that every watch sees many events.

use bytes::Bytes;

use crate::history::{ClientRequest, Keys};
use crate::log::Log;
use crate::random::Random;

/// Keys that test boundaries: parents, siblings, and the character before the slash.
pub const KEYS: [&str; 10] = ["/a/1", "/a/1-x", "/a/1/x", "/a/1/y", "/a/10", "/a/2", "/a/2/x", "/b/1", "/b/1/x", "/c"];

/// Common prefix of all keys.
pub const ROOT: &str = "/";

/// Keys that are attached to leases. Other operations write them too.
pub const LEASED: [&str; 4] = ["/a/1/y", "/b/1", "/l/1", "/l/2"];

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
        Workload { random, with_large, everything: "", large_due: 0 }
    }

    /// Creates a workload with small values only, for a store that may hold other keys outside of [`ROOT`].
    pub fn of_small_values(random: Random) -> Workload {
        Workload { random, with_large: false, everything: ROOT, large_due: 0 }
    }

    /// Generates operation `number`. Its values start with that number.
    pub fn next(&mut self, log: &Log, number: usize) -> ClientRequest {
        if self.with_large && self.large_due == 0 && self.random.one_in(80) {
            self.large_due = self.random.between(2, 4);
        }
        if self.large_due > 0 {
            self.large_due -= 1;
            let value = value(number, LARGE);
            let writes = KEYS.iter().take(3).map(|key| (key.to_string(), Some(value.clone()))).collect();
            return ClientRequest::Txn { key: "/none".to_owned(), unless_changed_after: 0, writes };
        }
        match self.random.below(40) {
            0 => ClientRequest::Delete(Keys::Prefix("/b/".to_owned())),
            1 => ClientRequest::Delete(Keys::Prefix(self.key())),
            2..=9 => self.txn(log, number),
            10..=14 => ClientRequest::Delete(Keys::One(self.key())),
            15..=24 => self.read(),
            _ => ClientRequest::Put { key: self.key(), value: self.small(number), lease: 0 },
        }
    }

    /// Occasionally returns a revision to compact. Recent revisions are more likely.
    pub fn compaction(&mut self, log: &Log) -> Option<i64> {
        if !self.random.one_in(60) {
            return None;
        }
        let kept = u64::try_from(log.revision - log.compacted()).ok().filter(|kept| *kept > 0)?;
        let back = if self.random.one_in(3) { self.random.below(kept) } else { self.random.below(kept.min(10)) };
        Some(log.revision - i64::try_from(back).ok()?)
    }

    fn read(&mut self) -> ClientRequest {
        let keys = match self.random.below(3) {
            0 => Keys::One(self.key()),
            1 => Keys::Prefix(self.key()),
            _ => Keys::Prefix(self.everything.to_owned()),
        };
        ClientRequest::Read { keys, serializable: self.random.one_in(3) }
    }

    fn txn(&mut self, log: &Log, number: usize) -> ClientRequest {
        // A transaction may write each key only once.
        let first = self.random.below(KEYS.len() as u64) as usize;
        let many = self.random.between(1, 5) as usize;
        let keys: Vec<_> = KEYS.iter().cycle().skip(first).take(many).map(|key| key.to_string()).collect();
        let value = self.small(number);
        let mut write = |key| (key, (!self.random.one_in(4)).then(|| value.clone()));
        let writes = keys.into_iter().map(&mut write).collect();
        if self.random.one_in(2) {
            return ClientRequest::Txn { key: "/none".to_owned(), unless_changed_after: 0, writes };
        }
        // Mostly the key's current revision.
        let key = self.key();
        let modified = log.pair(&key).map_or(0, |pair| pair.modified);
        let unless_changed_after = if self.random.one_in(8) { modified + 1 } else { modified };
        ClientRequest::Txn { key, unless_changed_after, writes }
    }

    fn key(&mut self) -> String {
        let at = self.random.below(KEYS.len() as u64) as usize;
        KEYS.get(at).copied().unwrap_or_default().to_owned()
    }

    fn small(&mut self, number: usize) -> Bytes {
        value(number, self.random.between(1, 200) as usize)
    }
}

/// Values are unique per operation.
fn value(number: usize, bytes: usize) -> Bytes {
    let mut value = format!("{number}.").into_bytes();
    value.resize(bytes.max(value.len()), b'.');
    value.into()
}
