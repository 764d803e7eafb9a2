//! Encodes requests before measuring starts.

use anyhow::{Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use prost::Message;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    CompactionRequest, PutRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
};

/// Size in bytes of the timestamp at the start of each value: the time of its put ([`crate::clock`], little-endian).
pub const TIMESTAMP_BYTES: usize = 8;

/// Numbered keys of equal length: a prefix and decimal digits.
#[derive(Clone, Debug)]
pub struct Keys {
    prefix: Bytes,
    digits: usize,
    count: u64,
}

impl Keys {
    /// Creates `count` keys (at least one) of at least `length` bytes.
    pub fn new(prefix: &str, count: u64, length: usize) -> Keys {
        let count = count.max(1);
        let needed = (count - 1).max(1).ilog10() as usize + 1;
        let digits = length.saturating_sub(prefix.len()).max(needed);
        Keys { prefix: Bytes::copy_from_slice(prefix.as_bytes()), digits, count }
    }

    /// Number of keys.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Length of each key in bytes.
    pub fn length(&self) -> usize {
        self.prefix.len() + self.digits
    }

    /// Returns key `index` modulo the number of keys.
    pub fn get(&self, index: u64) -> Vec<u8> {
        let mut key = vec![0; self.length()];
        self.write(index, &mut key);
        key
    }

    /// Writes key `index` into a buffer of its length.
    pub fn write(&self, index: u64, place: &mut [u8]) {
        let mut rest = index % self.count;
        for byte in place.iter_mut().rev().take(self.digits) {
            *byte = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        place.iter_mut().zip(&self.prefix).for_each(|(byte, of_prefix)| *byte = *of_prefix);
    }

    /// Returns `key` and `range_end` of a request for all keys.
    pub fn range(&self) -> (Vec<u8>, Vec<u8>) {
        (self.prefix.to_vec(), after_prefix(&self.prefix))
    }
}

/// Returns the `range_end` for all keys with a prefix.
pub fn after_prefix(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end;
        }
    }
    vec![0]
}

/// An encoded request with placeholders for keys, and for a timestamp if it writes values.
#[derive(Clone, Debug)]
pub struct Template {
    framed: Bytes,
    keys: Keys,
    key_offsets: Vec<usize>,
    timestamp_offsets: Vec<usize>,
}

/// Bytes that mark placeholders for keys. They don't occur in real keys.
const PLACEHOLDERS: std::ops::RangeInclusive<u8> = 0x80..=0xff;

impl Template {
    /// Creates a template from a request with `count` keys, passed to `build` in the order of its fields. Each value
    /// must start with [`TIMESTAMP_BYTES`] bytes of `s`, which the timestamp replaces.
    ///
    /// # Errors
    /// A key is missing from the request or occurs more than once.
    pub fn new<M: Message>(keys: &Keys, count: usize, build: impl FnOnce(Vec<Vec<u8>>) -> M) -> Result<Template> {
        ensure!(count <= PLACEHOLDERS.len(), "a template has at most {} keys", PLACEHOLDERS.len());
        let marks: Vec<Vec<u8>> = PLACEHOLDERS.take(count).map(|mark| vec![mark; keys.length()]).collect();
        let framed = framed(&build(marks.clone()));
        let places = |wanted: &[u8]| -> Vec<usize> {
            let found = framed.windows(wanted.len().max(1)).enumerate().filter(|(_, window)| *window == wanted);
            found.map(|(at, _)| at).collect()
        };
        let mut key_offsets = Vec::new();
        for mark in &marks {
            let &[at] = &places(mark)[..] else { bail!("the request doesn't contain each key exactly once") };
            key_offsets.push(at);
        }
        let timestamp_offsets = places(&[b's'; TIMESTAMP_BYTES]);
        Ok(Template { keys: keys.clone(), key_offsets, timestamp_offsets, framed })
    }

    /// Creates a template for puts of one key, with values of `value_size` bytes.
    ///
    /// # Errors
    /// The value is smaller than [`TIMESTAMP_BYTES`].
    pub fn put(keys: &Keys, value_size: usize) -> Result<Template> {
        let value = stamped_value(value_size)?;
        Template::new(keys, 1, |mut key| PutRequest {
            key: key.pop().unwrap_or_default().into(),
            value: value.into(),
            ..Default::default()
        })
    }

    /// Returns the request for some keys with timestamp `now`.
    pub fn fill(&self, numbers: impl IntoIterator<Item = u64>, now: u64) -> Bytes {
        let mut bytes = BytesMut::from(&self.framed[..]);
        for (at, number) in self.key_offsets.iter().zip(numbers) {
            bytes.get_mut(*at..at + self.keys.length()).into_iter().for_each(|hole| self.keys.write(number, hole));
        }
        for at in &self.timestamp_offsets {
            bytes
                .get_mut(*at..at + TIMESTAMP_BYTES)
                .into_iter()
                .for_each(|hole| hole.copy_from_slice(&now.to_le_bytes()));
        }
        bytes.freeze()
    }

    /// The keys.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }
}

/// Returns a value with a placeholder for its timestamp.
///
/// # Errors
/// `size` is smaller than [`TIMESTAMP_BYTES`].
pub fn stamped_value(size: usize) -> Result<Vec<u8>> {
    ensure!(size >= TIMESTAMP_BYTES, "a value needs at least {TIMESTAMP_BYTES} bytes for its timestamp");
    let mut value = vec![b'v'; size];
    value.iter_mut().take(TIMESTAMP_BYTES).for_each(|byte| *byte = b's');
    Ok(value)
}

