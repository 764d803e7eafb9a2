use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_core::{FusedStream as _, Stream as _};
use prost::Message as _;
use stentor_client::{Client, KeyRange, KeyValue as Pair, Revision};
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, StatusResponse};
use stentor_proto::mvccpb::KeyValue;

use crate::harness::{TestServer, soon, until};
use crate::transport::scripted::{self, End};

fn name(pair: Option<&Pair>) -> Option<&str> {
    pair.and_then(Pair::key_str)
}

/// Creates a segment, and keys next to it.
async fn tasks(server: &TestServer) -> (Client, Revision) {
    let client = server.client();
    let keys = ["/t", "/t-x", "/t/1", "/t/2", "/t/3", "/u"];
    let written = client.put_all(keys.map(|key| (key, key))).await.unwrap();
    (client, written)
}

#[tokio::test(start_paused = true)]
async fn count_transfers_no_keys() {
    let server = TestServer::start().await;
    let (client, written) = tasks(&server).await;
    client.delete("/t/2").await.unwrap();
    for (client, task) in [(client.clone(), "/t"), (client.namespaced("/"), "t")] {
        assert_eq!(client.count(KeyRange::all()).await.unwrap(), 5);
        assert_eq!(client.count(KeyRange::segment(task)).await.unwrap(), 3);
        assert_eq!(
            client
                .count(KeyRange::segment(task))
                .at(written)
                .await
                .unwrap(),
            4
        );
        assert_eq!(client.count(KeyRange::key(task)).await.unwrap(), 1);
        assert_eq!(client.count(KeyRange::key("none")).await.unwrap(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn first_and_last_return_the_ends_of_a_list() {
    let server = TestServer::start().await;
    let (client, written) = tasks(&server).await;
    let segment = &KeyRange::segment("/t");
    let first = async |pairs| {
        let list = client
            .list(segment.clone())
            .page_entries(2)
            .limit(pairs)
            .await
            .unwrap();
        list.into_iter()
            .map(|pair| pair.key_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };

    assert_eq!(first(1).await, ["/t"]);
    assert_eq!(first(2).await, ["/t", "/t/1"]);
    assert_eq!(first(4).await, ["/t", "/t/1", "/t/2", "/t/3"]);
    assert_eq!(first(9).await.len(), 4);

    assert_eq!(
        name(client.list(segment.clone()).last().await.unwrap().as_ref()),
        Some("/t/3")
    );

    client.delete_range(KeyRange::prefix("/t/")).await.unwrap();
    assert_eq!(
        name(client.list(segment.clone()).last().await.unwrap().as_ref()),
        Some("/t")
    );

    let before = client
        .namespaced("/")
        .list(KeyRange::segment("t"))
        .at(written)
        .keys_only()
        .last()
        .await
        .unwrap();
    assert_eq!(
        before.map(|pair| (pair.key().clone(), pair.value().len())),
        Some(("t/3".into(), 0))
    );

    assert_eq!(
        client.list(KeyRange::key("/none")).last().await.unwrap(),
        None
    );
}

#[tokio::test(start_paused = true)]
async fn pages_tolerate_slow_readers() {
    let server = TestServer::start().await;
    let (client, written) = tasks(&server).await;
    let mut pages = client.list(KeyRange::all()).page_entries(4).pages();
    let mut poll = || Pin::new(&mut pages).poll_next(&mut Context::from_waker(Waker::noop()));
    assert!(poll().is_pending());
    // Waits longer than the call timeout.
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(matches!(poll(), Poll::Ready(Some(Ok(page))) if page.len() == 4));
    assert!(poll().is_pending());
    let rest = soon(pages.next()).await.unwrap().unwrap();
    assert_eq!(
        (rest.len(), pages.revision(), pages.is_terminated()),
        (2, written, true)
    );
    assert!(pages.next().await.is_none());

    // A dropped stream sends no more requests.
    let mut pages = client.list(KeyRange::all()).pages();
    server.network.drop_requests(true);
    assert!(
        Pin::new(&mut pages)
            .poll_next(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    );
    let tasks = || {
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks()
    };
    let reading = tasks();
    drop(pages);
    until(|| tasks() < reading).await;
}

#[tokio::test(start_paused = true)]
async fn pages_of_large_values_are_small_enough_to_arrive_in_time() {
    const VALUE_BYTES: usize = 100_000;
    let limits = Arc::new(Mutex::new(Vec::new()));
    let asked_for = limits.clone();
    let client = scripted::client(move |asked| {
        if asked.path.ends_with("/Status") {
            return Ok(StatusResponse {
                leader: 1,
                ..StatusResponse::default()
            }
            .encode_to_vec());
        }

        let request: RangeRequest = asked.message();
        asked_for.lock().unwrap().push(request.limit);
        if request.limit > 20 {
            // The page is larger than the connection can transfer within one attempt.
            return Err(End::Never);
        }

        let keys = (0..40)
            .map(|n| format!("k{n:03}"))
            .filter(|key| key.as_bytes() >= &request.key[..]);
        let mut kvs: Vec<_> = keys
            .map(|key| KeyValue {
                key: key.into(),
                value: vec![b'v'; VALUE_BYTES].into(),
                ..KeyValue::default()
            })
            .collect();
        let more = kvs.len() > request.limit as usize;
        kvs.truncate(request.limit as usize);
        Ok(RangeResponse {
            kvs,
            more,
            ..RangeResponse::default()
        }
        .encode_to_vec())
    });
    let client = client.build().unwrap();

    let listed = client.list(KeyRange::prefix("k")).await.unwrap();
    assert_eq!(listed.pairs().len(), 40);
    assert!(
        listed
            .pairs()
            .iter()
            .all(|pair| pair.value().len() == VALUE_BYTES)
    );
    assert_eq!(*limits.lock().unwrap(), [100, 10, 10, 10, 10]);
}

#[tokio::test(start_paused = true)]
async fn pages_shrink_after_exceeding_the_message_limit() {
    let limits = Arc::new(Mutex::new(Vec::new()));
    let asked_for = limits.clone();
    let client = scripted::client(move |asked| {
        let request: RangeRequest = asked.message();
        asked_for.lock().unwrap().push(request.limit);
        if request.limit > 300 {
            return Err(End::Status(
                8,
                "grpc: trying to send message larger than max (9 vs. 4)",
            ));
        }

        let keys = (0..400)
            .map(|n| format!("k{n:03}"))
            .filter(|key| key.as_bytes() >= &request.key[..]);
        let mut kvs: Vec<_> = keys
            .map(|key| KeyValue {
                key: key.into(),
                ..KeyValue::default()
            })
            .collect();
        let more = kvs.len() > request.limit as usize;
        kvs.truncate(request.limit as usize);
        Ok(RangeResponse {
            kvs,
            more,
            ..RangeResponse::default()
        }
        .encode_to_vec())
    });
    let client = client.build().unwrap();

    let listed = client.list(KeyRange::prefix("k")).await.unwrap();
    assert_eq!(listed.pairs().len(), 400);
    assert_eq!(*limits.lock().unwrap(), [100, 1000, 500, 250, 250]);
}

fn keys<'a>(pairs: impl IntoIterator<Item = &'a Pair>) -> Vec<&'a str> {
    pairs
        .into_iter()
        .map(|pair| pair.key_str().unwrap())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn lists_can_begin_after_a_key() {
    let server = TestServer::start().await;
    let client = server.client().namespaced("/tenant");
    for key in ["/t", "/t-0", "/t/1", "/t/2", "/t/3", "/u"] {
        client.put(key, "").await.unwrap();
    }

    for (after, rest) in [
        ("/", &["/t", "/t/1", "/t/2", "/t/3"][..]),
        ("/t", &["/t/1", "/t/2", "/t/3"]),
        ("/t-0", &["/t/1", "/t/2", "/t/3"]),
        ("/t/1", &["/t/2", "/t/3"]),
        ("/t/25", &["/t/3"]),
        ("/t/3", &[]),
        ("/z", &[]),
    ] {
        let list = client
            .list(KeyRange::segment("/t"))
            .after_key(after)
            .page_entries(2);
        let read = list.clone().await.unwrap();
        assert_eq!(keys(&read), rest, "after {after}");
        assert_eq!(
            read.revision().get(),
            server.revision(),
            "an empty list has a revision too"
        );

        let last = list.last().await.unwrap();
        assert_eq!(last.as_ref().and_then(Pair::key_str), rest.last().copied());
    }

    let single = client.list(KeyRange::key("/t"));
    let after_itself = single.clone().after_key("/t").await.unwrap();
    assert!(after_itself.pairs().is_empty());
    let after_earlier_key = single.after_key("/a").await.unwrap();
    assert_eq!(after_earlier_key.pairs().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_limited_list_says_whether_there_is_more() {
    let server = TestServer::start().await;
    let client = server.client();
    client
        .put_all(["a", "a/1", "a/2", "b"].map(|key| (key, "")))
        .await
        .unwrap();

    for (segment, limit, pairs, has_more) in [
        ("a", 1, 1, true),
        ("a", 2, 2, true),
        ("a", 3, 3, false),
        ("a", 4, 3, false),
        ("b", 1, 1, false),
    ] {
        let list = client
            .list(KeyRange::segment(segment))
            .page_entries(1)
            .limit(limit)
            .await
            .unwrap();
        assert_eq!(
            (list.pairs().len(), list.has_more()),
            (pairs, has_more),
            "{limit} of {segment}"
        );
    }
}
