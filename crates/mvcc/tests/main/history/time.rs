//! Times are mapped to revisions, also if clocks jump.

use stentor_mvcc::history::Error;
use stentor_proto::KeyInterval;
use stentor_proto::storagepb::ClockJump;

use super::fixture::{Fixture, UNLIMITED, revision};

/// Returns a store whose revisions from 2 on have these times.
fn with_times(times: impl IntoIterator<Item = u64>) -> Fixture {
    let mut fixture = Fixture::new(UNLIMITED);
    for time in times {
        fixture.now_ms = time;
        fixture.put("k", "v");
    }
    fixture
}

fn revision_at(fixture: &Fixture, unix_ms: u64) -> i64 {
    fixture
        .read(|timeline| timeline.revision_at(unix_ms, &[]))
        .unwrap()
        .revision
        .get()
}

/// Returns the revisions of some hours, negative if they are unreliable. Revisions from 2 on were made at the hours in
/// `made`. Each jump is the revision before it, and the hours before and after it.
fn resolve<const N: usize>(made: &[u64], jumps: &[(i64, u64, u64)], hours: [u64; N]) -> [i64; N] {
    const HOUR: u64 = 3_600_000;
    let fixture = with_times(made.iter().map(|hour| hour * HOUR));
    let jump = |&(revision, from, to): &(i64, u64, u64)| ClockJump {
        revision,
        from_unix_ms: HOUR * from,
        to_unix_ms: HOUR * to,
    };
    let jumps: Vec<_> = jumps.iter().map(jump).collect();
    hours.map(|hour| {
        let found = fixture
            .read(|timeline| timeline.revision_at(hour * HOUR, &jumps))
            .unwrap();
        if found.is_reliable {
            found.revision.get()
        } else {
            -found.revision.get()
        }
    })
}

#[test]
fn a_time_has_the_last_revision_made_until_then() {
    let fixture = with_times([100, 200, 200, 200, 300]);
    let found = [0, 99, 100, 199, 200, 299, 300, u64::MAX].map(|time| revision_at(&fixture, time));
    assert_eq!(found, [1, 1, 2, 2, 5, 5, 6, 6]);
}

#[test]
fn a_time_before_the_kept_history_is_refused() {
    let fixture = with_times([100, 200, 300]);
    fixture
        .store
        .compact(fixture.store.view().revision().previous())
        .unwrap();
    assert_eq!(revision_at(&fixture, 200), 3);
    let refused = fixture.read(|timeline| timeline.revision_at(199, &[]));
    assert!(
        matches!(refused, Err(Error::TooOld { oldest }) if oldest.revision.get() == 3 && oldest.unix_ms == 200)
    );
}

#[test]
fn a_clock_that_returns_spoils_only_the_time_in_which_it_was_wrong() {
    let (hours, expected) = ([102, 104, 109, 111, 113], [2, 3, 5, 6, 7]);
    let ahead = (
        [101, 103, 905, 907, 110, 112],
        [(3, 104, 904), (5, 908, 108)],
    );
    let behind = ([101, 103, 5, 7, 110, 112], [(3, 104, 4), (5, 8, 108)]);
    for (made, jumps) in [ahead, behind] {
        assert_eq!(resolve(&made, &jumps, hours), expected);
        // The second time may have been copied from revision 4.
        assert!(
            resolve(&made, &jumps, [106, made[2]])
                .iter()
                .all(|found| *found < 0)
        );
    }
}

#[test]
fn times_before_a_lasting_jump_are_unreliable() {
    assert_eq!(
        resolve(&[10, 12, 51], &[(3, 13, 50)], [11, 30, 50, 52]),
        [-2, -3, 3, 4]
    );
    assert_eq!(
        resolve(&[10, 52, 21], &[(3, 53, 20)], [11, 20, 22, 52, 54]),
        [-2, 3, 4, -4, 4]
    );
}

#[test]
fn a_restored_state_without_a_time_lasts_until_the_next_change() {
    let mut fixture = with_times([100]);
    // Like a restore that skips revisions and marks them as compacted.
    let restored = revision(1_000);
    fixture
        .store
        .write(|group| group.copy_changes(&[], restored))
        .unwrap();
    fixture.store.compact(restored).unwrap();
    assert_eq!(revision_at(&fixture, 200), 1_000);
    assert!(
        !fixture
            .read(|timeline| timeline.revision_at(200, &[]))
            .unwrap()
            .is_reliable
    );
    fixture.now_ms = 300;
    fixture.put("k", "v");
    assert_eq!(
        [299, 300].map(|time| revision_at(&fixture, time)),
        [1_000, 1_001]
    );
}

/// Returns a store that has jumped from revision 3 to 1,000, and whose archive has the earlier changes.
fn with_skipped_revisions() -> Fixture {
    let mut fixture = with_times([100, 200]);
    fixture
        .store
        .write(|group| group.copy_changes(&[], revision(1_000)))
        .unwrap();
    // The archive's clock must not run backwards.
    fixture.now_ms = 1_000_000;
    fixture.compact();
    fixture
}

#[test]
fn times_of_skipped_revisions_are_unreliable() {
    let mut fixture = with_skipped_revisions();
    let resolve = |fixture: &Fixture, time| {
        let resolved = fixture
            .read(|timeline| timeline.revision_at(time, &[]))
            .unwrap();
        (resolved.revision.get(), resolved.is_reliable)
    };
    assert_eq!(
        [199, 299].map(|time| resolve(&fixture, time)),
        [(2, true), (3, false)]
    );
    fixture.now_ms = 300;
    fixture.put("k", "v");
    assert_eq!(
        [199, 299, 300].map(|time| resolve(&fixture, time)),
        [(2, true), (3, false), (1_001, true)]
    );
}

#[test]
fn skipped_revisions_are_refused() {
    let fixture = with_skipped_revisions();
    let all = KeyInterval::all();
    let is_refused = |result: Result<(), Error>| match result {
        Err(Error::Skipped { .. }) => true,
        other => other.map(|()| false).unwrap(),
    };
    let read =
        |at| is_refused(fixture.read(|timeline| timeline.range(&all, revision(at), 1).map(drop)));
    let follow = |from| {
        is_refused(fixture.read(|timeline| {
            timeline
                .changes(&all, revision(from).into(), false, 1)
                .map(drop)
        }))
    };
    for _ in 0..2 {
        assert_eq!([3, 4, 999, 1_000].map(read), [false, true, true, false]);
        assert_eq!([4, 5, 999, 1_000].map(follow), [false, true, true, false]);
        fixture.put("k", "v");
    }
}