/// Encodes a message with its gRPC prefix.
pub fn framed(message: &impl Message) -> Bytes {
    let mut bytes = BytesMut::new();
    append(&mut bytes, message);
    bytes.freeze()
}

/// Options of a watcher.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    /// The key, or the start of the range.
    pub key: Vec<u8>,
    /// End of the range; empty for a single key.
    pub range_end: Vec<u8>,
    /// Start revision; 0 for now.
    pub start_revision: i64,
    /// Request previous key-value pairs.
    pub prev_kv: bool,
    /// Request periodic progress notifications.
    pub progress_notify: bool,
}

impl Watch {
    /// Watches a key from now on.
    pub fn key(key: Vec<u8>) -> Watch {
        Watch { key, ..Watch::default() }
    }

    /// Watches all keys with a prefix from now on.
    pub fn prefix(prefix: Vec<u8>) -> Watch {
        let range_end = after_prefix(&prefix);
        Watch { key: prefix, range_end, ..Watch::default() }
    }

    /// Watches two adjacent prefixes from now on: a range that is not a prefix.
    pub fn pair(key: Vec<u8>) -> Watch {
        let range_end = after_prefix(&after_prefix(&key));
        Watch { key, range_end, ..Watch::default() }
    }

    /// Alternates between both kinds of ranges.
    pub fn range(index: u64, key: Vec<u8>) -> Watch {
        if index.is_multiple_of(2) { Watch::prefix(key) } else { Watch::pair(key) }
    }

    /// Watches all of `keys` from a revision on.
    pub fn all(keys: &Keys, start_revision: i64) -> Watch {
        let (key, range_end) = keys.range();
        Watch { key, range_end, start_revision, ..Watch::default() }
    }

    /// Appends the create request. The server chooses the id.
    pub fn append_to(self, bytes: &mut BytesMut) {
        let create = WatchCreateRequest {
            key: self.key.into(),
            range_end: self.range_end.into(),
            start_revision: self.start_revision,
            prev_kv: self.prev_kv,
            progress_notify: self.progress_notify,
            ..Default::default()
        };
        append(bytes, &WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    }
}

/// Encodes a progress request.
pub fn progress() -> Bytes {
    framed(&WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) })
}

/// Encodes a request to cancel a watcher.
pub fn cancel(watch_id: i64) -> Bytes {
    framed(&WatchRequest { request_union: Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })) })
}

/// Encodes a request to compact up to a revision and wait for the end.
pub fn compaction(revision: i64) -> Bytes {
    framed(&CompactionRequest { revision, physical: true })
}

fn append(bytes: &mut BytesMut, message: &impl Message) {
    bytes.extend_from_slice(&[0]);
    // No message comes close to 4 GiB.
    bytes.extend_from_slice(&u32::try_from(message.encoded_len()).unwrap_or(u32::MAX).to_be_bytes());
    bytes.extend_from_slice(&message.encode_to_vec());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filled_template_equals_the_encoded_put() {
        for (count, length, size) in [(1, 1, 8), (10_000, 32, 256), (5, 200, 130), (3, 5, 20_000)] {
            let keys = Keys::new("k", count, length);
            let bytes = Template::put(&keys, size).unwrap().fill([count - 1], 0x0102_0304_0506_0708);
            let put = PutRequest::decode(&bytes[5..]).unwrap();
            assert_eq!(bytes.len() - 5, put.encoded_len());
            assert_eq!(put.key, keys.get(count - 1));
            assert_eq!(put.value.len(), size);
            assert_eq!(put.value[..8], [8, 7, 6, 5, 4, 3, 2, 1]);
            assert!(put.value[8..].iter().all(|b| *b == b'v'));
        }
        assert!(Template::put(&Keys::new("k", 1, 1), 7).is_err());
    }

    #[test]
    fn templates_without_their_keys_are_refused() {
        let keys = Keys::new("k", 10, 8);
        assert!(Template::new(&keys, 1, |_| PutRequest::default()).is_err(), "none");
        let twice = |keys: Vec<Vec<u8>>| PutRequest {
            key: keys[0].clone().into(),
            value: keys[0].clone().into(),
            ..Default::default()
        };
        assert!(Template::new(&keys, 1, twice).is_err());
        assert!(Template::new(&keys, 129, |_| PutRequest::default()).is_err(), "more keys than placeholders");
    }

    #[test]
    fn ranges_alternate_between_prefixes_and_others() {
        let keys = Keys::new("k/", 100, 8);
        for index in 0..10 {
            let watch = Watch::range(index, keys.get(index));
            let is_prefix = watch.range_end == after_prefix(&watch.key);
            assert_eq!(is_prefix, index % 2 == 0);
            assert!(watch.range_end > watch.key);
        }
    }

    #[test]
    fn keys_are_distinct_and_have_equal_length() {
        let keys = Keys::new("p/", 1001, 4);
        let all: std::collections::BTreeSet<_> = (0..keys.count()).map(|i| keys.get(i)).collect();
        assert_eq!(all.len(), 1001);
        assert!(all.iter().all(|key| key.len() == keys.length()));
        assert_eq!(keys.get(1001), keys.get(0));
        let (from, to) = keys.range();
        assert!(all.iter().all(|key| *key >= from && *key < to));
    }
}
