//! Lets streams share the events that they have received from a [`RelaySource`](crate::engine::RelaySource).
//!
//! These events aren't in the local history, so a stream has to keep them until its client has read them. Each remote
//! watcher receives a copy of its own. If the streams kept those, a few large values would fill the memory of a relay
//! with many slow clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use stentor_conventions::harmless_bug;
use stentor_proto::etcdserverpb::WatchResponse;
use stentor_proto::mvccpb::Event;

use crate::sync::Mutex;

/// The encoded events of one response to a remote watcher.
pub(crate) struct RemoteEvents {
    encoded: Bytes,
    /// Set if `encoded` is in the pool.
    pool: Option<Arc<RemoteEventPool>>,
}

impl RemoteEvents {
    pub(crate) fn encode(events: Vec<Event>) -> RemoteEvents {
        let response = WatchResponse {
            events,
            ..Default::default()
        };
        RemoteEvents {
            encoded: response.encode_to_vec().into(),
            pool: None,
        }
    }

    /// Returns the field `events` of a `WatchResponse`.
    pub(crate) fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    /// Returns the bytes that the pool doesn't count: all or none.
    pub(crate) fn own_bytes(&self) -> usize {
        match self.pool {
            Some(_) => 0,
            None => self.encoded.len(),
        }
    }
}

impl Drop for RemoteEvents {
    fn drop(&mut self) {
        if let Some(pool) = &self.pool {
            pool.release(&self.encoded);
        }
    }
}

/// Keeps a single copy of events while any stream is sending them.
pub(crate) struct RemoteEventPool {
    max_bytes: usize,
    /// No other lock is taken while this one is held.
    contents: Mutex<PoolContents>,
}

#[derive(Default)]
struct PoolContents {
    /// The number of [`RemoteEvents`] for each encoding. Only equal bytes are shared, so a client gets nothing that the
    /// source hasn't sent for its own watcher.
    holders: BTreeMap<Bytes, usize>,
    /// Total length of the keys of `holders`.
    bytes: usize,
}

impl RemoteEventPool {
    pub(crate) fn new(max_bytes: usize) -> RemoteEventPool {
        RemoteEventPool {
            max_bytes,
            contents: Mutex::default(),
        }
    }

    /// Returns the bytes in the pool.
    pub(crate) fn bytes(&self) -> usize {
        self.contents.lock().bytes
    }

    /// Replaces the freshly encoded responses of one [`SourceItem`](crate::engine::SourceItem) by the pool's copies.
    ///
    /// Unless the pool is full already, it adds all that it lacks. One item can thus exceed the limit: copies of a huge
    /// revision would cost the most.
    pub(crate) fn share(self: &Arc<Self>, item: &mut [RemoteEvents]) {
        let mut contents = self.contents.lock();
        let is_full = contents.bytes >= self.max_bytes;

        for events in item {
            assert!(events.pool.is_none(), "events are shared only once");
            let (encoded, holders) = match contents.holders.get_key_value(&events.encoded) {
                Some((encoded, holders)) => (encoded.clone(), *holders),
                None if is_full => continue,
                None => {
                    contents.bytes += events.encoded.len();
                    (events.encoded.clone(), 0)
                }
            };

            contents.holders.insert(encoded.clone(), holders + 1);
            events.encoded = encoded;
            events.pool = Some(self.clone());
        }
    }

    fn release(&self, encoded: &Bytes) {
        let mut contents = self.contents.lock();
        let Some(holders) = contents.holders.get_mut(encoded) else {
            // Each holder has its own reference to the bytes.
            harmless_bug!("the pool has lost events that still have a holder");
            return;
        };

        *holders -= 1;
        if *holders == 0 {
            contents.holders.remove(encoded);
            contents.bytes -= encoded.len();
        }
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use stentor_proto::mvccpb::KeyValue;

    use super::*;

    /// Returns events of a little more than 1000 bytes.
    fn events(fill: u8) -> RemoteEvents {
        let pair = KeyValue {
            value: vec![fill; 1000].into(),
            ..Default::default()
        };
        RemoteEvents::encode(vec![Event {
            kv: Some(pair),
            ..Default::default()
        }])
    }

    fn shared<const N: usize>(pool: &Arc<RemoteEventPool>, fills: [u8; N]) -> [RemoteEvents; N] {
        let mut item = fills.map(events);
        pool.share(&mut item);
        item
    }

    #[test]
    fn equal_events_are_kept_once_until_the_last_holder_is_dropped() {
        let pool = Arc::new(RemoteEventPool::new(3000));
        let len = events(1).own_bytes();

        let [first] = shared(&pool, [1]);
        let [second, other] = shared(&pool, [1, 2]);
        assert_eq!(first.encoded().as_ptr(), second.encoded().as_ptr());
        assert_eq!(other.encoded(), events(2).encoded());
        assert_eq!(pool.bytes(), 2 * len);

        drop((first, other));
        assert_eq!(pool.bytes(), len);
        drop(second);
        assert_eq!(pool.bytes(), 0);
    }

    #[test]
    fn one_item_can_overfill_the_pool_which_then_shares_only_what_it_has() {
        let pool = Arc::new(RemoteEventPool::new(1500));
        let len = events(1).own_bytes();

        let huge = shared(&pool, [1, 2, 3]);
        assert_eq!(huge.each_ref().map(RemoteEvents::own_bytes), [0, 0, 0]);

        let later = shared(&pool, [3, 4]);
        assert_eq!(later.each_ref().map(RemoteEvents::own_bytes), [0, len]);
        assert_eq!(pool.bytes(), 3 * len);
    }
}
