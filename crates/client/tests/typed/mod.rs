//! Tests of collections with typed values.

mod controller;
mod refusals;
mod transactions;
mod turns;
mod unknown;

use std::error::Error as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use stentor_client::typed::Collection;
use stentor_client::{Conditional, ErrorKind, LeaseId, Revision, Update};

use crate::harness::{TestServer, failed, soon, until};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Job {
    command: String,
    runs: u32,
}

fn job(command: &str, runs: u32) -> Job {
    Job {
        command: command.to_owned(),
        runs,
    }
}

fn jobs(server: &TestServer) -> Collection<Job> {
    server.other_network().client().json("/jobs/")
}

#[tokio::test(start_paused = true)]
async fn values_are_written_and_read_below_the_prefix() {
    let server = TestServer::start().await;
    let jobs = jobs(&server);
    assert!(jobs.get("a").await.unwrap().is_none());
    let created = jobs
        .create("a", &job("tar", 1))
        .await
        .unwrap()
        .done()
        .unwrap();
    let Conditional::Lost(Some(winner)) = jobs.create("a", &job("other", 1)).await.unwrap() else {
        panic!("the key was created twice")
    };
    assert_eq!(
        (winner.key_str(), winner.mod_revision()),
        (Some("a"), created)
    );

    let read = jobs.get("a").await.unwrap().unwrap();
    assert_eq!(
        (read.pair().key_str(), read.pair().mod_revision()),
        (Some("a"), created)
    );
    assert_eq!(
        (read.command.as_str(), read.value()),
        ("tar", &job("tar", 1))
    );

    let raw = server
        .other_network()
        .client()
        .get("/jobs/a")
        .await
        .unwrap()
        .unwrap();
    assert_eq!(raw.value_str(), Some(r#"{"command":"tar","runs":1}"#));

    server.put("/jobs", "not below the prefix").await;
    server.put("/jobs0", "not below the prefix").await;
    let last = jobs.put("b", &job("cp", 0)).await.unwrap();
    let list = jobs.list().await.unwrap();
    let names: Vec<_> = list
        .iter()
        .map(|job| job.pair().key_str().unwrap())
        .collect();
    assert_eq!(
        (names, list.revision(), list.invalid().len()),
        (vec!["a", "b"], last, 0)
    );

    // `a` has changed since it was read.
    jobs.put("a", &job("tar", 2)).await.unwrap();
    assert!(!jobs.delete_unchanged(&read).await.unwrap().is_done());
    let read = jobs.get("a").await.unwrap().unwrap();
    assert!(jobs.delete_unchanged(&read).await.unwrap().is_done());
    assert_eq!(read.into_value(), job("tar", 2));
    assert!(jobs.delete("b").await.unwrap() && !jobs.delete("b").await.unwrap());
    assert!(jobs.list().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn concurrent_updates_are_not_lost() {
    let server = TestServer::start().await;
    let all = jobs(&server);
    let missing = all.update("a", |job| job.runs += 1).await.err().unwrap();
    assert_eq!(
        (missing.kind(), &*missing.to_string()),
        (ErrorKind::KeyNotFound, "key not found: a")
    );

    let lease = lease(&server).await;
    all.with_lease(lease)
        .put("a", &job("tar", 0))
        .await
        .unwrap();

    let clients: Vec<_> = (0..8)
        .map(|_| {
            let jobs = jobs(&server);
            tokio::spawn(async move {
                for _ in 0..10 {
                    jobs.update("a", |job| job.runs += 1).await.unwrap();
                }
            })
        })
        .collect();
    for client in clients {
        soon(client).await.unwrap();
    }

    let updated = all.get("a").await.unwrap().unwrap();
    assert_eq!(
        (
            updated.runs,
            updated.pair().version(),
            updated.pair().lease()
        ),
        (80, 81, Some(lease))
    );

    // The result is the written pair. Without a change, nothing is written.
    let changed = all.update("a", |job| job.runs = 0).await.unwrap();
    let same = all.update("a", |job| job.runs = 0).await.unwrap();
    let stored = all.get("a").await.unwrap().unwrap();
    assert_eq!(
        (changed.pair(), same.pair()),
        (stored.pair(), stored.pair())
    );
    assert_eq!(changed.into_value(), job("tar", 0));
}

#[tokio::test(start_paused = true)]
async fn values_are_updated_or_inserted() {
    let server = TestServer::start().await;
    let count = async |times| {
        let counters = server.other_network().client().json::<u32>("/count/");
        for _ in 0..times {
            counters
                .update_or_insert("a", |count| count.unwrap_or(0) + 1)
                .await
                .unwrap();
        }
        counters.get("a").await.unwrap().unwrap()
    };

    let lease = lease(&server).await;
    let counters = server.client().json::<u32>("/count/").with_lease(lease);
    let inserted = counters
        .update_or_insert("b", |count| count.unwrap_or(7))
        .await
        .unwrap();
    let same = counters
        .update_or_insert("b", |count| count.unwrap_or(8))
        .await
        .unwrap();
    let stored = counters.get("b").await.unwrap().unwrap();
    assert_eq!(
        (inserted.pair(), same.pair(), stored.pair().lease()),
        (stored.pair(), stored.pair(), Some(lease))
    );

    // An unchanged value is written for another lease, since the key would otherwise disappear with the old one.
    let next = self::lease(&server).await;
    let moved = counters.with_lease(next).update("b", |_| {}).await.unwrap();
    let stored = counters.get("b").await.unwrap().unwrap();
    assert_eq!(
        (moved.pair(), *moved.value(), stored.pair().lease()),
        (stored.pair(), 7, Some(next))
    );

    // Of two concurrent inserts, the second one is an update.
    soon(async { tokio::join!(count(5), count(5)) }).await;
    assert_eq!(*count(0).await.value(), 10);
}

async fn lease(server: &TestServer) -> LeaseId {
    server
        .other_network()
        .client()
        .lease_grant(Duration::from_secs(600))
        .await
        .unwrap()
        .id
}

#[tokio::test(start_paused = true)]
async fn updates_without_a_response_are_not_applied_twice() {
    let server = TestServer::start().await;
    let network = &server.network;
    let counters = server.client().json::<u32>("/count/");
    counters.put("a", &0).await.unwrap();

    // The response is lost.
    let before = server.revision();
    let increment = counters.update("a", |count| {
        network.drop_responses(true);
        *count += 1;
    });
    let (updated, ()) = soon(async { tokio::join!(increment, server.lose_response(before)) }).await;
    failed(updated, ErrorKind::Ambiguous);
    assert_eq!(*counters.get("a").await.unwrap().unwrap().value(), 1);

    // The request is lost.
    let sent = AtomicBool::new(false);
    let increment = counters.update("a", |count| {
        network.drop_requests(true);
        sent.store(true, Ordering::Relaxed);
        *count += 1;
    });
    let cut = async {
        until(|| sent.load(Ordering::Relaxed)).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
        network.drop_requests(false);
        network.cut();
    };
    let (updated, ()) = soon(async { tokio::join!(increment, cut) }).await;
    assert_eq!(*updated.unwrap().value(), 2);
    assert_eq!(*counters.get("a").await.unwrap().unwrap().value(), 2);
}

#[tokio::test(start_paused = true)]
async fn invalid_values_are_errors_and_not_deletions() {
    let server = TestServer::start().await;
    let jobs = jobs(&server);
    jobs.put("a", &job("tar", 1)).await.unwrap();
    let copy = jobs.reflect().start();
    soon(copy.ready()).await.unwrap();
    let mut follow = jobs.follow();
    let mut next = async || soon(follow.next()).await.unwrap().unwrap();
    assert!(matches!(next().await, Update::Reset(_)));
    assert!(matches!(next().await, Update::Put(Ok(job)) if job.key() == "a" && job.runs == 1));
    assert!(matches!(next().await, Update::Synced(_)));
    let bad = server.put("/jobs/a", "{").await;
    assert!(matches!(next().await, Update::Put(Err(error)) if error.pair().key() == "a"));
    assert!(matches!(next().await, Update::Synced(position) if position.revision() == bad));
    soon(copy.wait_for(bad)).await.unwrap();
    assert_eq!(
        (copy.get("a").map(|job| job.runs), copy.invalid().len()),
        (Some(1), 1)
    );

    failed(jobs.get("a").await, ErrorKind::InvalidValue);
    failed(
        jobs.update("a", |job| job.runs += 1).await,
        ErrorKind::InvalidValue,
    );
    let list = jobs.list().await.unwrap();
    assert_eq!(
        (list.len(), list.invalid()[0].pair().mod_revision()),
        (0, bad)
    );
}

#[tokio::test(start_paused = true)]
async fn values_that_cannot_be_encoded_are_refused() {
    let server = TestServer::start().await;
    // JSON has no keys that are lists.
    let maps = server
        .client()
        .json::<std::collections::BTreeMap<Vec<u8>, u8>>("/maps/");
    failed(
        maps.put("a", &[(vec![1], 1)].into()).await,
        ErrorKind::InvalidArgument,
    );
    assert_eq!(server.revision(), Revision::FIRST.get());
}

#[tokio::test(start_paused = true)]
async fn a_replacement_keeps_the_lease_and_needs_the_current_entry() {
    let server = TestServer::start().await;
    let jobs = jobs(&server);
    let lease = lease(&server).await;
    let read = jobs
        .with_lease(lease)
        .update_or_insert("a", |_| job("tar", 3))
        .await
        .unwrap();
    assert!(jobs.replace(&read, &job("tar", 4)).await.unwrap().is_done());
    assert!(!jobs.replace(&read, &job("tar", 5)).await.unwrap().is_done());
    let stored = jobs.get("a").await.unwrap().unwrap();
    assert_eq!((stored.runs, stored.pair().lease()), (4, Some(lease)));
}

#[tokio::test(start_paused = true)]
async fn a_put_repairs_an_invalid_value() {
    let server = TestServer::start().await;
    let jobs = jobs(&server);
    server.put("/jobs/a", "{").await;
    let error = jobs.get("a").await.unwrap_err();
    assert!(
        error
            .source()
            .unwrap()
            .downcast_ref::<stentor_client::DecodeError>()
            .unwrap()
            .reason()
            .is::<serde_json::Error>(),
        "{error:?}"
    );
    jobs.put("a", &job("tar", 7)).await.unwrap();
    assert_eq!(jobs.get("a").await.unwrap().unwrap().runs, 7);
}

#[tokio::test(start_paused = true)]
async fn fenced_writes_end_with_the_leadership() {
    let server = TestServer::start().await;
    let leadership = server
        .client()
        .namespaced("/other/")
        .election("leader")
        .campaign("")
        .await
        .unwrap();

    let jobs = jobs(&server).fenced(&leadership);
    jobs.put("a", &job("tar", 0)).await.unwrap();
    assert!(jobs.delete("a").await.unwrap() && !jobs.delete("a").await.unwrap());
    let created = jobs.create("a", &job("tar", 0)).await.unwrap();
    assert_eq!(created.done(), Revision::new(server.revision()));
    assert!(!jobs.create("a", &job("tar", 0)).await.unwrap().is_done());
    let read = jobs.update("a", |job| job.runs += 1).await.unwrap();

    let lost = server
        .delete(&format!("/other/{}", leadership.key().escape_ascii()))
        .await;

    let new = job("late", 2);
    failed(jobs.put("a", &new).await, ErrorKind::LeaseLost);
    failed(jobs.create("b", &new).await, ErrorKind::LeaseLost);
    failed(jobs.replace(&read, &new).await, ErrorKind::LeaseLost);
    failed(
        jobs.update("a", |job| job.runs += 1).await,
        ErrorKind::LeaseLost,
    );
    failed(
        jobs.update_or_insert("b", |_| new.clone()).await,
        ErrorKind::LeaseLost,
    );
    failed(jobs.delete("a").await, ErrorKind::LeaseLost);
    failed(jobs.delete_unchanged(&read).await, ErrorKind::LeaseLost);

    assert_eq!(
        (
            server.revision(),
            jobs.get("a").await.unwrap().unwrap().runs
        ),
        (lost.get(), 1)
    );
}

#[tokio::test(start_paused = true)]
async fn update_writes_a_change_that_partial_eq_ignores() {
    #[derive(Serialize, Deserialize)]
    struct ByCommand(Job);
    impl PartialEq for ByCommand {
        fn eq(&self, other: &Self) -> bool {
            self.0.command == other.0.command
        }
    }
    let server = TestServer::start().await;
    let jobs = server.client().json::<ByCommand>("/");
    jobs.put("a", &ByCommand(job("tar", 12))).await.unwrap();
    jobs.update("a", |job| job.0.runs = 21).await.unwrap();
    assert_eq!(jobs.get("a").await.unwrap().unwrap().value().0.runs, 21);
}
