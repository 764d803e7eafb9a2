//! Properties of single frames that the tests of the complete log rarely depend on.

use super::simple::entry;
use crate::log::HardState;
use crate::log::format::{self, SECTOR, SectorStamp, SegmentMark};

/// A frame whose sectors come from two attempts was never acknowledged. If it counted as complete, its wrong checksum
/// would be reported as damage, and a single server wouldn't start after a mere power failure.
#[test]
fn sectors_of_two_attempts_do_not_make_a_complete_frame() {
    let stamp = SectorStamp::new(SegmentMark::new(1, 1), 1, 1);

    for at in [SECTOR, SECTOR + 8, 2 * SECTOR - 16] {
        let attempt = |failed_writes: u16| {
            let mut frame = vec![0; 3 * SECTOR];
            format::stamp(&mut frame, at, stamp, failed_writes);
            frame
        };

        for failed_writes in 0..20 {
            let (earlier, later) = (attempt(failed_writes), attempt(failed_writes + 1));
            assert!(stamp.is_in_all_sectors(&later, at));

            let first_boundary = SECTOR - at % SECTOR;
            for boundary in (first_boundary..later.len()).step_by(SECTOR) {
                let torn = [&later[..boundary], &earlier[boundary..]].concat();
                assert!(
                    !stamp.is_in_all_sectors(&torn, at),
                    "at {at}, after {failed_writes} failed writes, torn at {boundary}"
                );
            }
        }
    }
}

/// The log refuses an append by this size, before it encodes the append.
#[test]
fn the_predicted_size_of_an_append_is_its_size_with_a_hard_state() {
    let entries = [entry(1, 1, 0), entry(1, 2, 1), entry(1, 3, 700)];

    for count in 0..=entries.len() {
        let entries = &entries[..count];
        let mut payload = Vec::new();
        format::put_entries(&mut payload, Some(HardState::default()), 1, entries);

        assert_eq!(format::entries_bytes(entries), payload.len() as u64);
    }
}
