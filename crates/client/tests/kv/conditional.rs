use std::time::Duration;

use stentor_client::{Client, Conditional, ErrorKind, Result, Revision};
use tokio::task::JoinHandle;

use crate::harness::{TestServer, failed, until};

/// Runs a write that the member applies, and drops the response. The client retries it after `between` has finished.
async fn lose_response<F>(
    server: &TestServer,
    sent: F,
    between: impl AsyncFnOnce(),
) -> Result<Conditional>
where
    F: Future<Output = Result<Conditional>> + Send + 'static,
{
    let before = server.revision();
    server.network.drop_responses(true);
    let sent: JoinHandle<Result<Conditional>> = tokio::spawn(sent);
    until(|| server.revision() > before).await;
    server.network.refuse_connections(true);
    server.network.cut();
    server.network.drop_responses(false);
    between().await;
    server.network.refuse_connections(false);
    sent.await.unwrap()
}

/// Returns a client with a separate, reliable connection.
fn bystander(server: &TestServer) -> Client {
    server.other_network().client()
}

#[tokio::test(start_paused = true)]
async fn conditional_writes_require_the_known_revision() {
    let server = TestServer::start().await;
    let client = server.client();
    let Conditional::Done(created) = client.create("/a", "1").await.unwrap() else {
        panic!("there was none")
    };
    let Conditional::Lost(Some(now)) = client.create("/a", "2").await.unwrap() else {
        panic!("there is one")
    };
    assert_eq!((now.value_str(), now.mod_revision()), (Some("1"), created));

    let Conditional::Done(replaced) = client.replace("/a", "2", created).await.unwrap() else {
        panic!("it is as known")
    };
    let Conditional::Lost(Some(now)) = client.replace("/a", "3", created).await.unwrap() else {
        panic!("it is newer")
    };
    assert_eq!((now.value_str(), now.mod_revision()), (Some("2"), replaced));
    assert_eq!(
        client.replace("/none", "3", created).await.unwrap(),
        Conditional::Lost(None)
    );
    assert!(matches!(
        client.replace("/new", "1", Revision::ZERO).await.unwrap(),
        Conditional::Done(_)
    ));

    assert!(matches!(
        client.delete_unchanged("/a", created).await.unwrap(),
        Conditional::Lost(Some(_))
    ));
    assert!(matches!(
        client.delete_unchanged("/a", replaced).await.unwrap(),
        Conditional::Done(_)
    ));
    assert_eq!(
        client.delete_unchanged("/a", replaced).await.unwrap(),
        Conditional::Lost(None)
    );
    failed(
        client.delete_unchanged("/a", Revision::ZERO).await,
        ErrorKind::InvalidArgument,
    );
}

#[tokio::test(start_paused = true)]
async fn conditional_writes_are_not_retried_by_default() {
    let server = TestServer::start().await;
    let client = server.retrying_client();
    let swap = client.create("/a", "1").into_future();
    failed(
        lose_response(&server, swap, async || {}).await,
        ErrorKind::Ambiguous,
    );
    assert_eq!(server.revision(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_finds_a_change_is_ambiguous_without_a_unique_value() {
    let server = TestServer::start().await;
    let client = server.retrying_client();
    let swap = client.create("/a", "1").retry_guarded().into_future();
    failed(
        lose_response(&server, swap, async || {}).await,
        ErrorKind::Ambiguous,
    );

    let swap = client
        .create("/b", "unlike any other")
        .retry_guarded()
        .unique_value()
        .into_future();
    let done = lose_response(&server, swap, async || {}).await.unwrap();
    assert_eq!(
        done,
        Conditional::Done(Revision::new(server.revision()).unwrap())
    );

    // The key is overwritten before the retry. The overwritten value may have been ours, so the outcome is unknown.
    let known = client.get("/b").await.unwrap().unwrap().mod_revision();
    let other = bystander(&server);
    let swap = client
        .replace("/b", "2", known)
        .retry_guarded()
        .unique_value()
        .into_future();
    let swap = lose_response(&server, swap, async || {
        other.put("/b", "3").await.unwrap();
    });
    failed(swap.await, ErrorKind::Ambiguous);
    assert_eq!(
        client.get("/b").await.unwrap().unwrap().value_str(),
        Some("3"),
        "the write must be applied only once"
    );
}

#[tokio::test(start_paused = true)]
async fn a_created_and_deleted_key_is_not_created_again() {
    let server = TestServer::start().await;
    let client = server.retrying_client();
    let creation = client.create("/a", "1").retry_guarded();
    let replacement = client.replace("/a", "1", Revision::ZERO).retry_guarded();
    for creation in [creation.clone(), creation.unique_value(), replacement] {
        let before = server.revision();
        let swap = lose_response(&server, creation.into_future(), async || {
            server.delete("/a").await;
        });
        failed(swap.await, ErrorKind::Ambiguous);
        assert_eq!(
            (server.revision(), client.get("/a").await.unwrap()),
            (before + 2, None)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn lost_requests_are_retried() {
    let server = TestServer::start().await;
    let client = server.retrying_client();
    let known = client.put("/a", "1").await.unwrap();
    server.network.drop_requests(true);
    let swap = tokio::spawn(
        client
            .replace("/a", "2", known)
            .retry_guarded()
            .into_future(),
    );
    // Waits longer than the timeout of an attempt, so that the client gives up the first one.
    tokio::time::sleep(Duration::from_secs(3)).await;
    server.network.cut();
    server.network.drop_requests(false);
    let Conditional::Done(done) = swap.await.unwrap().unwrap() else {
        panic!("nobody else wrote")
    };
    assert_eq!((done, server.revision()), (known.next(), known.get() + 1));
}

#[tokio::test(start_paused = true)]
async fn the_current_key_decides_the_outcome_of_a_removal() {
    let server = TestServer::start().await;
    let client = server.retrying_client();
    let known = client.put("/a", "1").await.unwrap();
    let swap = client
        .delete_unchanged("/a", known)
        .retry_guarded()
        .into_future();
    failed(
        lose_response(&server, swap, async || {}).await,
        ErrorKind::Ambiguous,
    );
    assert_eq!(client.get("/a").await.unwrap(), None);

    // The key is created again before the retry. It was deleted before that, by this client or another one.
    let known = client.put("/b", "1").await.unwrap();
    let other = bystander(&server);
    let swap = client
        .delete_unchanged("/b", known)
        .retry_guarded()
        .into_future();
    let swap = lose_response(&server, swap, async || {
        other.put("/b", "2").await.unwrap();
    });
    failed(swap.await, ErrorKind::Ambiguous);
    assert_eq!(
        client.get("/b").await.unwrap().unwrap().value_str(),
        Some("2"),
        "the retry must not change the value"
    );

    // The condition was never met, so the key still exists, regardless of the first attempt.
    let old = client.put("/c", "1").await.unwrap();
    let newer = client.put("/c", "2").await.unwrap();
    let swap = client
        .delete_unchanged("/c", old)
        .retry_guarded()
        .into_future();
    let other = bystander(&server);
    server.network.drop_responses(true);
    let swap = tokio::spawn(swap);
    // The network drops data silently, so the attempt ends only after its timeout.
    tokio::time::sleep(Duration::from_secs(3)).await;
    other.put("/d", "1").await.unwrap();
    server.network.drop_responses(false);
    let Conditional::Lost(Some(now)) = swap.await.unwrap().unwrap() else {
        panic!("the key must still exist")
    };
    assert_eq!(now.mod_revision(), newer);
}
