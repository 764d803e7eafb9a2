//! Protects the watchers of client libraries that misread the protocol.

use http::HeaderMap;
use http::header::USER_AGENT;
use stentor_watch::engine::CreatedRevision;

/// The gRPC libraries below Node's etcd3 and below jetcd, which send no names of their own.
///
/// etcd3 1.1.2 resumes after the revision of the response that has confirmed its watcher, and jetcd 0.8.8 resumes at that
/// revision. If the stream breaks before the watcher has caught up, both skip the events in between.
const RESUME_FROM_CREATED: [&[u8]; 2] = [b"grpc-node-js/", b"grpc-java-"];

/// Returns the revision with which to confirm the watchers of the client that has sent these headers.
pub(super) fn created_revision(headers: &HeaderMap) -> CreatedRevision {
    let user_agent = headers
        .get(USER_AGENT)
        .map_or(&[][..], |value| value.as_bytes());

    // A program may put its own name before that of its library.
    let mut products = user_agent.split(|byte| *byte == b' ');
    if products.any(resumes_from_created) {
        CreatedRevision::BeforeStart
    } else {
        CreatedRevision::Current
    }
}

fn resumes_from_created(product: &[u8]) -> bool {
    RESUME_FROM_CREATED
        .iter()
        .any(|library| product.starts_with(library))
}
