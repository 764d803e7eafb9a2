//! KV over gRPC. These tests cover what the tests of the store can't.

mod compaction;
mod errors;
mod headers;
mod limits;
mod metrics;
mod queue;
mod stream;
mod work;

use stentor_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// Creates a transaction without compares.
fn always(success: Vec<Request>) -> TxnRequest {
    TxnRequest {
        success: success.into_iter().map(op).collect(),
        ..TxnRequest::default()
    }
}

/// Creates a compare that succeeds if the key has this version; 0 stands for a missing key.
fn version_is(key: &str, version: i64) -> Compare {
    Compare {
        key: key.to_owned().into(),
        target: CompareTarget::Version.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    }
}
