//! Tests of each fault: clients recover from it, or get the documented error.

use std::time::Duration;

use stentor_client::{Client, Error, ErrorKind, EventKind, KeyRange, LeaseLoss, WatchEvents};
use stentor_testkit::{TestError, TestServer};

type Result = std::result::Result<(), Box<dyn std::error::Error>>;

/// Time limit for an event. Takes no time, since the clock is paused.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn value(
    events: &mut WatchEvents,
) -> std::result::Result<String, Box<dyn std::error::Error>> {
    let event = tokio::time::timeout(TIMEOUT, events.next())
        .await?
        .ok_or("it ended")??;
    Ok(event.kv().value_str().unwrap_or_default().to_owned())
}

async fn failure(
    events: &mut WatchEvents,
) -> std::result::Result<Error, Box<dyn std::error::Error>> {
    match tokio::time::timeout(TIMEOUT, events.next()).await? {
        Some(Err(error)) => Ok(error),
        other => Err(format!("{other:?} instead of an error").into()),
    }
}

async fn watching(
    server: &TestServer,
) -> std::result::Result<(Client, WatchEvents), Box<dyn std::error::Error>> {
    let client = server.client();
    let first = server.put("a", "1").await?;
    let mut events = client
        .watch(KeyRange::key("a"))
        .from(first)
        .await?
        .into_events();
    assert_eq!(value(&mut events).await?, "1");
    Ok((client, events))
}

#[tokio::test(start_paused = true)]
async fn watches_survive_cuts_restarts_and_stops() -> Result {
    let server = TestServer::start().await?;
    let (client, mut events) = watching(&server).await?;

    server.cut();
    server.put("a", "2").await?;
    assert_eq!(value(&mut events).await?, "2");

    server.restart().await?;
    server.put("a", "3").await?;
    assert_eq!(value(&mut events).await?, "3");

    server.unreachable();
    server.put("a", "4").await?;
    assert!(client.get("a").await.is_err());
    server.reachable();
    assert_eq!(value(&mut events).await?, "4");
    assert_eq!(client.get("a").await?.ok_or("no pair")?.version(), 4);

    server.halt().await;
    assert!(matches!(
        server.put("a", "5").await,
        Err(TestError::Stopped)
    ));
    server.restart().await?;
    server.put("a", "6").await?;
    assert_eq!(value(&mut events).await?, "6");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn lost_responses_apply_writes_but_hanging_servers_do_not() -> Result {
    let server = TestServer::start().await?;
    let (client, mut events) = watching(&server).await?;

    for left in ["2", "1"] {
        server.put("a", "1").await?;
        assert_eq!(value(&mut events).await?, "1");

        if left == "2" {
            server.lose_responses()
        } else {
            server.hang()
        }
        let before = server.revision();
        let error = client
            .put("a", "2")
            .await
            .err()
            .ok_or("the put succeeded")?;
        assert_eq!(error.kind(), ErrorKind::Ambiguous);

        // New connections break too.
        server.cut();
        assert!(client.get("a").await.is_err());

        server.reachable();
        assert_eq!(
            client.get("a").await?.ok_or("no pair")?.value_str(),
            Some(left)
        );
        if server.revision() > before {
            assert_eq!(value(&mut events).await?, left);
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn compaction_while_disconnected_ends_a_watch() -> Result {
    let server = TestServer::start().await?;
    let (_client, mut events) = watching(&server).await?;

    server.unreachable();
    server.put("a", "2").await?;
    server.put("a", "3").await?;
    server.put("a", "4").await?;
    let at = server.compact().await?;
    assert!(matches!(
        server.compact().await,
        Err(TestError::Refused { .. })
    ));

    server.reachable();
    let error = failure(&mut events).await?;
    assert_eq!(
        (error.kind(), error.compact_revision()),
        (ErrorKind::Compacted, Some(at))
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn restoring_an_older_store_ends_a_watch() -> Result {
    let server = TestServer::start().await?;
    let (client, mut events) = watching(&server).await?;
    let saved = server.save()?;
    let before = server.revision();
    server.put("a", "2").await?;
    assert_eq!(value(&mut events).await?, "2");

    server.restore(&saved).await?;
    assert_eq!(server.revision(), before);
    assert_eq!(failure(&mut events).await?.kind(), ErrorKind::HistoryReset);
    assert_eq!(
        client.get("a").await?.ok_or("no pair")?.value_str(),
        Some("1")
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn expired_leases_are_lost_with_their_keys() -> Result {
    let server = TestServer::start().await?;
    let client = server.client();
    let lease = client.lease(Duration::from_secs(30)).await?;
    let put = client.put("a", "1").lease(&lease).await?;
    let mut events = client
        .watch(KeyRange::key("a"))
        .after(put)
        .await?
        .into_events();

    server.expire_lease(&lease).await?;
    let event = tokio::time::timeout(TIMEOUT, events.next())
        .await?
        .ok_or("it ended")??;
    assert_eq!(
        (event.kind(), event.revision()),
        (EventKind::Delete, put.next())
    );
    assert_eq!(
        tokio::time::timeout(TIMEOUT, lease.lost()).await?,
        LeaseLoss::Gone
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn errors_of_starting_and_stopping_are_reported() -> Result {
    assert!(matches!(
        TestServer::start_with(&["--no-such-flag"]).await,
        Err(TestError::Flags { .. })
    ));
    let server = TestServer::start().await?;
    assert!(matches!(
        server
            .expire_lease(stentor_client::LeaseId::new(7).unwrap())
            .await,
        Err(TestError::Refused { .. })
    ));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_client_that_waits_for_responses_gives_up_only_after_a_ping() {
    let server = TestServer::start().await.unwrap();
    let client = server
        .builder()
        .wait_for_responses()
        .connect()
        .await
        .unwrap();
    client.put("a", "1").await.unwrap();

    server.hang();
    let begun = tokio::time::Instant::now();
    assert_eq!(
        client.put("a", "2").await.unwrap_err().kind(),
        ErrorKind::Ambiguous
    );
    assert!(
        (10..20).contains(&begun.elapsed().as_secs()),
        "{:?}",
        begun.elapsed()
    );
}
