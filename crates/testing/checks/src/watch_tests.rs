use super::*;
use crate::log::tests::log;

/// The correct batches of the log from revision 3 on, with previous values.
fn right() -> Vec<WatchBatch> {
    let log = log();
    let taken = |revision: i64| WatchBatch {
        revision,
        events: log.at(revision).iter().map(seen).collect(),
    };
    vec![taken(3), taken(4)]
}

fn seen(change: &Change) -> WatchEvent {
    let before = match change.before.clone() {
        Some(pair) => PreviousPair::Pair(change.key.clone().into(), pair),
        None => PreviousPair::Nothing,
    };
    WatchEvent {
        key: change.key.clone().into(),
        revision: change.revision,
        after: change.after.clone(),
        before,
    }
}

/// Checks a watch from revision 3 on that receives `batches` and then progress up to `promised`.
fn check_watch(batches: &[WatchBatch], promised: i64) -> Result<(), String> {
    let log = log();
    let selection = Selection {
        keys: Keys::All,
        prev_kv: true,
        skip_puts: false,
        skip_deletes: false,
    };
    let mut checker = WatchChecker::new(selection.due(&log, 3), true);
    batches
        .iter()
        .try_for_each(|batch| checker.check_batch(batch))?;
    checker.check_progress(promised, "a progress notification")
}

#[test]
fn correct_watches_pass() {
    assert_eq!(check_watch(&right(), 4), Ok(()));
    assert_eq!(
        check_watch(&right()[..1], 3),
        Ok(()),
        "later events may still arrive"
    );
}

#[test]
fn missing_repeated_or_reordered_events_are_detected() {
    assert!(check_watch(&right()[1..], 0).is_err(), "missing");
    let repeated = [right(), right()[1..].to_vec()].concat();
    assert!(check_watch(&repeated, 0).is_err(), "repeated");
    let reordered: Vec<_> = right().into_iter().rev().collect();
    assert!(check_watch(&reordered, 0).is_err(), "reordered");
    let mut within = right();
    within[0].events.reverse();
    assert!(
        check_watch(&within, 0).is_err(),
        "reordered within a revision"
    );
    let mut torn = right();
    torn[0].events.pop();
    assert!(check_watch(&torn, 0).is_err(), "incomplete revision");
}

#[test]
fn wrong_events_are_detected() {
    let mut value = right();
    value[0].events[0]
        .after
        .iter_mut()
        .for_each(|pair| pair.value = "other".into());
    assert!(check_watch(&value, 0).is_err());
    let mut before = right();
    before[0].events[0].before = PreviousPair::Nothing;
    assert!(check_watch(&before, 0).is_err());
    let mut unknown = right();
    unknown[1].events[0].before = PreviousPair::Unknown;
    assert!(check_watch(&unknown, 0).is_err());
    let mut kind = right();
    kind[0].events[0].after = None;
    assert!(check_watch(&kind, 0).is_err());
}

#[test]
fn progress_ahead_of_delivery_is_detected() {
    assert_eq!(check_watch(&right()[..1], 3), Ok(()));
    assert!(check_watch(&right()[..1], 4).is_err());
}

#[test]
fn filtered_events_are_not_expected() {
    let log = log();
    let due = |keys, skip_puts, skip_deletes| {
        let selection = Selection {
            keys,
            prev_kv: false,
            skip_puts,
            skip_deletes,
        };
        selection.due(&log, 1).count()
    };
    assert_eq!(due(Keys::All, false, false), 5);
    assert_eq!(due(Keys::All, true, false), 2);
    assert_eq!(due(Keys::All, false, true), 3);
    assert_eq!(due(Keys::One("a".to_owned()), false, false), 3);
    assert_eq!(
        due(Keys::Interval("b".to_owned(), "c".to_owned()), false, false),
        2
    );
    assert_eq!(due(Keys::Segment("a/b".to_owned()), false, false), 0);
}
