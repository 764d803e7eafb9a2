//! Verifies the SHA-256 at the end of a snapshot.

use sha2::{Digest as _, Sha256};

const LENGTH: usize = 32;

/// Compares the last 32 bytes of a stream with the SHA-256 of the preceding bytes.
#[derive(Default)]
pub(crate) struct Checksum {
    hash: Sha256,
    /// The last bytes so far, at most 32. They are not part of the hash yet.
    tail: Vec<u8>,
}

impl Checksum {
    /// Adds the next chunk, of any length.
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        let hashable_len = self.tail.len().saturating_sub(LENGTH);
        self.hash.update(self.tail.drain(..hashable_len));
    }

    /// Returns whether the checksum is correct.
    pub(crate) fn is_valid(&self) -> bool {
        self.hash.clone().finalize()[..] == self.tail[..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_valid(bytes: &[u8], chunk_length: usize) -> bool {
        let mut sum = Checksum::default();
        for chunk in bytes.chunks(chunk_length) {
            sum.add(chunk);
        }
        sum.is_valid()
    }

    #[test]
    fn checksums_are_verified_for_any_chunk_boundaries() {
        let body: Vec<u8> = (0..200).collect();
        let whole = [&body[..], &Sha256::digest(&body)[..]].concat();

        for length in 1..=whole.len() {
            assert!(is_valid(&whole, length), "{length}");
            for changed in [0, 100, body.len() - 1, body.len(), whole.len() - 1] {
                let mut damaged = whole.clone();
                damaged[changed] ^= 1;
                assert!(!is_valid(&damaged, length), "{length} {changed}");
            }
            assert!(!is_valid(&whole[..whole.len() - 1], length) && !is_valid(&whole[1..], length));
        }
        assert!(!is_valid(&[], 1));
    }
}
