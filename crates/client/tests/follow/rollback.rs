//! Tests of a store that has gone back in time while the followed range was quiet, so that it has the last event too.

use stentor_client::{Follow, KeyRange, Position, Update};
use stentor_harness::in_process::Setup;

use super::resume::{first, position_after, range, resume};
use super::{LIKE_ETCD, next, numbered, play};
use crate::harness::TestServer;

/// Writes outside of the range.
const QUIET: &str = "z=1 z=2 z=3 z=4";

/// Starts a server that has the same cluster id as all others in this file.
async fn server_after(flags: &[&str], steps: &str) -> TestServer {
    let server = TestServer::new(Setup::new(flags).with_seed(1).start().await);
    play(&server, steps).await;
    server
}

/// Returns the position of the next update, which must be a mark.
async fn next_mark(follow: &mut Follow) -> Position {
    match first(follow).await {
        Update::Synced(position) => position,
        other => panic!("{other:?} instead of a mark"),
    }
}

/// Returns a follower that has caught up with some steps after `saved`, and its position as a program would load it.
async fn quiet_follower(server: &TestServer, saved: &Position, steps: &str) -> (Follow, Position) {
    play(server, steps).await;
    let mut follow = resume(&server.client(), saved);
    let position = loop {
        if let Update::Synced(position) = first(&mut follow).await {
            break position;
        }
    };
    assert_eq!(position.revision().get(), server.revision());
    (follow, position.to_string().parse().unwrap())
}

#[tokio::test(start_paused = true)]
async fn changes_between_the_last_event_and_the_position_lead_to_a_reset() {
    // Both stores begin with `a=1 b=1`. What the follower has seen then, and what the other store has instead.
    for (flags, seen, instead, keys) in [
        (&[][..], "", "c=1 -a z=1 z=2", "b=1 c=1"),
        (&[], "", "a=2 z=1 z=2 z=3", "a=2 b=1"),
        (&[], "", "z=1 z=2 z=3 -a", "b=1"),
        (&[], "c=1", "c=1 -a z=1 z=2 z=3", "b=1 c=1"),
        (&[], "-b", "-b -a z=1 z=2 z=3", ""),
        // The last event is compacted.
        (&[], "", "-a z=1 compact z=2 z=3", "b=1"),
        (LIKE_ETCD, "", "z=1 compact -a z=2 z=3", "b=1"),
        (LIKE_ETCD, "", "a=2 z=1 compact z=2 z=3", "a=2 b=1"),
        // The position is compacted too.
        (&[], "", "a=2 z=1 z=2 z=3 z=4 z=5 compact", "a=2 b=1"),
        (&[], "", "-a z=1 z=2 z=3 z=4 z=5 compact", "b=1"),
    ] {
        let old = server_after(flags, "").await;
        let listed = position_after(&old, "a=1 b=1").await;
        let (running, saved) = quiet_follower(&old, &listed, &format!("{seen} {QUIET}")).await;

        let new = server_after(flags, &format!("a=1 b=1 {instead}")).await;
        old.network.disconnect();
        old.network.join(new.port());
        let expected = format!("HistoryReset {keys}");
        for mut follow in [running, resume(&new.client(), &saved)] {
            assert_eq!(next(&mut follow).await, expected.trim(), "{instead}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_pair_that_a_list_should_have_had_leads_to_a_reset() {
    for (common, keys) in [("", "c=1"), ("a=1", "a=1 c=1")] {
        let old = server_after(&[], common).await;
        let saved = position_after(&old, QUIET).await.to_string();

        let new = server_after(&[], &format!("{common} c=1 {QUIET}")).await;
        let mut follow = resume(&new.client(), &saved.parse().unwrap());
        assert_eq!(next(&mut follow).await, format!("HistoryReset {keys}"));
    }
}

/// Such a range is replayed, since etcd would load all its values to search it.
#[tokio::test(start_paused = true)]
async fn a_range_with_many_keys_is_checked_too() {
    let old = server_after(&[], "").await;
    let new = server_after(&[], "").await;
    for server in [&old, &new] {
        server.client().put_all(numbered(10_001)).await.unwrap();
    }
    let listed = position_after(&old, "a=1").await;
    let (_, saved) = quiet_follower(&old, &listed, QUIET).await;
    assert_eq!(next_mark(&mut resume(&old.client(), &saved)).await, saved);

    play(&new, &format!("a=1 00007=other {QUIET}")).await;
    let update = first(&mut resume(&new.client(), &saved)).await;
    assert!(matches!(update, Update::Reset(_)), "{update:?}");
}

#[tokio::test(start_paused = true)]
async fn the_same_history_leads_to_no_reset() {
    for before_list in ["", "a=1 -a", "a=1 b=1 -a", "a=1 b=1 -b"] {
        for (flags, while_quiet, afterwards) in [
            (&[][..], "z=1", ""),
            (&[], "z=1 compact z=2", ""),
            (&[], "z=1", "z=2 z=3 compact"),
            (LIKE_ETCD, "z=1 z=2 compact z=3", ""),
        ] {
            let server = server_after(flags, "").await;
            let listed = position_after(&server, before_list).await;
            let mut running = resume(&server.client(), &listed);
            next_mark(&mut running).await;

            play(&server, while_quiet).await;
            let saved = loop {
                let position = next_mark(&mut running).await;
                if position.revision().get() == server.revision() {
                    break position.to_string().parse().unwrap();
                }
            };

            play(&server, &format!("{afterwards} c=1")).await;
            let updates = next(&mut resume(&server.client(), &saved)).await;
            assert_eq!(updates, "c=1", "{before_list}, {while_quiet}, {afterwards}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn changes_between_the_parts_of_a_segment_lead_to_no_reset() {
    let server = server_after(&[], "t=1").await;
    let follow = || server.client().follow(KeyRange::segment("t"));
    let (_, mut saved) = super::until_mark(&mut follow()).await;

    for steps in ["t-a=1", "t-b=1 -t-a", "z=1 z=2 compact", ""] {
        play(&server, steps).await;
        saved = next_mark(&mut follow().resume(saved)).await;
    }
}

/// An earlier version has saved this position, which doesn't show that it comes from a list. So a delete between its
/// pair and its revision proves nothing, but a newer pair does.
#[tokio::test(start_paused = true)]
async fn a_position_without_the_claim_of_a_quiet_range_stays_valid() {
    const STEPS: &str = "a=1 b=1 -a";
    let server = server_after(&[], "").await;
    let saved = as_saved_earlier(&position_after(&server, STEPS).await, 3);
    next_mark(&mut resume(&server.client(), &saved)).await;

    let other = server_after(&[], "a=1 b=1 c=1").await;
    let mut follow = other.client().follow(range()).resume(saved);
    assert_eq!(next(&mut follow).await, "HistoryReset a=1 b=1 c=1");
}

/// Rewrites the position of a list, to have the plain revision of its newest pair.
fn as_saved_earlier(position: &Position, newest_pair: i64) -> Position {
    let text = position.to_string();
    let mut fields: Vec<_> = text.split('.').map(str::to_owned).collect();
    fields[5] = newest_pair.to_string();
    fields.pop();

    let text = fields.join(".");
    let checksum = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    format!("{text}.{checksum:x}").parse().unwrap()
}
