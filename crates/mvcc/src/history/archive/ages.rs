//! Tells which changes are older than the retention.
//!
//! The timestamps of changes aren't used, since a wrong clock would expire all of them at once. Instead, the archive
//! periodically records a *mark*: the newest revision, with an age that grows while the process runs. So a change is
//! never removed early, and downtime extends its retention.

use std::time::Duration;

use stentor_proto::Revision;
use stentor_proto::storagepb::ArchiveAges;
use stentor_proto::storagepb::archive_ages::Mark;

/// Number of marks per retention. A change is kept until the next mark expires.
const MARKS: u64 = 100;

/// Adds `passed` to the age of each mark, and adds a mark for the `newest` revision if one is due. Returns whether
/// `ages` changed.
pub(super) fn advance(
    ages: &mut ArchiveAges,
    passed: Duration,
    newest: Revision,
    retention: Duration,
) -> bool {
    let old_marks = ages.marks.clone();
    let retention_ms = millis(retention);
    for mark in &mut ages.marks {
        if mark.age_ms < retention_ms {
            mark.age_ms = mark.age_ms.saturating_add(millis(passed));
        }
    }

    let is_mark_due = match ages.marks.last() {
        Some(last) => last.revision < newest.get() && last.age_ms >= retention_ms / MARKS,
        None => true,
    };
    if is_mark_due {
        ages.marks.push(Mark {
            revision: newest.get(),
            age_ms: 0,
        });
    }

    // The newest expired mark stays, since it tells up to which revision changes may be removed.
    let expired = ages
        .marks
        .iter()
        .take_while(|mark| mark.age_ms >= retention_ms)
        .count();
    ages.marks.drain(..expired.saturating_sub(1));

    ages.marks != old_marks
}

/// Returns the revision up to which all changes are older than the retention.
pub(super) fn expired(ages: &ArchiveAges, retention: Duration) -> Revision {
    match ages.marks.first() {
        Some(oldest) if oldest.age_ms >= millis(retention) => {
            Revision::new(oldest.revision).unwrap_or_default()
        }
        _ => Revision::ZERO,
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
