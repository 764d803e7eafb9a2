//! Watchers that compaction overtakes continue unless they have missed a change.

use stentor_proto::Revision;
use stentor_watch::engine::{ChangesRead, CompactedStart, HubOptions, StreamOptions};

use crate::model::Write;
use crate::requests::{from, key, range};
use crate::run::Run;

fn compact_everything(run: &mut Run) {
    run.put("elsewhere", "");
    run.compact(run.log.revision);
    run.store.finish_compactions().unwrap();
}

/// Reads a stream to its end, and returns the ids of its remaining watchers.
fn survivors(run: &mut Run, client: usize) -> Vec<i64> {
    run.drain(client);
    run.check(true).unwrap();
    run.clients[client]
        .ledger
        .live()
        .map(|(id, _)| id)
        .collect()
}

#[test]
fn a_watcher_starts_below_the_compacted_revision_if_it_has_missed_nothing() {
    let mut run = Run::plain();
    run.put("put", "");
    run.put("deleted", "");
    run.delete("deleted");
    run.put("elsewhere", "");
    compact_everything(&mut run);
    let client = run.client();
    for (start, name) in [
        (1, "quiet"),
        (2, "quiet"),
        (2, "put"),
        (3, "put"),
        (4, "deleted"),
        (5, "deleted"),
    ] {
        run.create(client, from(start, key(name)));
    }
    assert_eq!(survivors(&mut run, client), [1, 3, 5]);
    assert_eq!(
        (
            run.hub.survived_compaction(),
            run.hub.canceled().by_compaction
        ),
        (3, 3)
    );
    run.reopen();
    assert_eq!(survivors(&mut run, client).len(), 3);
    assert_eq!(
        (run.reached.reads, run.hub.changes_read()),
        (0, ChangesRead::default())
    );
}

#[test]
fn an_option_cancels_every_start_below_the_compacted_revision() {
    let options = HubOptions {
        compacted_start: CompactedStart::Cancel,
        ..HubOptions::default()
    };
    let mut run = Run::new(options, StreamOptions::default());
    run.put("busy", "");
    compact_everything(&mut run);
    let client = run.client();
    run.create(client, from(2, key("quiet")));
    assert!(run.response(client).unwrap().created);
    assert_eq!(run.response(client).unwrap().compact_revision, 3);
    run.create(client, from(3, key("quiet")));
    assert!(run.response(client).unwrap().created && run.response(client).is_none());
}

#[test]
fn a_stalled_stream_loses_only_the_watchers_whose_events_are_gone() {
    for (mut run, expected) in [(Run::forgetful(), &[1][..]), (Run::plain(), &[0, 1, 2])] {
        let client = run.client();
        run.put("busy", "");
        [key("busy"), key("idle"), from(2, key("busy"))]
            .into_iter()
            .for_each(|request| run.create(client, request));
        (0..100).for_each(|_| run.put("busy", ""));
        compact_everything(&mut run);
        assert_eq!(survivors(&mut run, client), expected);
        assert_eq!(run.reached.reads, 0);
        run.put("idle", "");
        assert_eq!(survivors(&mut run, client), expected);
    }
}

#[test]
fn a_range_with_many_later_changes_is_checked_to_its_end() {
    let mut run = Run::forgetful();
    run.put("z", "");
    compact_everything(&mut run);
    (0..1_000).for_each(|n| run.put(&format!("k{n}"), ""));
    let client = run.client();
    run.create(client, from(2, range("k", "z")));
    run.create(client, from(2, range("k", "zz")));
    assert_eq!(survivors(&mut run, client), [0]);
    assert_eq!(run.seen(client, 0).events.len(), 1_000);
}

/// The revision is too large for memory, so the watcher searches it with several reads.
#[test]
fn a_compaction_during_any_read_spares_a_watcher_without_events() {
    for steps in 0..12 {
        let options = HubOptions {
            recent_bytes: 0,
            cache_bytes: 0,
            chunk_bytes: 1,
            ..HubOptions::default()
        };
        let mut run = Run::new(options, StreamOptions::default());
        run.write(&["a", "b", "y", "z"].map(|key| Write::Put(key.into(), String::new())));
        run.put("m", "");
        let client = run.client();
        run.create(client, from(2, key("m")));
        (0..steps).for_each(|_| _ = run.step(client));
        run.compact(3);
        assert_eq!(survivors(&mut run, client), [0], "after {steps} steps");
    }
}

/// A relay that continued would take the skipped revisions for ones without changes, and tell its own watchers so.
#[test]
fn no_watcher_continues_across_a_break_in_history() {
    let mut run = Run::plain();
    let client = run.client();
    run.create(client, key("quiet"));
    run.create(client, from(50, key("quiet")));
    run.drain(client);
    let bumped = Revision::new(100).unwrap();
    let bump = run.store.write(|group| {
        group.copy_changes(&[], bumped)?;
        group.break_history(bumped);
        group.compact(bumped)
    });
    bump.unwrap();
    run.create(client, from(99, key("quiet")));
    let responses = std::iter::from_fn(|| run.response(client));
    assert_eq!(
        responses
            .filter(|response| response.compact_revision == 100)
            .count(),
        3
    );
}
