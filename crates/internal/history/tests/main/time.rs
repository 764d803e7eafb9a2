//! Times are mapped to revisions, also if clocks jump.

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use stentor_harness::settings;
use stentor_history::Error;

use crate::fixture::{Fixture, UNLIMITED, revision};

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
    fixture.read(|timeline| timeline.revision_at(unix_ms)).unwrap().get()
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
    fixture.store.compact(fixture.store.view().revision().previous()).unwrap();
    assert_eq!(revision_at(&fixture, 200), 3);
    let refused = fixture.read(|timeline| timeline.revision_at(199));
    assert!(matches!(refused, Err(Error::TooOld { oldest }) if oldest.revision.get() == 3 && oldest.unix_ms == 200));
}

#[test]
fn results_are_monotonic_for_any_clock() {
    let mut random = StdRng::seed_from_u64(settings::seed(0));
    for _ in 0..20 {
        let times: Vec<u64> = (0..random.random_range(1..200)).map(|_| random.random_range(1..100)).collect();
        let fixture = with_times(times.clone());
        let found: Vec<_> = (0..=100).map(|time| revision_at(&fixture, time)).collect();
        assert!(found.is_sorted(), "{times:?}: {found:?}");
        let time_of = |revision: i64| if revision == 1 { Some(&0) } else { times.get(revision as usize - 2) };
        for (time, revision) in (0..).zip(found) {
            assert!(*time_of(revision).unwrap() <= time && time_of(revision + 1).is_none_or(|next| *next > time));
        }
    }
}

#[test]
fn a_restored_state_without_a_time_lasts_until_the_next_change() {
    let mut fixture = with_times([100]);
    // Like a restore that skips revisions and marks them as compacted.
    let restored = revision(1_000);
    fixture.store.write(|group| group.copy_changes(&[], restored)).unwrap();
    fixture.store.compact(restored).unwrap();
    assert_eq!(revision_at(&fixture, 200), 1_000);
    fixture.now_ms = 300;
    fixture.put("k", "v");
    assert_eq!([299, 300].map(|time| revision_at(&fixture, time)), [1_000, 1_001]);
}
