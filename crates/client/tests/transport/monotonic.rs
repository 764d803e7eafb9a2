//! Tests that reads never return an older state than the client has seen, even if serializable reads of the server are
//! stale.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use prost::Message as _;
use stentor_client::{Client, ErrorKind, KeyRange, Revision};
use stentor_proto::etcdserverpb::{
    PutResponse, RangeRequest, RangeResponse, ResponseHeader, StatusResponse, WatchResponse,
};
use stentor_proto::mvccpb;

use crate::harness::soon;
use crate::transport::scripted;

/// State of the queried member and of the cluster.
#[derive(Default)]
struct Store {
    behind: AtomicI64,
    newest: AtomicI64,
    reads: AtomicU64,
}

impl Store {
    fn at(behind: i64, newest: i64) -> Arc<Store> {
        Arc::new(Store {
            behind: behind.into(),
            newest: newest.into(),
            reads: 0.into(),
        })
    }

    fn client(self: &Arc<Store>, monotonic: bool) -> Client {
        let store = self.clone();
        let builder = scripted::client(move |asked| {
            let header = |revision| {
                Some(ResponseHeader {
                    cluster_id: 7,
                    revision,
                    ..ResponseHeader::default()
                })
            };

            if asked.path.ends_with("/Put") {
                let revision = store.newest.fetch_add(1, Ordering::Relaxed) + 1;
                return Ok(PutResponse {
                    header: header(revision),
                    prev_kv: None,
                }
                .encode_to_vec());
            }
            if asked.path.ends_with("/Watch") {
                return Ok(scripted::frames([store.confirmation(), store.event()]));
            }
            if asked.path.ends_with("/Origin") {
                return Err(scripted::End::Status(12, "unknown service"));
            }
            if asked.path.ends_with("/Status") {
                return Ok(StatusResponse::default().encode_to_vec());
            }

            store.reads.fetch_add(1, Ordering::Relaxed);
            let request: RangeRequest = asked.message();
            let at = if request.serializable {
                store.behind.load(Ordering::Relaxed)
            } else {
                store.newest.load(Ordering::Relaxed)
            };
            let kv = mvccpb::KeyValue {
                key: request.key,
                value: at.to_string().into(),
                ..mvccpb::KeyValue::default()
            };
            Ok(RangeResponse {
                header: header(at),
                kvs: vec![kv],
                ..RangeResponse::default()
            }
            .encode_to_vec())
        });

        let builder = if monotonic {
            builder.monotonic_reads()
        } else {
            builder
        };
        builder.build().unwrap()
    }

    fn confirmation(&self) -> WatchResponse {
        WatchResponse {
            created: true,
            ..self.response()
        }
    }

    /// Returns the event of the latest revision.
    fn event(&self) -> WatchResponse {
        let newest = self.newest.load(Ordering::Relaxed);
        let kv = mvccpb::KeyValue {
            key: "k".into(),
            mod_revision: newest,
            ..mvccpb::KeyValue::default()
        };
        WatchResponse {
            events: vec![mvccpb::Event {
                kv: Some(kv),
                ..mvccpb::Event::default()
            }],
            ..self.response()
        }
    }

    fn response(&self) -> WatchResponse {
        // The revision in the header is low on purpose: only events count.
        let header = ResponseHeader {
            cluster_id: 7,
            revision: 1,
            ..ResponseHeader::default()
        };
        WatchResponse {
            header: Some(header),
            ..WatchResponse::default()
        }
    }

    fn reads(&self) -> u64 {
        self.reads.swap(0, Ordering::Relaxed)
    }
}

/// Returns the result of a serializable read.
async fn read(client: &Client) -> i64 {
    let pair = client.get("k").serializable().await.unwrap().unwrap();
    pair.value_str().unwrap().parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn stale_reads_are_retried() {
    let store = Store::at(3, 7);
    let careless = store.client(false);
    assert!(careless.get("k").await.unwrap().is_some());
    assert_eq!((read(&careless).await, store.reads()), (3, 2));

    let client = store.client(true);
    assert_eq!(
        (read(&client).await, store.reads()),
        (3, 1),
        "nothing newer was seen"
    );
    // A write by a clone also counts as seen.
    client.namespaced("/n/").put("k", "1").await.unwrap();
    assert_eq!((read(&client).await, store.reads()), (8, 2));
    // Revisions seen by a transaction or a list count as well. If the member has caught up, a single request is enough.
    store.behind.store(8, Ordering::Relaxed);
    assert_eq!((read(&client).await, store.reads()), (8, 1));
    store.newest.store(12, Ordering::Relaxed);
    assert_eq!(
        client.list(KeyRange::key("k")).await.unwrap().revision(),
        Revision::new(12).unwrap()
    );
    assert_eq!((read(&client).await, store.reads()), (12, 3));
}

#[tokio::test(start_paused = true)]
async fn reads_include_delivered_watch_events() {
    let store = Store::at(3, 9);
    let client = store.client(true);
    assert_eq!((read(&client).await, store.reads()), (3, 1));
    let mut watch = client
        .watch(KeyRange::key("k"))
        .after(Revision::new(3).unwrap())
        .await
        .unwrap()
        .into_events();
    let event = soon(watch.next()).await.unwrap().unwrap();
    assert_eq!(event.revision(), Revision::new(9).unwrap());
    store.reads();
    assert_eq!((read(&client).await, store.reads()), (9, 2));
}

#[tokio::test(start_paused = true)]
async fn a_store_that_lost_history_is_reported_once() {
    let store = Store::at(7, 7);
    let client = store.client(true);
    assert_eq!(read(&client).await, 7);
    store.behind.store(4, Ordering::Relaxed);
    store.newest.store(5, Ordering::Relaxed);
    let error = client.get("k").serializable().await.unwrap_err();
    assert_eq!(
        (error.kind(), error.cluster_id()),
        (ErrorKind::HistoryReset, Some(7)),
        "{error}"
    );
    assert_eq!(
        read(&client).await,
        5,
        "later reads continue at the lower revision"
    );
    let careless = store.client(false);
    assert!(careless.get("k").await.is_ok());
}
