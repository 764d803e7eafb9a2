//! Tests of general properties of the public API.

mod events;
mod spans;
mod threads;

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use stentor_client::{Client, ErrorKind, KeyRange, Result};

use crate::harness::{TestServer, paused_runtime};

/// Returns the error of a future that is polled outside of a runtime.
#[track_caller]
fn at_once<T: std::fmt::Debug>(future: impl IntoFuture<Output = Result<T>>) -> ErrorKind {
    let mut future = pin!(future.into_future());
    match future
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()))
    {
        Poll::Ready(result) => result.expect_err("nothing can be reached").kind(),
        Poll::Pending => panic!("it waits for what never comes"),
    }
}

#[test]
fn calls_outside_of_a_runtime_return_closed() {
    let client = Client::builder(["a:1"]).build().unwrap();
    assert_eq!(at_once(Client::connect(["a:1"])), ErrorKind::Closed);
    assert_eq!(at_once(client.get("a")), ErrorKind::Closed);
    assert_eq!(at_once(client.put("a", "1")), ErrorKind::Closed);
    assert_eq!(at_once(client.list(KeyRange::key("a"))), ErrorKind::Closed);
    assert_eq!(at_once(client.txn()), ErrorKind::Closed);
    assert_eq!(at_once(client.watch(KeyRange::all())), ErrorKind::Closed);
    assert_eq!(
        at_once(client.lease(Duration::from_secs(10))),
        ErrorKind::Closed
    );
    assert_eq!(
        at_once(client.history().versions("a").read_all()),
        ErrorKind::Closed
    );
    assert_eq!(at_once(client.lock("a")), ErrorKind::Closed);
    assert_eq!(
        at_once(client.election("a").campaign("me")),
        ErrorKind::Closed
    );
    assert_eq!(at_once(client.election("a").observe()), ErrorKind::Closed);
    assert_eq!(
        at_once(client.stm(async |t: stentor_client::stm::Transaction| t.get("a").await)),
        ErrorKind::Closed
    );
    assert_eq!(at_once(client.sync_endpoints()), ErrorKind::Closed);

    // Within a runtime, the same client works, and only lacks a server.
    let error = paused_runtime()
        .block_on(client.watch(KeyRange::all()).into_future())
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
}

#[test]
fn background_operations_outside_of_a_runtime_return_closed() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap();
    let (_server, client, _watch, lease) = runtime.block_on(async {
        let server = TestServer::start().await;
        let client = server.client();
        let watch = client.watch(KeyRange::key("a")).await.unwrap();
        let lease = client.lease(Duration::from_secs(10)).await.unwrap();
        (server, client, watch, lease)
    });
    assert_eq!(at_once(client.watch(KeyRange::key("a"))), ErrorKind::Closed);
    assert_eq!(at_once(lease.revoke()), ErrorKind::Closed);
}

#[test]
fn the_front_page_of_the_documentation_lists_every_type_by_its_task() {
    let source = include_str!("../../src/lib.rs");
    let page: String = source
        .lines()
        .filter(|line| line.starts_with("//!"))
        .collect();
    // The types of modules are on their own pages.
    let exported = source
        .split("\npub use ")
        .skip(1)
        .filter_map(|rest| rest.split(';').next());
    let names = exported.flat_map(|names| names.split(|c: char| !c.is_alphanumeric()));
    let types: Vec<_> = names
        .filter(|name| name.starts_with(char::is_uppercase))
        .collect();
    assert!(types.len() > 40, "the exported types could not be read");
    let missing: Vec<_> = types
        .into_iter()
        .filter(|name| !page.contains(&format!("`{name}`")))
        .collect();
    assert!(missing.is_empty(), "not listed: {missing:?}");
}
