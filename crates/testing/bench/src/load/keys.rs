//! Keys and ranges.

use bytes::Bytes;
use stentor_proto::etcdserverpb::RangeRequest;

/// Numbered keys of equal length: a prefix and decimal digits.
#[derive(Clone)]
pub(crate) struct Keys {
    prefix: Bytes,
    length: usize,
    count: u64,
}

impl Keys {
    /// Creates `count` keys (at least one) of 32 bytes. The prefix must leave room for the digits.
    pub(crate) fn new(prefix: &str, count: u64) -> Keys {
        Keys::with_digits(prefix, count, 32 - prefix.len())
    }

    pub(crate) fn with_digits(prefix: &str, count: u64, digits: usize) -> Keys {
        Keys {
            prefix: prefix.to_owned().into(),
            length: prefix.len() + digits,
            count: count.max(1),
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Returns key `index` modulo the number of keys.
    pub(crate) fn get(&self, index: u64) -> Bytes {
        let mut key = vec![0; self.length];
        let (prefix, digits) = key.split_at_mut(self.prefix.len());
        prefix.copy_from_slice(&self.prefix);
        let mut rest = index % self.count;
        for digit in digits.iter_mut().rev() {
            *digit = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        key.into()
    }

    /// Returns a request for all keys.
    pub(crate) fn all(&self) -> RangeRequest {
        RangeRequest {
            key: self.prefix.clone(),
            range_end: after_prefix(&self.prefix),
            ..Default::default()
        }
    }
}

/// Returns the `range_end` for all keys with a prefix of ASCII characters.
pub(crate) fn after_prefix(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

/// Maps a number to a pseudo-random one (SplitMix64), so that every run has the same sequence.
pub(crate) fn pseudo_random(number: u64) -> u64 {
    let mut z = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns the numbers in a pseudo-random order, which is the same in every run.
pub(crate) fn shuffled(numbers: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let mut numbers: Vec<u64> = numbers.into_iter().collect();
    for last in 1..numbers.len() {
        numbers.swap(last, pseudo_random(last as u64) as usize % (last + 1));
    }
    numbers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_ordered_and_have_equal_length() {
        let keys = Keys::new("p/", 1_001);
        let (all, range): (Vec<_>, _) = (
            (0..keys.count()).map(|index| keys.get(index)).collect(),
            keys.all(),
        );
        assert!(all.is_sorted_by(|a, b| a < b));
        assert!(
            all.iter()
                .all(|key| key.len() == 32 && *key >= range.key && *key < range.range_end)
        );
        assert_eq!(keys.get(1_001), keys.get(0));
    }
}
