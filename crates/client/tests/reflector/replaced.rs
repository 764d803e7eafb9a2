//! Tests that replace the cluster behind an address between two calls by another one with the same revision.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use prost::Message as _;
use stentor_client::{Client, ErrorKind, KeyRange, Result};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, StatusResponse, WatchResponse,
};
use stentor_proto::mvccpb;

use crate::harness::{soon, until};
use crate::transport::scripted;

const OLD: u64 = 7;
const NEW: u64 = 8;

/// Returns a client that reaches the old cluster until that has served one range request, and the new one afterwards.
/// Each cluster has a key named after it, and more keys than fit on a page.
fn client(new_is_behind: bool) -> Client {
    let replaced = Arc::new(AtomicBool::new(false));
    let ids = AtomicI64::new(0);
    let builder = scripted::client(move |asked| {
        let cluster_id = if replaced.load(Ordering::Relaxed) {
            NEW
        } else {
            OLD
        };
        let header = Some(ResponseHeader {
            cluster_id,
            revision: 5,
            ..ResponseHeader::default()
        });

        match asked.path.rsplit('/').next().unwrap() {
            "Range" => {
                let request: RangeRequest = asked.message();
                if new_is_behind && cluster_id == NEW && request.revision > 0 {
                    return Err(EtcdError::FutureRev.into());
                }

                let mut kvs = Vec::new();
                let mut more = false;
                if !request.count_only {
                    replaced.store(true, Ordering::Relaxed);
                    kvs.push(mvccpb::KeyValue {
                        key: cluster_id.to_string().into(),
                        ..mvccpb::KeyValue::default()
                    });
                    more = request.limit == 1;
                }
                Ok(RangeResponse {
                    header,
                    kvs,
                    more,
                    ..RangeResponse::default()
                }
                .encode_to_vec())
            }
            "Watch" => {
                let watch_id = ids.fetch_add(1, Ordering::Relaxed);
                let created = WatchResponse {
                    header,
                    watch_id,
                    created: true,
                    ..WatchResponse::default()
                };
                Ok(scripted::frames([created]))
            }
            _ => Ok(StatusResponse {
                header,
                version: "3.7.0".into(),
                leader: 1,
                ..Default::default()
            }
            .encode_to_vec()),
        }
    });

    builder.accept_replaced_cluster().build().unwrap()
}

/// Checks that a call failed because the history was replaced, and returns the id of the new cluster.
#[track_caller]
fn reset_by<T: std::fmt::Debug>(result: Result<T>) -> Option<u64> {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::HistoryReset, "{error}");
    error.cluster_id()
}

#[tokio::test(start_paused = true)]
async fn pages_of_different_clusters_are_not_combined() {
    let list = client(false).list(KeyRange::all()).page_entries(1).await;
    assert_eq!(reset_by(list), Some(NEW));
    let list = client(true).list(KeyRange::all()).page_entries(1).await;
    assert_eq!(reset_by(list), None);
}

#[tokio::test(start_paused = true)]
async fn a_watch_does_not_continue_the_list_of_another_cluster() {
    let client = client(false);
    let list = client.list(KeyRange::all()).await.unwrap();
    assert_eq!(
        reset_by(client.watch(KeyRange::all()).after(&list).await),
        Some(NEW)
    );
}

#[tokio::test(start_paused = true)]
async fn a_reflector_is_rebuilt_for_a_different_cluster() {
    let copy = client(false).reflect(KeyRange::all()).start();
    soon(copy.ready()).await.unwrap();
    until(|| copy.get("8").is_some() && copy.status().out_of_sync.is_none()).await;
    assert!(copy.get("7").is_none());
    assert_eq!(copy.status().lists, 2);
}
