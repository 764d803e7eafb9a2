//! The SHA-256 at the end of a snapshot file.

use std::fmt;

// A feature can't remove a dependency, and cargo warns about one that is never named.
#[cfg(feature = "aws-lc")]
use sha2 as _;
#[cfg(not(feature = "aws-lc"))]
use sha2::{Digest as _, Sha256};

/// Computes the SHA-256 at the end of a snapshot file.
///
/// On processors without instructions for SHA-256, this is the largest cost of a backup. The feature `aws-lc` makes it
/// about three times as fast there.
#[derive(Clone, Default)]
pub struct Trailer(Sha256);

impl Trailer {
    /// Adds the next bytes of the snapshot.
    pub fn update(&mut self, chunk: &[u8]) {
        self.0.update(chunk);
    }

    /// Returns the 32 bytes to append.
    pub fn finish(self) -> [u8; 32] {
        let mut hash = [0; 32];
        hash.copy_from_slice(self.0.finalize().as_ref());
        hash
    }
}

impl fmt::Debug for Trailer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trailer").finish_non_exhaustive()
    }
}

/// aws-lc's SHA-256, with the methods of the one in `sha2`.
#[cfg(feature = "aws-lc")]
#[derive(Clone)]
struct Sha256(aws_lc_rs::digest::Context);

#[cfg(feature = "aws-lc")]
impl Default for Sha256 {
    fn default() -> Sha256 {
        Sha256(aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256))
    }
}

#[cfg(feature = "aws-lc")]
impl Sha256 {
    fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finalize(self) -> aws_lc_rs::digest::Digest {
        self.0.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of FIPS 180-2, appendix B.1.
    #[test]
    fn the_trailer_is_the_sha_256_of_all_chunks() {
        let mut trailer = Trailer::default();
        trailer.update(b"a");
        trailer.update(b"bc");

        let hash = trailer.finish().map(|byte| format!("{byte:02x}")).concat();
        assert_eq!(
            hash,
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }
}
