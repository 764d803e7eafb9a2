//! Checks RocksDB's write-ahead log: finds the first invalid record, and whether the log was torn there. The manifest
//! has the same format.

use std::ops::Range;

/// Size in bytes of the blocks of a log. Records don't cross blocks.
const BLOCK: usize = 32 << 10;
/// Size in bytes of a record header: checksum (4), length (2), type (1).
const HEADER: usize = 7;
/// Record types in recycled log files. Their headers also contain the log number (4 bytes).
const REUSED_TYPES: [u8; 6] = [5, 6, 7, 8, 11, 131];
/// Record types that complete a write: RocksDB's `kFullType` and `kLastType`.
const LAST_TYPES: [u8; 2] = [1, 4];
/// Minimum size in bytes that a disk writes.
const SECTOR: usize = 512;

/// Returns the range of the first invalid record. Ignores a record that is cut off by the end of the file, which
/// RocksDB handles itself.
pub fn first_bad_record(log: &[u8]) -> Option<Range<usize>> {
    let mut start = 0;
    while start + HEADER <= log.len() {
        let block_end = (start / BLOCK + 1) * BLOCK;
        if block_end - start < HEADER {
            start = block_end;
            continue;
        }

        let end = record_end(log, start)?;
        if end > block_end {
            return Some(start..block_end.min(log.len()));
        }

        let record = log.get(start..end)?;
        if !has_valid_checksum(record) {
            // A length of zero may be part of the damage, so the record could extend to the end of the block.
            let end = if end == start + HEADER {
                block_end.min(log.len())
            } else {
                end
            };
            return Some(start..end);
        }
        start = end;
    }
    None
}

/// Returns the length of the complete writes in `part`, which begins with a record at `offset` of its log.
pub fn complete_len(part: &[u8], offset: u64) -> usize {
    let mut start = 0;
    let mut complete = 0;
    loop {
        // The end of a block is padding if no header fits there.
        let left_in_block = BLOCK - ((offset + start as u64) % BLOCK as u64) as usize;
        if left_in_block < HEADER {
            start += left_in_block;
        }

        let record = record_end(part, start).and_then(|end| part.get(start..end));
        let Some(record) = record.filter(|record| has_valid_checksum(record)) else {
            return complete;
        };

        start += record.len();
        if record
            .get(HEADER - 1)
            .is_some_and(|kind| LAST_TYPES.contains(kind))
        {
            complete = start;
        }
    }
}

/// Returns the end of the record at `start` according to its header; `None` if the header is incomplete.
fn record_end(log: &[u8], start: usize) -> Option<usize> {
    let &[_, _, _, _, low, high, kind] = log.get(start..)?.first_chunk::<HEADER>()?;
    let log_number_len = if REUSED_TYPES.contains(&kind) { 4 } else { 0 };
    Some(start + HEADER + log_number_len + usize::from(u16::from_le_bytes([low, high])))
}

/// Verifies the masked checksum of a record.
fn has_valid_checksum(record: &[u8]) -> bool {
    // The checksum doesn't cover the two bytes of the length.
    let Some((stored, [_, _, content @ ..])) = record.split_first_chunk::<4>() else {
        return false;
    };

    let masked = crc32c::crc32c(content)
        .rotate_right(15)
        .wrapping_add(0xa282_ead8);
    u32::from_le_bytes(*stored) == masked
}

/// Returns whether a sector in the range, or its part within the range, is all zeros.
pub fn has_hole(log: &[u8], range: Range<usize>) -> bool {
    let mut start = range.start;
    while start < range.end {
        let end = ((start / SECTOR + 1) * SECTOR).min(range.end);
        if log
            .get(start..end)
            .is_some_and(|sector| sector.iter().all(|byte| *byte == 0))
        {
            return true;
        }
        start = end;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(content: &[u8]) -> Vec<u8> {
        let mut checked = vec![1];
        checked.extend_from_slice(content);
        let mut record = crc32c::crc32c(&checked)
            .rotate_right(15)
            .wrapping_add(0xa282_ead8)
            .to_le_bytes()
            .to_vec();
        record.extend_from_slice(&(content.len() as u16).to_le_bytes());
        record.extend_from_slice(&checked);
        record
    }

    #[test]
    fn the_first_invalid_record_is_found() {
        let whole = [record(b"one"), record(&[7; 3000]), record(b"")].concat();
        assert_eq!(first_bad_record(&whole), None);
        assert_eq!(first_bad_record(&[]), None);
        assert_eq!(
            first_bad_record(&whole[..whole.len() - 8]),
            None,
            "cut off by the end"
        );

        let mut flipped = whole.clone();
        flipped[1500] ^= 1;
        assert_eq!(first_bad_record(&flipped), Some(10..3017));
        assert!(!has_hole(&flipped, 10..3017));

        let mut torn = whole.clone();
        torn[1024..1536].fill(0);
        assert_eq!(first_bad_record(&torn), Some(10..3017));
        assert!(has_hole(&torn, 10..3017));

        let mut headless = whole.clone();
        headless[10..512].fill(0);
        assert_eq!(first_bad_record(&headless), Some(10..whole.len()));
        assert!(has_hole(&headless, 10..whole.len()));
    }

    #[test]
    fn padding_at_the_end_of_a_block_is_not_a_record() {
        let first = record(&vec![7; BLOCK - HEADER - 3]);
        let mut log = [first, vec![0; 3], record(b"two")].concat();
        assert_eq!(first_bad_record(&log), None);

        log[BLOCK] ^= 1;
        assert_eq!(first_bad_record(&log), Some(BLOCK..log.len()));
    }

    #[test]
    fn only_complete_writes_count() {
        let part = [record(b"one"), vec![0; 3], record(b"two")].concat();
        let before_padding = (BLOCK - 13) as u64;
        assert_eq!(complete_len(&part, before_padding), 23);
        assert_eq!(complete_len(&part[..22], before_padding), 10);
        assert_eq!(complete_len(&part[..9], 0), 0);
    }

    #[test]
    fn arbitrary_logs_do_not_panic() {
        let mut random = 1u64;
        let mut next = || {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) as usize
        };

        let mut bad = 0;
        for _ in 0..2000 {
            let length = next() % 70_000;
            let mut log = [record(&vec![1; next() % 5000]), vec![next() as u8; length]].concat();
            log.iter_mut()
                .step_by(1 + next() % 50)
                .for_each(|byte| *byte = next() as u8);
            if let Some(range) = first_bad_record(&log) {
                assert!(range.start < range.end && range.end <= log.len());
                has_hole(&log, range);
                bad += 1;
            }
        }
        assert!(bad > 1000, "{bad}");
    }
}
