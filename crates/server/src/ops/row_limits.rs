//! Bounds the responses that list watchers, leases, prefixes or history.

use bytes::Bytes;

/// Maximum number of key bytes shown per row: keys may be as large as requests, and there may be many rows.
const KEY_BYTES: usize = 1 << 10;

/// Limits for the number of rows in a response.
pub(crate) struct Rows {
    pub(crate) default: u32,
    pub(crate) max: u32,
}

impl Rows {
    /// Returns the number of rows for a request, in which 0 selects the default.
    pub(crate) fn limit(&self, requested: u32) -> usize {
        match requested {
            0 => self.default as usize,
            _ => requested.min(self.max) as usize,
        }
    }
}

/// Truncates a key to [`KEY_BYTES`]. The truncated key is a copy, since a slice would keep the whole key in memory.
pub(crate) fn beginning(key: Bytes) -> Bytes {
    if key.len() <= KEY_BYTES {
        key
    } else {
        Bytes::copy_from_slice(&key[..KEY_BYTES])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_keys_are_truncated() {
        assert_eq!(beginning(vec![7; 5_000].into()), [7; KEY_BYTES].as_slice());
        assert_eq!(beginning("short".into()), "short");
    }
}
