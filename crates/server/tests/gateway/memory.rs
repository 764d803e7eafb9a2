//! The memory that clients of the gateway can hold, and what others notice of it.

use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;

use super::http::{Response, post};
use super::watch::{Events, compact_all, delete};
use crate::harness::TestMember;

const KEYS: usize = 24;
const VALUE_BYTES: usize = 60_000;

/// Watches the keys from "k" to "l" with their previous values, from the revision that has deleted them.
const WATCH: &str =
    r#"{"create_request":{"key":"aw==","range_end":"bA==","prev_kv":true,"start_revision":26}}"#;

/// Waits until all tasks are idle, since only then does a paused clock advance.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

async fn metric(server: &TestMember, name: &str) -> usize {
    let metrics = server.http("/metrics").await;
    metrics
        .lines()
        .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
        .unwrap()
}

/// Starts a member with a budget of about 10 MB, and values that are together larger than a request may be.
async fn filled() -> TestMember {
    let server = TestMember::start(&["--max-request-bytes=100000", "--memory-bytes=24MiB"]).await;
    for number in 0..KEYS {
        server
            .put(&format!("k{number}"), "v".repeat(VALUE_BYTES))
            .await;
    }
    server
}

async fn delete_all(server: &TestMember) {
    assert_eq!(
        post(
            server,
            "/v3/kv/deleterange",
            r#"{"key":"aw==","range_end":"bA=="}"#
        )
        .await
        .0,
        200
    );
}

fn count(json: &str, pointer: &str) -> usize {
    serde_json::from_str::<Value>(json)
        .unwrap()
        .pointer(pointer)
        .unwrap()
        .as_array()
        .unwrap()
        .len()
}

#[tokio::test(start_paused = true)]
async fn stalled_watchers_hold_only_a_part_of_a_large_revision() {
    const CLIENTS: usize = 12;

    let server = filled().await;
    delete_all(&server).await;

    let mut watches = Vec::new();
    for _ in 0..CLIENTS {
        watches.push(Response::to(&server, "POST /v3/watch", &[], WATCH).await);
        settle().await;
    }
    let held = metric(&server, "stentor_unsent_response_bytes").await;
    assert!(
        (CLIENTS * VALUE_BYTES..CLIENTS * KEYS * VALUE_BYTES / 2).contains(&held),
        "{held}"
    );

    // While there was plenty of memory, the revision was kept in one chunk.
    for (mut watch, is_whole) in [(watches.remove(0), true), (watches.pop().unwrap(), false)] {
        assert!(watch.chunk().await.contains("created"));
        let mut line = watch.chunk().await;
        assert_eq!(line.ends_with('\n'), is_whole);
        while !line.ends_with('\n') {
            line += &watch.chunk().await;
        }
        assert_eq!(count(&line, "/result/events"), KEYS);
    }
}

