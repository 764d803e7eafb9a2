//! Tells which changes are older than the retention.
//!
//! The times of changes aren't used, since a wrong clock would remove all of them at once. Instead, the archive marks
//! the newest revision from time to time, and counts how long it has been running since. A change is therefore never
//! removed early, and is kept longer by the time for which the member was stopped.

use std::time::Duration;

use stentor_proto::Revision;
use stentor_proto::storagepb::ArchiveAges;
use stentor_proto::storagepb::archive_ages::Mark;

/// Number of marks per retention. A change is kept until the next mark expires.
const MARKS: u64 = 100;

/// Lets time pass, and marks the newest revision if that is due. Returns whether the ages have changed.
pub(super) fn advance(
    ages: &mut ArchiveAges,
    passed: Duration,
    newest: Revision,
    retention: Duration,
) -> bool {
    let before = ages.marks.clone();
    let retention_ms = millis(retention);
    for mark in ages
        .marks
        .iter_mut()
        .filter(|mark| mark.age_ms < retention_ms)
    {
        mark.age_ms = mark.age_ms.saturating_add(millis(passed));
    }
    if ages
        .marks
        .last()
        .is_none_or(|last| last.revision < newest.get() && last.age_ms >= retention_ms / MARKS)
    {
        ages.marks.push(Mark {
            revision: newest.get(),
            age_ms: 0,
        });
    }
    let expired = ages
        .marks
        .iter()
        .take_while(|mark| mark.age_ms >= retention_ms)
        .count();
    ages.marks.drain(..expired.saturating_sub(1));
    ages.marks != before
}

/// Returns the revision up to which all changes are older than the retention.
pub(super) fn expired(ages: &ArchiveAges, retention: Duration) -> Revision {
    let oldest = ages
        .marks
        .first()
        .filter(|mark| mark.age_ms >= millis(retention));
    oldest
        .and_then(|mark| Revision::new(mark.revision))
        .unwrap_or_default()
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
