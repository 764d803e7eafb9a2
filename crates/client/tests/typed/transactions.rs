//! Tests of collections within transactions.

use std::time::Duration;

use stentor_client::ErrorKind;

use super::{Job, job};
use crate::harness::{TestServer, failed};

#[tokio::test(start_paused = true)]
async fn a_value_moves_between_collections_in_one_revision() {
    let server = TestServer::start().await;
    let client = server.client().namespaced("/app/");
    let queued = &client.json::<Job>("queued/");
    let running = &client.json::<Job>("running/");
    let queued_at = queued.put("a", &job("tar", 0)).await.unwrap();

    let moved = client.stm(|t| async move {
        let job = queued.within(&t).get("a").await?.unwrap();
        queued.within(&t).delete("a")?;
        running.within(&t).put("a", &Job { runs: 1, ..job }).await?;
        Ok((
            queued.within(&t).get("a").await?,
            running.within(&t).get("a").await?,
        ))
    });

    let moved = moved.await.unwrap();
    assert_eq!(
        (moved.value, moved.revision),
        ((None, Some(job("tar", 1))), queued_at.next())
    );
    assert!(queued.get("a").await.unwrap().is_none());
    assert_eq!(running.get("a").await.unwrap().unwrap().runs, 1);
}

#[tokio::test(start_paused = true)]
async fn a_put_keeps_the_lease_and_refuses_to_lose_fields() {
    let server = TestServer::start().await;
    let client = server.client();
    let jobs = &client.json::<Job>("/jobs/");
    let put =
        |key| client.stm(move |t| async move { jobs.within(&t).put(key, &job("new", 0)).await });

    let lease = client.lease(Duration::from_secs(60)).await.unwrap();
    jobs.with_lease(&lease)
        .put("leased", &job("old", 0))
        .await
        .unwrap();
    put("leased").await.unwrap();
    assert_eq!(
        jobs.get("leased").await.unwrap().unwrap().pair().lease(),
        Some(lease.id())
    );

    server
        .put("/jobs/newer", r#"{"command":"old","runs":0,"owner":"ops"}"#)
        .await;
    failed(put("newer").await, ErrorKind::LossyUpdate);
}

#[tokio::test(start_paused = true)]
async fn a_fenced_collection_fences_the_transaction() {
    let server = TestServer::start().await;
    let client = server.client();
    let lock = client.lock("/lock").await.unwrap();
    let jobs = &client.json::<Job>("/jobs/").fenced(&lock);
    let put = || client.stm(|t| async move { jobs.within(&t).put("a", &job("tar", 0)).await });

    put().await.unwrap();
    client.delete(lock.key()).await.unwrap();
    failed(put().await, ErrorKind::LeaseLost);
    failed(
        client
            .stm(|t| async move { jobs.within(&t).delete("a") })
            .await,
        ErrorKind::LeaseLost,
    );
}

#[tokio::test(start_paused = true)]
async fn a_collection_out_of_reach_is_refused() {
    let server = TestServer::start().await;
    let client = server.client();
    let jobs = &client.json::<Job>("/jobs/");

    for other in [
        client.namespaced("/other/"),
        server.other_network().client(),
    ] {
        let read = other.stm(|t| async move { jobs.within(&t).get("a").await });
        failed(read.await, ErrorKind::InvalidArgument);
    }
}