/// Some clients, such as Vitastor's, take each frame for a message.
#[tokio::test(start_paused = true)]
async fn a_websocket_has_fragments_only_for_a_large_revision_while_memory_is_short() {
    const WHOLE_TEXT: u8 = 0x81;
    const FRAGMENT_OF_TEXT: u8 = 0x01;

    let server = filled().await;
    delete_all(&server).await;

    let mut sockets = Vec::new();
    for _ in 0..6 {
        let (mut socket, _) = client_async("ws://localhost/v3/watch", server.pipe())
            .await
            .unwrap();
        let request = format!("{WATCH}{}", " ".repeat(100_000));
        socket.send(Message::text(request)).await.unwrap();
        settle().await;
        sockets.push(socket);
    }
    assert!(
        metric(&server, "stentor_unfinished_request_bytes").await > 600_000,
        "the buffers for requests have grown"
    );

    for (number, kind) in [(0, WHOLE_TEXT), (5, FRAGMENT_OF_TEXT)] {
        let pipe = sockets[number].get_mut();
        assert_eq!(pipe.read_u8().await.unwrap(), WHOLE_TEXT);
        let created_bytes = match pipe.read_u8().await.unwrap() {
            126 => pipe.read_u16().await.unwrap(),
            short => short.into(),
        };
        let mut created = vec![0; created_bytes.into()];
        pipe.read_exact(&mut created).await.unwrap();
        assert_eq!(pipe.read_u8().await.unwrap(), kind, "{number}");
    }

    for socket in &mut sockets[1..5] {
        socket.next().await.unwrap().unwrap();
        let events = socket.next().await.unwrap().unwrap();
        assert_eq!(count(events.to_text().unwrap(), "/result/events"), KEYS);
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_subscribers_hold_only_pieces_and_their_list_outlasts_a_compaction() {
    let server = filled().await;
    let mut list = Events::open(&server, "prefix=k").await;
    let _replay = Events::open(&server, "prefix=k&rev=2").await;
    settle().await;
    let held = metric(&server, "stentor_unsent_response_bytes").await;
    assert!(
        (VALUE_BYTES..KEYS * VALUE_BYTES / 2).contains(&held),
        "{held}"
    );

    delete(&server, "k9").await;
    compact_all(&server).await;
    list.expect(&["reset no_position"]).await;
    for _ in 0..KEYS {
        assert!(list.next().await.starts_with("put k"));
        list.expect(&["listed"]).await;
    }
    list.expect(&["synced 25", "gap 25", "delete k9", "synced 26"])
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_response_of_a_transaction_keeps_its_share_until_it_is_read() {
    let server = filled().await;
    let txn = r#"{"success":[{"request_range":{"key":"aw==","range_end":"bA=="}}]}"#;
    let mut response = Response::to(&server, "POST /v3/kv/txn", &[], txn).await;
    settle().await;
    assert!(
        server.node.reads.admission().in_flight_bytes() > 0,
        "the whole response was converted"
    );
    assert_eq!(
        count(&response.body().await, "/responses/0/response_range/kvs"),
        KEYS
    );
}

#[tokio::test(start_paused = true)]
async fn slow_readers_of_large_values_hold_only_pieces() {
    let server = TestMember::start(&["--memory-bytes=24MiB"]).await;
    for bytes in [1_000_000, 1_400_000] {
        server.put("k", "v".repeat(bytes)).await;
        let get = |_| Response::to(&server, "POST /v3/kv/range", &[], r#"{"key":"aw=="}"#);
        let responses = futures::future::join_all((0..40).map(get)).await;
        settle().await;
        for mut response in responses {
            assert_eq!(count(&response.body().await, "/kvs"), 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_of_json_may_pause() {
    let server = TestMember::start(&[]).await;
    for key in ["k1", "k2", "k3", "k4"] {
        server.put(key, "v".repeat(1_000_000)).await;
    }
    let range = r#"{"key":"aw==","range_end":"bA=="}"#;
    let mut response = Response::to(&server, "POST /v3/kv/range", &[], range).await;
    tokio::time::sleep(Duration::from_secs(60)).await;

    assert_eq!(count(&response.body().await, "/kvs"), 4);
}

#[tokio::test(start_paused = true)]
async fn unfinished_bodies_do_not_keep_others_from_writing() {
    let server = TestMember::start(&["--memory-bytes=1GiB"]).await;
    let spaces = vec![b' '; 4 << 20];
    let mut pipes = Vec::new();
    for _ in 0..64 {
        let mut pipe = server.pipe();
        let head =
            b"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4194305\r\n\r\n";
        pipe.write_all(head).await.unwrap();
        // The server may let it wait.
        let _ = tokio::time::timeout(Duration::from_millis(1), pipe.write_all(&spaces)).await;
        pipes.push(pipe);
    }
    settle().await;
    let put = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "A".repeat(100_000));
    assert_eq!(post(&server, "/v3/kv/put", &put).await.0, 200);
    assert!(metric(&server, "stentor_unfinished_request_bytes").await > 48 << 20);
}
