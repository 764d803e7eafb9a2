//! Tests of what a `Follow` tells besides keys: its status, and the positions of its updates.

use stentor_client::{
    Error, ErrorKind, FollowMonitor, FollowStatus, Gap, KeyRange, Reset, Revision, Update,
};

use super::{MINUTE, next, until_mark};
use crate::harness::{TestServer, failed, over, soon};

/// Returns the first status that is reported as a change and meets the condition.
async fn changed_to(
    monitor: &mut FollowMonitor,
    condition: impl Fn(&FollowStatus) -> bool,
) -> FollowStatus {
    loop {
        let status = soon(monitor.changed()).await.unwrap();
        if condition(&status) {
            return status;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_status_is_in_sync_from_the_first_synced() {
    let server = TestServer::start().await;
    server.put("a", "1").await;
    let mut follow = server.client().follow(KeyRange::all());

    loop {
        assert!(follow.status().out_of_sync.is_some());
        if let Update::Synced(_) = soon(follow.next()).await.unwrap().unwrap() {
            break;
        }
    }
    let status = follow.status();
    assert!(status.out_of_sync.is_none() && status.last_error.is_none() && !status.ended);

    // Ordinary changes don't wake a monitor.
    let mut monitor = follow.monitor();
    server.put("a", "2").await;
    assert_eq!(next(&mut follow).await, "a=2");
    assert!(
        tokio::time::timeout(MINUTE, monitor.changed())
            .await
            .is_err()
    );
}

#[tokio::test(start_paused = true)]
async fn another_task_hears_of_an_outage_and_of_its_end() {
    let server = TestServer::start().await;
    let mut follow = server.client().follow(KeyRange::all());
    assert_eq!(next(&mut follow).await, "start");
    let mut monitor = follow.monitor();
    let program = tokio::spawn(async move { while follow.next().await.is_some() {} });

    server.network.refuse_connections(true);
    server.network.cut();
    let status = changed_to(&mut monitor, |status| status.out_of_sync.is_some()).await;
    assert_eq!(status.last_error.unwrap().kind(), ErrorKind::Unavailable);

    tokio::time::advance(MINUTE).await;
    assert!(monitor.status().out_of_sync >= Some(MINUTE));

    // No key has changed, so no update marks the end of the outage.
    server.network.refuse_connections(false);
    let status = changed_to(&mut monitor, |status| status.out_of_sync.is_none()).await;
    assert!(status.last_error.is_some() && !status.ended);

    // A health check must notice that nobody follows the range any more.
    program.abort();
    let status = changed_to(&mut monitor, |status| status.ended).await;
    assert!(status.out_of_sync.is_some());
    assert!(soon(monitor.changed()).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_move_to_another_endpoint_is_an_interruption_without_an_error() {
    let server = TestServer::start().await;
    let routes = [server.other_network(), server.other_network()];
    let client = over(routes).build().unwrap();
    client.set_endpoints(["pipe:1"]).unwrap();
    let mut follow = client.follow(KeyRange::all());
    assert_eq!(next(&mut follow).await, "start");
    server.put("a", "1").await;
    assert_eq!(next(&mut follow).await, "a=1");

    let mut monitor = follow.monitor();
    client.set_endpoints(["pipe:2"]).unwrap();
    server.put("a", "2").await;
    assert_eq!(next(&mut follow).await, "a=2");

    let status = soon(monitor.changed()).await.unwrap();
    assert!(status.out_of_sync.is_none() && status.last_error.is_none());
}

#[tokio::test(start_paused = true)]
async fn the_status_keeps_the_error_that_has_ended_the_stream() {
    let server = TestServer::start().await;
    let mut follow = server.client().follow(KeyRange::interval("b", "a"));
    failed(
        soon(follow.next()).await.unwrap(),
        ErrorKind::InvalidArgument,
    );
    assert!(soon(follow.next()).await.is_none());

    let status = follow.status();
    assert!(status.ended && status.out_of_sync.is_some());
    assert_eq!(
        status.last_error.unwrap().kind(),
        ErrorKind::InvalidArgument
    );
}

#[tokio::test(start_paused = true)]
async fn the_position_of_each_update_resumes_without_a_loss() {
    let server = TestServer::start().await;
    server.put("a", "1").await;
    let client = server.client();
    let mut follow = client.follow(KeyRange::all());
    let reset = soon(follow.next()).await.unwrap().unwrap();
    let put = soon(follow.next()).await.unwrap().unwrap();
    let synced = soon(follow.next()).await.unwrap().unwrap();
    assert_eq!(put.position(), None);

    server.put("b", "1").await;
    for (update, expected) in [
        (reset, &["HistoryReset", "a=1", "b=1"][..]),
        (synced, &["b=1"]),
    ] {
        let position = update.position().unwrap();
        let mut resumed = client.follow(KeyRange::all()).resume(position);
        assert_eq!(until_mark(&mut resumed).await.0, expected);
    }
}

#[test]
fn resets_and_gaps_are_displayed_with_their_causes() {
    let cause = Error::from(ErrorKind::Compacted);
    let reset = |cause| Reset::new(cause, Revision::FIRST.into()).to_string();
    assert_eq!(reset(None), "reset");
    assert_eq!(
        reset(Some(cause.clone())),
        "reset: the revision has been compacted"
    );

    assert_eq!(
        Gap::new(Revision::FIRST, cause).to_string(),
        "gap after revision 1: the revision has been compacted"
    );
}
