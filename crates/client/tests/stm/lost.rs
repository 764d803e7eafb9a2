use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use stentor_client::stm::{Committed, Transaction};
use stentor_client::{Client, ErrorKind, Result};
use tokio::task::JoinHandle;

use super::{number, some, stored};
use crate::harness::{TestServer, failed, until};

/// Network failure before the first commit.
#[derive(Clone, Copy)]
enum Loses {
    Responses,
    Requests,
}

/// Adds one to a key.
fn add_one(
    server: &TestServer,
    client: Client,
    wire_loses: Loses,
) -> JoinHandle<Result<Committed<u64>>> {
    let network = server.network.clone();
    tokio::spawn(async move {
        let runs = AtomicU32::new(0);
        let (runs, network) = (&runs, &network);
        let run = client.stm(|t: Transaction| async move {
            let count = number(&t, "n").await?;
            if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                match wire_loses {
                    Loses::Responses => network.drop_responses(true),
                    Loses::Requests => network.drop_requests(true),
                }
            }
            t.put("n", (count + 1).to_string());
            Ok(count + 1)
        });
        run.await
    })
}

/// Repairs the network. Lost data remains lost.
fn mend(server: &TestServer) {
    server.network.cut();
    server.network.drop_responses(false);
    server.network.drop_requests(false);
}

#[tokio::test(start_paused = true)]
async fn a_commit_with_a_lost_response_is_not_applied_twice() {
    let server = TestServer::start().await;
    let client = server.retrying_client();
    client.put("n", "5").await.unwrap();
    let before = server.revision();
    let added = add_one(&server, client, Loses::Responses);
    until(|| server.revision() > before).await;
    mend(&server);
    // The client can't exclude that another client has written the same value.
    failed(added.await.unwrap(), ErrorKind::Ambiguous);
    assert_eq!(
        (server.revision(), stored(&server, "n").await),
        (before + 1, some("6"))
    );
}

#[tokio::test(start_paused = true)]
async fn a_lost_commit_is_retried() {
    let server = TestServer::start().await;
    let client = server.retrying_client();
    client.put("n", "5").await.unwrap();
    let added = add_one(&server, client, Loses::Requests);
    tokio::time::sleep(Duration::from_secs(3)).await;
    mend(&server);
    let added = added.await.unwrap().unwrap();
    assert_eq!(
        (added.value, added.attempts, stored(&server, "n").await),
        (6, 1, some("6"))
    );
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_was_certainly_not_applied_is_retried() {
    let server = TestServer::start().await;
    let client = server.retrying_client();
    client.put("n", "5").await.unwrap();
    let added = add_one(&server, client, Loses::Requests);
    tokio::time::sleep(Duration::from_secs(3)).await;
    // The only later write was made by another client.
    server
        .other_network()
        .client()
        .put("n", "70")
        .await
        .unwrap();
    mend(&server);
    let added = added.await.unwrap().unwrap();
    assert_eq!(
        (added.value, added.attempts, stored(&server, "n").await),
        (71, 2, some("71"))
    );
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_creates_is_not_repeated_when_its_key_is_deleted() {
    let server = TestServer::start().await;
    let before = server.revision();
    let added = add_one(&server, server.retrying_client(), Loses::Responses);
    until(|| server.revision() > before).await;
    server.delete("n").await;
    mend(&server);
    failed(added.await.unwrap(), ErrorKind::Ambiguous);
    assert_eq!(
        (server.revision(), stored(&server, "n").await),
        (before + 2, None)
    );
}

#[tokio::test(start_paused = true)]
async fn unconditional_commits_are_sent_once() {
    let server = TestServer::start().await;
    let client = server.retrying_client();
    client.put("n", "5").await.unwrap();
    let before = server.revision();
    server.network.drop_responses(true);
    let blind = client.stm(async |t: Transaction| {
        t.put("n", "6");
        Ok(())
    });
    let added = tokio::spawn(blind.into_future());
    until(|| server.revision() > before).await;
    mend(&server);
    failed(added.await.unwrap(), ErrorKind::Ambiguous);
    assert_eq!(
        (server.revision(), stored(&server, "n").await),
        (before + 1, some("6"))
    );
}
