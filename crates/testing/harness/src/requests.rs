//! Shorthands for common requests and responses.

use std::fmt::Debug;

use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{PutRequest, RangeRequest, ResponseHeader};
use tonic::{Response, Status};

/// Creates a request to put a pair.
pub fn put(key: &str, value: impl Into<Vec<u8>>) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: value.into().into(),
        ..PutRequest::default()
    }
}

/// Creates a range request for one key.
pub fn get(key: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    }
}

/// Creates a range request for all keys with a prefix, which must not be empty.
pub fn prefixed(prefix: &str) -> RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    end[prefix.len() - 1] += 1;
    RangeRequest {
        range_end: end.into(),
        ..get(prefix)
    }
}

/// Returns the revision in the header of a response, which must have one.
#[track_caller]
pub fn revision(header: Option<ResponseHeader>) -> i64 {
    let Some(header) = header else {
        panic!("the response has no header")
    };
    header.revision
}

/// Checks that the call was refused with the code and the text of this error.
#[track_caller]
pub fn refused<T: Debug>(result: Result<Response<T>, Status>, error: EtcdError) {
    let Err(status) = result else {
        panic!("{result:?} instead of `{error}`")
    };
    assert_eq!(
        (status.code() as i32, status.message()),
        (error.code() as i32, error.text())
    );
}
