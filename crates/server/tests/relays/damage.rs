//! Relays of a source that sends changes which no store can have made.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use stentor_client::Client;
use stentor_relay::{CopyError, Relay, RelayMetrics, SourceCluster};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_util::io::{ReaderStream, StreamReader};
use tokio_util::task::AbortOnDropHandle;

use super::{CLUSTER, Pair};
use crate::harness::{Setup, TestMember, put};

/// The value of the pairs that [`with_damaged_versions`] damages.
const DAMAGED: &str = "damaged";

/// Wraps a connection to a member, so that each new pair with the value [`DAMAGED`] arrives with the version 0.
fn with_damaged_versions(
    connection: impl AsyncRead + AsyncWrite + Unpin,
) -> impl AsyncRead + AsyncWrite + Unpin {
    // In an encoded `KeyValue`, the version is followed by the tag and the length of the value.
    let version_and_value = [&[1, 0x2a, DAMAGED.len() as u8], DAMAGED.as_bytes()].concat();

    let (responses, requests) = tokio::io::split(connection);
    let responses = ReaderStream::new(responses).map_ok(move |chunk| {
        let mut chunk = chunk.to_vec();
        let found = chunk
            .windows(version_and_value.len())
            .position(|bytes| bytes == version_and_value);
        if let Some(version) = found {
            chunk[version] = 0;
        }
        Bytes::from(chunk)
    });
    tokio::io::join(StreamReader::new(responses), requests)
}

/// Starts a member as the relay of `source`, on connections that damage versions.
async fn start_relay(
    source: &TestMember,
) -> (TestMember, Arc<Relay>, AbortOnDropHandle<CopyError>) {
    let port = source.port();
    let client = Client::builder(["source:1"])
        .connector(move |_| std::future::ready(port.connect().map(with_damaged_versions)))
        .build()
        .unwrap();

    let member = Setup::of_relay(&[CLUSTER, "--member-id=0xf1"])
        .start()
        .await;
    let relay = Relay::new(
        member.node.clone(),
        SourceCluster::new(client),
        RelayMetrics::default(),
    );
    let running = AbortOnDropHandle::new(tokio::spawn(relay.clone().run()));
    (member, relay, running)
}

/// Checks that the copy ends at this revision, before the change has reached the relay's log. From there, the change
/// would halt the member at every start.
async fn assert_refused(running: AbortOnDropHandle<CopyError>, revision: i64) {
    let ended = timeout(Duration::from_secs(60), running).await;
    let error = ended.expect("the copy has continued").unwrap();
    assert!(
        matches!(error, CopyError::ImpossibleChange(refused) if refused == revision),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_first_copy_refuses_an_impossible_version() {
    let source = Pair::source().await;
    source.kv().put(put("k", DAMAGED)).await.unwrap();

    let (_member, _relay, running) = start_relay(&source).await;
    assert_refused(running, 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_later_change_with_an_impossible_version_is_refused() {
    let source = Pair::source().await;
    source.kv().put(put("intact", "v")).await.unwrap();
    let (member, relay, running) = start_relay(&source).await;
    relay.ready().await;

    source.kv().put(put("k", DAMAGED)).await.unwrap();
    assert_refused(running, 3).await;
    assert_eq!(member.node.view().revision().get(), 2);
}
