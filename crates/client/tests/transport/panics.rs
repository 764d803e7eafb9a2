//! Tests of panics in callbacks of the program.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stentor_client::{Client, ErrorKind, KeyRange, KeyValue, Secret};

use crate::harness::{Route, TestServer, soon};

/// Panics a number of times before it works, alternately before returning the future and within it.
#[derive(Clone)]
struct Clumsy(Arc<AtomicU64>);

impl Clumsy {
    fn new(panics: u64) -> Clumsy {
        Clumsy(Arc::new(AtomicU64::new(panics)))
    }

    fn step(&self) -> u64 {
        let left = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                left.checked_sub(1)
            })
            .unwrap_or(0);
        assert!(left.is_multiple_of(2), "simulated panic");
        left
    }
}

/// Creates a client that gets its credentials from a function that panics.
fn with_credentials(member: &TestServer, clumsy: Clumsy) -> Client {
    let builder = member.builder().credentials_from(move || {
        let left = clumsy.step();
        async move {
            assert!(left == 0, "simulated panic in the future");
            Ok(Secret::token("jwt"))
        }
    });
    builder.build().unwrap()
}

/// Creates a client with a connector that panics in the same way.
fn connected(network: Route, clumsy: Clumsy) -> Client {
    let builder = Client::builder(["pipe:1"]).seed(1).connector(move |_| {
        let left = clumsy.step();
        let dialled = network.dial();
        async move {
            assert!(left == 0, "simulated panic in the future");
            dialled
        }
    });
    builder.build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_watch_starts_once_the_connector_stops_panicking() {
    let member = TestServer::start().await;
    let named = with_credentials(&member, Clumsy::new(4));
    for client in [named, connected(member.other_network(), Clumsy::new(4))] {
        let mut watch = soon(client.watch(KeyRange::key("k")).ready_timeout(None))
            .await
            .unwrap()
            .into_events();
        let written = member.put("k", "v").await;
        assert_eq!(
            soon(watch.next()).await.unwrap().unwrap().revision(),
            written
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_a_decoder_is_an_invalid_value() {
    let member = TestServer::start().await;
    member.put("a", "1").await;
    member.put("b", "1,2").await;

    let copy = member
        .client()
        .reflect(KeyRange::all())
        .decode(second_number)
        .start();
    soon(copy.ready()).await.unwrap();

    assert_eq!(
        copy.get("b").map(|entry| entry.value().clone()),
        Some("2".to_owned())
    );
    assert_eq!(
        copy.invalid()[0].to_string(),
        "invalid value of a: the decoder panicked: a second number"
    );
}

/// Panics for a value without a comma.
fn second_number(pair: &KeyValue) -> Result<String, Infallible> {
    let mut numbers = pair.value_str().unwrap().split(',');
    Ok(numbers.nth(1).expect("a second number").to_owned())
}

#[tokio::test(start_paused = true)]
async fn calls_report_a_panic_of_the_connector() {
    let member = TestServer::start().await;
    let named = with_credentials(&member, Clumsy::new(u64::MAX));
    for client in [
        named,
        connected(member.other_network(), Clumsy::new(u64::MAX)),
    ] {
        let error = client.get("k").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(
            format!("{error:#}").contains("panicked: simulated panic"),
            "{error}"
        );
    }
}
