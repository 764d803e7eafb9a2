//! Performs operations as gRPC calls.

use bytes::Bytes;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    TxnResponse, compare,
};
use stentor_proto::mvccpb::KeyValue;
use tonic::Status;
use tonic::client::GrpcService;
use tonic::codegen::Body;

use crate::history::{ClientRequest, ClientResponse, Pairs};
use crate::log::Pair;

/// A channel, which may have an interceptor.
pub trait Connection:
    GrpcService<
        tonic::body::Body,
        Error = tonic::transport::Error,
        ResponseBody: Body<Data = Bytes, Error = Status> + Send + 'static,
    > + Clone
{
}

impl<T> Connection for T where
    T: GrpcService<
            tonic::body::Body,
            Error = tonic::transport::Error,
            ResponseBody: Body<Data = Bytes, Error = Status> + Send + 'static,
        > + Clone
{
}

/// Performs an operation with a single call. Returns its revision and response.
///
/// # Errors
/// The error of the call. The operation may have taken effect, or may do so later. The same applies if the future is
/// dropped.
pub async fn perform(
    channel: impl Connection,
    request: &ClientRequest,
) -> Result<(i64, ClientResponse), Status> {
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);

    let (header, done) = match request.clone() {
        ClientRequest::Put { key, value, lease } => {
            let put = PutRequest {
                key: key.into(),
                value,
                lease,
                ..PutRequest::default()
            };
            (kv.put(put).await?.into_inner().header, ClientResponse::Done)
        }
        ClientRequest::Delete(keys) => {
            let (key, range_end) = keys.range();
            let request = DeleteRangeRequest {
                key,
                range_end,
                ..DeleteRangeRequest::default()
            };
            let response = kv.delete_range(request).await?.into_inner();
            (response.header, ClientResponse::Deleted(response.deleted))
        }
        ClientRequest::Read { keys, serializable } => {
            let (key, range_end) = keys.range();
            let request = RangeRequest {
                key,
                range_end,
                serializable,
                ..RangeRequest::default()
            };
            let response = kv.range(request).await?.into_inner();
            (response.header, ClientResponse::Read(pairs(&response.kvs)?))
        }
        ClientRequest::Txn {
            key,
            unless_changed_after,
            writes,
            lease,
        } => {
            let response = kv
                .txn(txn(key, unless_changed_after, writes, lease))
                .await?
                .into_inner();
            (response.header, outcome(response)?)
        }
        ClientRequest::Revoke(id) => {
            let response = LeaseClient::new(channel)
                .lease_revoke(LeaseRevokeRequest { id })
                .await?
                .into_inner();
            (response.header, ClientResponse::Done)
        }
    };

    Ok((header.unwrap_or_default().revision, done))
}

/// Grants a lease for `ttl` seconds.
///
/// # Errors
/// The error of the call.
pub async fn grant(channel: impl Connection, ttl: i64) -> Result<LeaseGrantResponse, Status> {
    Ok(LeaseClient::new(channel)
        .lease_grant(LeaseGrantRequest { ttl, id: 0 })
        .await?
        .into_inner())
}

/// Renews a lease once, on a new stream.
///
/// # Errors
/// The error of the call.
pub async fn renew(channel: impl Connection, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
    let once = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
    let mut responses = LeaseClient::new(channel)
        .lease_keep_alive(once)
        .await?
        .into_inner();
    responses
        .message()
        .await?
        .ok_or_else(|| Status::unavailable("no response"))
}

fn txn(key: String, modified: i64, writes: Vec<(String, Option<Bytes>)>, lease: i64) -> TxnRequest {
    let compare = Compare {
        key: key.clone().into(),
        target: compare::CompareTarget::Mod.into(),
        result: compare::CompareResult::Equal.into(),
        target_union: Some(compare::TargetUnion::ModRevision(modified)),
        ..Compare::default()
    };

    let mut success = Vec::new();
    for (key, value) in writes {
        let write = match value {
            Some(value) => Request::RequestPut(PutRequest {
                key: key.into(),
                value,
                lease,
                ..PutRequest::default()
            }),
            None => Request::RequestDeleteRange(DeleteRangeRequest {
                key: key.into(),
                ..DeleteRangeRequest::default()
            }),
        };
        success.push(RequestOp {
            request: Some(write),
        });
    }

    let read = Request::RequestRange(RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    });
    TxnRequest {
        compare: vec![compare],
        success,
        failure: vec![RequestOp {
            request: Some(read),
        }],
    }
}

fn outcome(response: TxnResponse) -> Result<ClientResponse, Status> {
    let mut responses = response
        .responses
        .into_iter()
        .filter_map(|one| one.response);
    if response.succeeded {
        let did = |one| match one {
            Response::ResponsePut(_) => true,
            Response::ResponseDeleteRange(deleted) => deleted.deleted > 0,
            _ => false,
        };
        return Ok(ClientResponse::Txn(Ok(responses.any(did))));
    }
    let read = responses.filter_map(|one| {
        if let Response::ResponseRange(range) = one {
            Some(range.kvs)
        } else {
            None
        }
    });
    let read: Vec<_> = read.flatten().collect();
    Ok(ClientResponse::Txn(Err(pairs(&read)?)))
}

/// Collects key-value pairs by key.
///
/// # Errors
/// A key is not UTF-8.
pub fn pairs(read: &[KeyValue]) -> Result<Pairs, Status> {
    let pair = |kv: &KeyValue| {
        let key = String::from_utf8(kv.key.to_vec())
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok((key, Pair::from(kv)))
    };
    read.iter().map(pair).collect()
}
