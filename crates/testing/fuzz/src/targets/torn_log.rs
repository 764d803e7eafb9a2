//! RocksDB's write-ahead log after a crash. Opening the engine must distinguish a torn log from a corrupt one.

use stentor_mvcc::internal::parse::log::{first_bad_record, has_hole};

use crate::{Outcome, Target};

/// Input: a log. Accepted if it is complete, or torn at its end.
pub const TORN_LOG: Target = Target {
    name: "torn_log",
    decode,
    samples,
    refuses: true,
    cost: 1,
};

/// Size in bytes of the blocks that form a log.
const BLOCK: usize = 32 << 10;
/// Minimum size in bytes that a disk writes.
const SECTOR: usize = 512;
/// Size of a record header in bytes.
const HEADER: usize = 7;
/// RocksDB masks checksums: it rotates them by this many bits and adds a constant.
const MASK: (u32, u32) = (15, 0xa282_ead8);

fn decode(bytes: &[u8]) -> Outcome {
    let Some(bad) = first_bad_record(bytes) else {
        return Outcome::Accepted;
    };
    assert!(
        bad.start < bad.end && bad.end <= bytes.len(),
        "{bad:?} of {}",
        bytes.len()
    );

    let (whole, rest) = bytes.split_at(bad.start);
    assert_eq!(
        first_bad_record(whole),
        None,
        "the records before the first damaged one are complete"
    );

    // Without any later data on disk, the log would be torn at the same place.
    let torn = [whole, &vec![0; rest.len()]].concat();
    match first_bad_record(&torn) {
        Some(hole) => assert!(hole.start == bad.start && has_hole(&torn, hole)),
        None => unreachable!("zeros are not a record"),
    }

    if has_hole(bytes, bad) {
        Outcome::Accepted
    } else {
        Outcome::Refused
    }
}

/// Builds a record with its checksum, complete within its block.
fn record(content: &[u8]) -> Vec<u8> {
    let checked = [&[1], content].concat();
    let crc = crc32c::crc32c(&checked)
        .rotate_right(MASK.0)
        .wrapping_add(MASK.1);
    let length = u16::try_from(content.len()).unwrap_or(u16::MAX);
    [&crc.to_le_bytes()[..], &length.to_le_bytes(), &checked].concat()
}

fn samples() -> Vec<Vec<u8>> {
    let small = [
        record(b"one"),
        record(&[2; 40]),
        record(b""),
        record(&[4; 300]),
    ]
    .concat();
    let large = [record(&[5; 3 * SECTOR]), record(&[6; 2 * SECTOR])].concat();
    let mut torn = [small.clone(), large.clone()].concat();
    torn[2 * SECTOR..3 * SECTOR].fill(0);
    // If the rest of a block is too short for a header, the next record starts in the next block.
    let filling = vec![7; BLOCK - 2 * HEADER + 1];
    let two_blocks = [record(&filling), vec![0; HEADER - 1], record(b"next")].concat();
    vec![small, large, torn, two_blocks]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_torn_sample_is_incomplete() {
        let bad: Vec<_> = samples()
            .iter()
            .map(|log| first_bad_record(log).is_some())
            .collect();
        assert_eq!(bad, [false, false, true, false]);
        let two_blocks = samples().pop().unwrap();
        assert!(two_blocks.len() > BLOCK);
        // The record in the second block is checked too.
        let mut damaged = two_blocks.clone();
        damaged[BLOCK] ^= 1;
        assert_eq!(first_bad_record(&damaged), Some(BLOCK..two_blocks.len()));
    }
}
