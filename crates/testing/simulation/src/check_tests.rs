use stentor_checks::keys::Keys;
use stentor_checks::lineages::Origin;
use stentor_checks::log::{Log, Pair, Published};
use stentor_checks::watch::{PreviousPair, Selection, WatchBatch, WatchEvent};
use stentor_checks::workload::{Start, WatchOptions};

use super::*;

fn pair(revision: i64) -> Pair {
    Pair {
        value: format!("{revision}.").into(),
        created: revision,
        modified: revision,
        version: 1,
        lease: 0,
    }
}

/// Puts keys `2`, `3` and `4`, each at that revision.
fn log() -> Log {
    let mut log = Log::new();
    for revision in 2..=4 {
        let change = Published {
            revision,
            key: revision.to_string(),
            after: Some(pair(revision)),
        };
        log.publish(revision, &[change], Duration::ZERO).unwrap();
    }
    log
}

fn taken(revision: i64) -> WatchBatch {
    let key = revision.to_string().into();
    WatchBatch {
        revision,
        events: vec![WatchEvent {
            key,
            revision,
            after: Some(pair(revision)),
            before: PreviousPair::NotRequested,
        }],
    }
}

/// A watch from revision 3 on that has received these revisions.
fn record(revisions: &[i64]) -> WatchRecord {
    let selection = Selection {
        keys: Keys::All,
        prev_kv: false,
        skip_puts: false,
        skip_deletes: false,
    };
    let options = WatchOptions {
        selection,
        start: Start::From(3),
        progress: false,
        fragment: false,
    };
    let items = revisions
        .iter()
        .map(|revision| Item::Events(taken(*revision)))
        .collect();
    WatchRecord {
        created: Some((Some(2), 4)),
        items,
        ..WatchRecord::new("w".to_owned(), options, Duration::ZERO, 4)
    }
}

fn wrong(record: &WatchRecord) -> bool {
    check(record, &log().into(), &Disruptions::default()).is_err()
}

#[test]
fn correct_watches_pass() {
    assert!(!wrong(&record(&[3, 4])));
    assert!(!wrong(&record(&[3])), "later events may still arrive");
}

#[test]
fn watches_are_compared_with_the_log() {
    for revisions in [&[4][..], &[3, 3], &[4, 3], &[2, 3]] {
        assert!(wrong(&record(revisions)), "{revisions:?}");
    }
}

#[test]
fn positions_ahead_of_delivery_are_detected() {
    let mut noted = record(&[3]);
    noted.items.push(Item::Progress(3));
    assert!(!wrong(&noted));
    noted.items.push(Item::Progress(4));
    assert!(wrong(&noted));
    let mut ahead = record(&[3]);
    ahead.position = Some(4);
    assert!(wrong(&ahead));
}

#[test]
fn watches_that_continue_in_another_lineage_are_detected() {
    let mut lineages = Lineages::from(log());
    lineages
        .begin(Origin::At(3), 100, log().pairs_at(3))
        .unwrap();
    let mut continued = record(&[3, 4]);
    continued.position = Some(4);
    assert_eq!(
        check(&continued, &lineages, &Disruptions::default()),
        Ok(())
    );
    continued.position = Some(100);
    assert!(check(&continued, &lineages, &Disruptions::default()).is_err());
}

#[test]
fn watches_that_start_too_early_are_detected() {
    let mut begun = record(&[3, 4]);
    (begun.options.start, begun.requested_revision) = (Start::Now, 2);
    assert!(!wrong(&begun));
    begun.requested_revision = 3;
    assert!(wrong(&begun));
}

#[test]
fn unjustified_ends_are_detected() {
    for kind in [ErrorKind::Unavailable, ErrorKind::Compacted] {
        let mut ended = record(&[3, 4]);
        let end = End::Error {
            kind,
            compact_revision: Some(stentor_client::Revision::FIRST),
            text: String::new(),
        };
        ended.end = Some((end, Duration::from_secs(1)));
        assert!(wrong(&ended));
    }
    let mut silent = record(&[3, 4]);
    silent.end = Some((End::Silent, Duration::from_secs(1)));
    assert!(wrong(&silent));
}

/// A relay learns of a compaction by forwarding it, even if the members commit it together with a later one.
#[test]
fn a_watch_may_end_with_a_compaction_that_no_member_has_published() {
    let mut ended = record(&[]);
    ended.options.start = Start::From(1);
    let compact_revision = stentor_client::Revision::new(3);
    ended.end = Some((
        End::Error {
            kind: ErrorKind::Compacted,
            compact_revision,
            text: String::new(),
        },
        Duration::ZERO,
    ));
    let is_valid = |requested: &[i64], published: &[i64]| {
        let mut log = log();
        log.requested_compactions.extend(requested);
        log.compactions.extend(published);
        check(&ended, &log.into(), &Disruptions::default()).is_ok()
    };
    assert!(is_valid(&[3, 4], &[4]));
    assert!(
        !is_valid(&[4], &[4]),
        "a relay must not report the end of its own history"
    );
    assert!(!is_valid(&[2, 3], &[2]), "the compaction has failed");
}
