//! Tests of clients whose cluster is migrated. A member of Stentor stands in for etcd.

use std::time::Duration;

use stentor_client::{ErrorKind, KeyRange, WatchItem};
use tokio::time::{Instant, sleep, timeout};

use super::resume::{assert_refused, position_after, range, resume};
use super::{MINUTE, next, play, until_mark};
use crate::harness::{Route, TestServer, failed, over, soon};
use crate::transport::clusters::require_login;

async fn migrated(etcd: &TestServer) -> TestServer {
    TestServer::new(etcd.migrated_as(2).await)
}

async fn check_that_everything_continues<const N: usize>(seed: u64) {
    let etcd = TestServer::start().await;
    play(&etcd, "a=1 b=1").await;
    require_login(&etcd, "secret").await;
    let routes: [Route; N] = std::array::from_fn(|_| etcd.other_network());
    let builder = over(routes.clone()).seed(seed);
    let client = builder.credentials("root", "secret").build().unwrap();

    let lock = client
        .lock("/l")
        .ttl(Duration::from_secs(20))
        .await
        .unwrap();
    let mut watch = client.watch(KeyRange::key("c")).await.unwrap();
    let mut follow = client.follow(range());
    assert_eq!(next(&mut follow).await, "start a=1 b=1");
    let mut pages = client.list(range()).page_entries(1).pages();
    assert_eq!(pages.next().await.unwrap().unwrap()[0].key(), "a");

    routes.iter().for_each(Route::disconnect);
    sleep(Duration::from_secs(5)).await;
    let new = migrated(&etcd).await;
    routes.iter().for_each(|route| route.join(new.port()));

    let started = Instant::now();
    let written = client.put("c", "1").await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(2), "seed {seed}");

    assert_eq!(pages.next().await.unwrap().unwrap()[0].key(), "b");
    let item = soon(watch.next()).await.unwrap().unwrap();
    assert!(matches!(item, WatchItem::Events(batch) if batch.revision() == written));
    let (updates, position) = until_mark(&mut follow).await;
    assert_eq!(updates, ["c=1"]);

    // The position is beyond etcd's last revision, so it must name the new cluster.
    client.put("d", "1").await.unwrap();
    assert_eq!(next(&mut resume(&client, &position)).await, "d=1");
    assert!(timeout(MINUTE, lock.lost()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_running_client_continues_at_once() {
    for seed in 0..4 {
        check_that_everything_continues::<1>(seed).await;
        check_that_everything_continues::<3>(seed).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_position_continues_only_within_the_migrated_history() {
    let etcd = TestServer::start().await;
    let early = position_after(&etcd, "a=1").await;
    let last = position_after(&etcd, "b=1").await;
    let new = migrated(&etcd).await;
    play(&new, "c=1 c=2").await;
    // Its last change is in the new cluster, since `z` is outside of the range.
    let too_late = position_after(&etcd, "z=1").await;
    let same_id = position_after(&TestServer::start().await, "a=other").await;

    for (saved, expected) in [
        (&early, "b=1 c=1 c=2"),
        (&last, "c=1 c=2"),
        (&too_late, "HistoryReset a=1 b=1 c=2"),
        (&same_id, "HistoryReset a=1 b=1 c=2"),
    ] {
        let started = Instant::now();
        assert_eq!(next(&mut resume(&new.client(), saved)).await, expected);
        assert!(started.elapsed() < Duration::from_secs(2));
    }

    // The new cluster is the right one, so the program isn't told that it has to wait for the old one.
    let mut follow = resume(&new.client(), &last);
    next(&mut follow).await;
    assert!(follow.status().last_error.is_none());

    let trial = new.restored_as(3).await;
    assert_refused(resume(&trial.client(), &last), ErrorKind::OtherCluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_has_seen_more_than_was_migrated_fails() {
    let etcd = TestServer::start().await;
    let mut watch = etcd.client().watch(range()).await.unwrap();
    let new = migrated(&etcd).await;
    play(&new, "a=1 a=2").await;
    play(&etcd, "b=1").await;
    soon(watch.next()).await.unwrap().unwrap();

    etcd.network.join(new.port());
    etcd.network.cut();
    failed(soon(watch.next()).await.unwrap(), ErrorKind::HistoryReset);
}

#[tokio::test(start_paused = true)]
async fn a_stray_endpoint_with_the_successor_of_another_etcd_takes_no_client() {
    let etcd = TestServer::start().await;
    let stranger = migrated(&TestServer::start().await).await;
    let routes = [etcd.other_network(), etcd.other_network(), Route::default()];
    let mut follow = over(routes.clone()).build().unwrap().follow(range());
    assert_eq!(next(&mut follow).await, "start");

    routes.iter().for_each(Route::disconnect);
    routes[2].join(stranger.port());
    play(&stranger, "a=wrong").await;
    sleep(MINUTE / 2).await;

    routes[0].join(etcd.port());
    play(&etcd, "a=1").await;
    assert_eq!(next(&mut follow).await, "a=1");
}
