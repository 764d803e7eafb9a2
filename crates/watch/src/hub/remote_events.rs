//! Lets streams share the events that they have received from a [`RelaySource`](crate::engine::RelaySource).
//!
//! These events aren't in the local history, so a stream has to keep them until its client has read them. Each remote
//! watcher receives a copy of its own. If the streams kept those, a few large values would fill the memory of a relay
//! with many slow clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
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

/// One copy of the events that any number of streams are sending.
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

    /// Returns the pool's copy of `events`, which is added if necessary. If there is no room for it, returns `events`.
    pub(crate) fn share(self: &Arc<Self>, events: RemoteEvents) -> RemoteEvents {
        let mut contents = self.contents.lock();
        let (encoded, holders) = match contents.holders.get_key_value(&events.encoded) {
            Some((encoded, holders)) => (encoded.clone(), *holders),
            None if contents.bytes + events.encoded.len() > self.max_bytes => return events,
            None => {
                contents.bytes += events.encoded.len();
                (events.encoded.clone(), 0)
            }
        };

        contents.holders.insert(encoded.clone(), holders + 1);
        RemoteEvents {
            encoded,
            pool: Some(self.clone()),
        }
    }

    fn release(&self, encoded: &Bytes) {
        let mut contents = self.contents.lock();
        let holders = contents.holders.get_mut(encoded);
        let holders = holders.expect("the pool keeps events that have a holder");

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

    #[test]
    fn equal_events_are_kept_once_until_the_last_holder_is_dropped() {
        let pool = Arc::new(RemoteEventPool::new(3000));
        let len = events(1).own_bytes();

        let [first, second, other] = [1, 1, 2].map(|fill| pool.share(events(fill)));
        assert_eq!(first.encoded().as_ptr(), second.encoded().as_ptr());
        assert_eq!(other.encoded(), events(2).encoded());
        assert_eq!(pool.bytes(), 2 * len);

        drop((first, other));
        assert_eq!(pool.bytes(), len);
        drop(second);
        assert_eq!(pool.bytes(), 0);
    }

    #[test]
    fn a_full_pool_shares_only_what_it_has() {
        let pool = Arc::new(RemoteEventPool::new(1500));
        let len = events(1).own_bytes();

        let held = [1, 2, 1].map(|fill| pool.share(events(fill)));
        assert_eq!(held.each_ref().map(RemoteEvents::own_bytes), [0, len, 0]);
        assert_eq!(pool.bytes(), len);
    }
}
