//! What both test programs share, and the parts of `stentor-harness` that most tests use.

pub(crate) mod history;
mod requests;
#[cfg(feature = "tls")]
pub(crate) mod tls;

pub(crate) use stentor_harness::auth;
pub(crate) use stentor_harness::in_process::{Setup, TIMEOUT, TestMember, until};
pub(crate) use stentor_harness::requests::{get, prefixed, put, refused, revision};
pub(crate) use stentor_harness::settings::quick_or_full;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{CompactionRequest, StatusRequest, StatusResponse};
use tonic::transport::Channel;

pub(crate) use self::requests::{compact_at, delete, get_at, put_with_lease, serializable, txn_of};

/// Compacts the history, and waits until it is removed.
pub(crate) async fn compact(channel: Channel, revision: i64) {
    KvClient::new(channel)
        .compact(CompactionRequest {
            revision,
            physical: true,
        })
        .await
        .unwrap();
}

pub(crate) async fn status(channel: Channel) -> StatusResponse {
    MaintenanceClient::new(channel)
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner()
}
