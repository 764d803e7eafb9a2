//! Snapshots: a whole store as a stream of bytes.

use std::ops::Range;

use stentor_mvcc::Error;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::internal::snapshot_header::MAGIC;
use stentor_state::StateStore;
use stentor_state::snapshot::{RestoreOptions, restore};

use super::store;
use crate::{Outcome, Target};

/// Input: a snapshot. Its checksums are corrected first; otherwise they would refuse every mutation.
pub const SNAPSHOT: Target = Target {
    name: "snapshot",
    decode,
    samples,
    refuses: true,
    cost: 1,
};

/// Size in bytes of a length and of a checksum.
const WORD: usize = 4;
/// Size in bytes of a frame's kind and length.
const FRAME_HEAD: usize = 1 + WORD;

fn decode(bytes: &[u8]) -> Outcome {
    let as_it_came = restored(bytes);
    let repaired = with_right_checksums(bytes);
    if repaired == bytes {
        as_it_came
    } else {
        restored(&repaired)
    }
}

/// Restores the bytes into an empty store, which must then open or be refused.
fn restored(bytes: &[u8]) -> Outcome {
    let disk = Disk::new();
    let options = RestoreOptions {
        bump_revision: 10,
        mark_compacted: true,
        ..RestoreOptions::default()
    };
    let result = MemoryEngine::open(&disk)
        .map_err(Into::into)
        .and_then(|e| restore(&mut &bytes[..], &e, &options));

    let opened = store::open(&disk);
    match (&result, &opened) {
        (Ok(restored), Ok(store)) => assert_eq!(store.view().revision(), restored.revision),
        (Err(_), Ok(store)) => assert_eq!(
            store.view().keys(),
            0,
            "an incomplete snapshot must not open as a store"
        ),
        (_, Err(_)) => {}
    }
    Outcome::of(&result)
}

pub(super) fn with_right_checksums(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    // The header's checksum covers everything from the first byte. Its length follows the magic bytes.
    let mut next = correct(&mut bytes, 0..MAGIC.len() + WORD);
    // The last frame is followed by zeros, which is not a kind of frame.
    while let Some(start) = next.filter(|start| bytes.get(*start).is_some_and(|kind| *kind != 0)) {
        next = correct(&mut bytes, start..start + FRAME_HEAD);
    }
    bytes
}

/// Corrects the checksum of a part, which follows a header that ends with the length. Returns the start of the next
/// part.
fn correct(bytes: &mut [u8], head: Range<usize>) -> Option<usize> {
    let length = bytes.get(head.clone())?.last_chunk::<WORD>()?;
    let end = head
        .end
        .checked_add(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
    let crc = crc32c::crc32c(bytes.get(head.start..end)?);
    let place = bytes.get_mut(end..end.checked_add(WORD)?)?;
    place.copy_from_slice(&crc.to_be_bytes());
    Some(end + WORD)
}

/// Returns the snapshot of a new store after `fill` has written to it.
fn sample(fill: fn(&StateStore) -> Result<(), Error>) -> Result<Vec<u8>, Error> {
    let store = store::open(&Disk::new())?;
    fill(&store)?;

    let mut reader = store.snapshot("0.1.0")?;
    let mut bytes = Vec::new();
    while let Some(chunk) = reader.next_chunk(1 << 16)? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

pub(super) fn samples() -> Vec<Vec<u8>> {
    match [sample(|_| Ok(())), sample(store::fill)]
        .into_iter()
        .collect()
    {
        Ok(samples) => samples,
        Err(e) => unreachable!("the sample store has no snapshot: {e}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_are_corrected() {
        for sample in samples() {
            assert_eq!(with_right_checksums(&sample), sample);
            let mut changed = sample.clone();
            // Change a byte of the header message. Its checksum changes too.
            changed[MAGIC.len() + WORD] ^= 1;
            let repaired = with_right_checksums(&changed);
            assert_ne!(repaired, changed);
            assert_eq!(repaired.len(), sample.len());
        }
    }
}
