//! Distinguishes a key's own writes from the changes that need another run. Free of I/O and clocks.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::writes::WriteId;

/// Time for which a write is remembered. Most cause no event at all. An event that takes longer costs one more run.
const MEMORY: Duration = Duration::from_secs(60);

/// Maximum number of changes that wait for the end of a run, which may hang.
const UNDECIDED: usize = 1 << 20;

#[derive(Default)]
pub(super) struct OwnWrites {
    /// The key whose run has made each write.
    authors: HashMap<WriteId, Bytes>,
    expiries: VecDeque<(Instant, WriteId)>,
    /// The changes that have arrived for each running key. An event can overtake the response to its write, so they are
    /// classified when the run ends.
    undecided: HashMap<Bytes, Vec<WriteId>>,
}

impl OwnWrites {
    pub(super) fn started(&mut self, key: Bytes) {
        self.undecided.insert(key, Vec::new());
    }

    /// Takes a change that concerns a key, and returns whether that must run again.
    pub(super) fn changed(&mut self, key: &Bytes, write: WriteId) -> bool {
        if self.authors.get(&write) == Some(key) {
            return false;
        }
        let Some(changes) = self
            .undecided
            .get_mut(key)
            .filter(|changes| changes.len() < UNDECIDED)
        else {
            return true;
        };
        changes.push(write);
        false
    }

    /// Takes the writes of a run, and returns whether others have changed something for its key meanwhile.
    pub(super) fn finished(
        &mut self,
        key: &Bytes,
        writes: impl IntoIterator<Item = WriteId>,
        now: Instant,
    ) -> bool {
        let expired = self.expiries.partition_point(|(expiry, _)| *expiry <= now);
        for (_, write) in self.expiries.drain(..expired) {
            self.authors.remove(&write);
        }
        // A copy, since the key shares its memory with a value.
        let author = Bytes::copy_from_slice(key);
        for write in writes {
            self.authors.insert(write, author.clone());
            self.expiries.push_back((now + MEMORY, write));
        }
        let changes = self.undecided.remove(key).unwrap_or_default();
        changes
            .iter()
            .any(|write| self.authors.get(write) != Some(key))
    }

    /// Forgets the writes before a gap, since a restored store may use their revisions again.
    pub(super) fn forget(&mut self) {
        self.authors.clear();
        self.expiries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::revision;

    fn write(n: i64) -> WriteId {
        WriteId {
            client: 1,
            revision: revision(n),
        }
    }

    #[test]
    fn own_writes_are_ignored_whenever_their_events_arrive() {
        let key = Bytes::from("a");
        let now = Instant::now();
        let mut own = OwnWrites::default();
        own.started(key.clone());
        assert!(!own.changed(&key, write(2)));
        assert!(!own.finished(&key, [2, 3, 4].map(write), now));
        assert!(!own.changed(&key, write(3)));
        assert!(
            own.changed(&"b".into(), write(3)),
            "other keys see it as a change"
        );
        assert!(
            own.changed(
                &key,
                WriteId {
                    client: 2,
                    ..write(3)
                }
            ),
            "the same revision of another store"
        );

        own.started(key.clone());
        assert!(!own.changed(&key, write(5)));
        assert!(
            own.finished(&key, [write(6)], now),
            "somebody else wrote during the run"
        );
        assert!(
            !own.changed(&key, write(4)),
            "the event is a whole run late"
        );

        own.finished(&key, [write(7)], now + MEMORY);
        assert_eq!(own.authors.len(), 1);
        own.forget();
        assert!(own.changed(&key, write(7)));
    }
}
