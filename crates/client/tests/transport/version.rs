//! Tests with servers that report a version with known watch bugs.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use prost::Message as _;
use stentor_client::monitoring::ClientEvent;
use stentor_client::{Client, KeyRange, Revision, WatchItem};
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    RangeResponse, ResponseHeader, StatusResponse, WatchRequest, WatchResponse,
};
use tokio::task::JoinSet;

use crate::harness::{soon, until};
use crate::transport::scripted::{self, End};

/// Returns the version requests and bug reports of a client with two watch streams to a server of this version.
async fn told(version: &'static str) -> Vec<String> {
    let asked = Arc::new(AtomicU64::new(0));
    let (told, mut events) = tokio::sync::mpsc::unbounded_channel();
    let counted = asked.clone();
    let ids = AtomicI64::new(0);

    let builder = scripted::client(move |call| {
        let header = header(5);
        if call.path.ends_with("/Watch") {
            let watch_id = ids.fetch_add(1, Ordering::Relaxed);
            return Ok(scripted::frames([WatchResponse {
                header,
                watch_id,
                created: true,
                ..WatchResponse::default()
            }]));
        }
        if call.path.ends_with("/Range") {
            return Ok(RangeResponse {
                header,
                ..RangeResponse::default()
            }
            .encode_to_vec());
        }

        assert!(call.path.ends_with("/Status"), "{}", call.path);
        counted.fetch_add(1, Ordering::Relaxed);
        Ok(StatusResponse {
            header,
            version: version.into(),
            leader: 1,
            ..StatusResponse::default()
        }
        .encode_to_vec())
    });

    let client = builder
        .on_event(move |event| drop(told.send(event.clone())))
        .build()
        .unwrap();
    let _watches = watches(&client, 300).await;
    // The client requests the version once per stream.
    until(|| asked.load(Ordering::Relaxed) == 2).await;
    // Lets the client receive the responses before it is closed.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    drop(client);

    let mut found = Vec::new();
    while let Ok(event) = events.try_recv() {
        if let ClientEvent::FlawedServer {
            endpoint,
            version,
            flaw,
            ..
        } = event
        {
            found.push(format!("{endpoint} {version} {flaw}"));
        }
    }
    found
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: 7,
        revision,
        ..ResponseHeader::default()
    })
}

/// Creates more watches than fit on one stream.
async fn watches(client: &Client, count: usize) -> Vec<stentor_client::Watch> {
    let mut starting = JoinSet::new();
    for _ in 0..count {
        let client = client.clone();
        starting.spawn(async move {
            client
                .watch(KeyRange::key("k"))
                .after(Revision::FIRST)
                .await
                .unwrap()
        });
    }
    soon(starting.join_all()).await
}

#[tokio::test(start_paused = true)]
async fn versions_with_known_bugs_are_reported_once() {
    let flawed = told("3.5.1").await;
    assert_eq!(flawed.len(), 1, "{flawed:?}");
    assert!(
        flawed[0].starts_with("a:1 3.5.1 progress notifications"),
        "{flawed:?}"
    );
    assert_eq!(told("3.7.3").await, Vec::<String>::new());
}

/// Version requests can fail temporarily, for example behind a proxy that passes only watches and reads.
#[tokio::test(start_paused = true)]
async fn failed_version_requests_are_retried() {
    let asked = AtomicU64::new(0);
    let client = scripted::client(move |call| {
        if call.path.ends_with("/Watch") {
            let request: WatchRequest = call.message();
            let response = match request.request_union {
                Some(RequestUnion::ProgressRequest(_)) => WatchResponse {
                    header: header(6),
                    watch_id: -1,
                    ..WatchResponse::default()
                },
                Some(RequestUnion::CreateRequest(ping)) if ping.key == ping.range_end => {
                    WatchResponse {
                        created: true,
                        canceled: true,
                        watch_id: -1,
                        ..WatchResponse::default()
                    }
                }
                _ => WatchResponse {
                    header: header(5),
                    created: true,
                    ..WatchResponse::default()
                },
            };
            return Ok(scripted::frames([response]));
        }

        if call.path.ends_with("/Range") {
            return Ok(RangeResponse {
                header: header(5),
                ..RangeResponse::default()
            }
            .encode_to_vec());
        }

        if asked.fetch_add(1, Ordering::Relaxed) == 0 {
            return Err(End::Status(7, "not by this way"));
        }
        Ok(StatusResponse {
            version: "3.7.3".into(),
            leader: 1,
            ..StatusResponse::default()
        }
        .encode_to_vec())
    });

    let mut watch = soon(client.build().unwrap().watch(KeyRange::key("k")).progress())
        .await
        .unwrap();
    // The client requests progress by itself, and trusts the responses once it knows the version.
    let item = soon(watch.next()).await.unwrap().unwrap();
    assert!(
        matches!(item, WatchItem::Progress(revision) if revision.get() == 6),
        "{item:?}"
    );
}
