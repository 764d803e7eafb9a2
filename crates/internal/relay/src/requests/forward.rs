//! Passes calls to the source and their responses back, as bytes: methods, messages and errors needn't be known here.
//!
//! All clients share a few connections to the source, so none of them may use up a connection's window or its streams,
//! keep memory that the source needs, or make an endpoint look unhealthy.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use async_stream::stream;
use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST};
use http::{HeaderValue, Method, Request, Response, Uri};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream};
use stentor_client::raw::{PooledChannel, Purpose};
use stentor_proto::EtcdError;
use stentor_proto::grpc::framing::Prefix;
use stentor_proto::grpc::methods;
use stentor_transport::ClientId;
use stentor_transport::timeline::{self, Step};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;
use tonic::transport::Channel;
use tower::Service as _;

use super::Requests;
use super::credentials::Credentials;
use super::messages::{self, trailers};
use super::read_ahead::{Discarded, Limits, MAX_WAITING_BYTES, QUEUE_BYTES, ReadAhead};
use super::shares::{Holder, Share};

/// Maximum time to wait for a connection to the source. etcd also waits about that long for a leader.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Size in bytes up to which a single response is received completely and passed on in one piece.
const SMALL_RESPONSE_BYTES: usize = 16 << 10;

/// Size in bytes below which received data is copied, since it would keep the connection's whole buffer in memory.
const COPIED_BYTES: usize = 4 << 10;

/// A method that costs the source nothing and needs no user. Unlike `Check`, it waits for memory like any other call.
const PROBE: &str = "/grpc.health.v1.Health/List";

/// The method for backups. Since few run at a time, each can have a large window.
pub(super) const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

/// Maximum number of snapshots at a time. The source buffers megabytes for each, and makes all calls of a connection
/// wait while it holds too much.
const MAX_SNAPSHOTS: usize = 4;

/// Message for a call that had to make room for others.
const REVOKED: &str = "stentor: this client uses too much of the relay's connections to its source: read responses \
                       faster, or keep fewer calls open";

/// Message for a snapshot that had to make room for others. Other clients' backups can cause this, so the advice
/// differs.
const SNAPSHOT_REVOKED: &str = "stentor: the relay has ended this snapshot, because it forwards too many at once or \
                                this one wasn't read: try again later, or take the snapshot from the source";

type Frames = BoxStream<'static, Frame<Bytes>>;

impl Requests {
    /// Forwards a call with the caller's metadata, which includes its credentials and its deadline. The first frame of
    /// a single response includes its response header.
    pub(super) async fn forward(
        &self,
        mut request: Request<Body>,
        purpose: Purpose,
    ) -> Response<Body> {
        let _step = timeline::enter(Step::Source);
        let Ok(connection) =
            tokio::time::timeout(CONNECT_TIMEOUT, self.relay.connection(purpose)).await
        else {
            // Certain not to have been executed, like a write that a member without a leader refuses.
            return Status::from(EtcdError::NoLeader).into_http();
        };
        let client = request
            .extensions()
            .get::<ClientId>()
            .copied()
            .unwrap_or_default();
        let method = methods::find(request.uri().path());
        let is_snapshot = request.uri().path() == SNAPSHOT;
        let is_stream = method.is_some_and(|method| method.kind.server_streams());
        let holder = Arc::new(Holder::default());
        let stream_share = self.stream_share(&connection, purpose, client, &holder);
        let mut end_requests = None;
        if is_stream {
            let ended = CancellationToken::new();
            end_requests = Some(ended.clone().drop_guard());
            request = request.map(|body| {
                messages::body(BodyStream::new(body).take_until(ended.cancelled_owned()))
            });
        }
        let sent = tokio::select! {
            biased;
            () = holder.revoked() => Err(Status::unavailable(REVOKED)),
            sent = send(&connection.channel, request) => sent.map_err(|status| interrupted(&status)),
        };
        let (parts, body) = match sent {
            Ok(response) => response.into_parts(),
            // As if there had been no connection.
            Err(_) if connection.has_ended_unused() => {
                return Status::from(EtcdError::NoLeader).into_http();
            }
            Err(status) => return status.into_http(),
        };
        if let Some(status) = Status::from_header_map(&parts.headers) {
            // The client may have caused other failures. The pool notices a broken connection by itself.
            if EtcdError::from_text(status.message()).is_some() {
                connection.failed(&status);
            }
            return Response::from_parts(parts, Body::empty());
        }
        connection.succeeded();
        // The share is taken after the source has accepted the call, so an unauthorized caller can't displace a backup.
        let snapshot_share =
            is_snapshot.then(|| self.snapshots.one_of(MAX_SNAPSHOTS, client, holder.clone()));
        let resources = CallResources {
            _shares: [stream_share, snapshot_share],
            _end_requests: end_requests,
        };
        let mut frames = frames(body, resources);
        let mut unread_bytes = purpose.stream_window_bytes() as usize;
        if !is_stream {
            let (start, end) = receive_start(&mut frames).await;
            unread_bytes = unread_bytes.min(Prefix::read(&start).map_or(0, Prefix::framed_length));
            let is_complete = start.len() <= SMALL_RESPONSE_BYTES;
            let start = stream::iter(
                (!start.is_empty())
                    .then(|| Frame::data(start))
                    .into_iter()
                    .chain(end),
            );
            if is_complete {
                return Response::from_parts(parts, body_of(start.boxed()));
            }
            frames = start.chain(frames).boxed();
        }
        // If the source limits the streams of a connection, responses that wait for clients may have half of them.
        let for_stream = connection
            .max_streams()
            .map_or(0, |max| MAX_WAITING_BYTES / (max as usize / 2).max(2));
        let size = |frame: &Frame<Bytes>| frame.data_ref().map_or(0, Bytes::len);
        let share = self.waiting_bytes.share(client, holder);
        // `renewals.rs` limits the open renewals. etcd responds to each in a frame of its own, and h2 would close the
        // shared connection if too many small frames stayed unread.
        let queue_bytes = if matches!(purpose, Purpose::Lease) {
            usize::MAX
        } else {
            QUEUE_BYTES
        };
        let limits = Limits {
            queue_bytes,
            unread_bytes: unread_bytes.max(for_stream),
            connection: Some(connection.channel.clone()),
        };
        let frames = ReadAhead::start(frames, size, limits, share);
        let reason = if is_snapshot {
            SNAPSHOT_REVOKED
        } else {
            REVOKED
        };
        let frames = frames.map(move |frame| {
            frame.unwrap_or_else(|Discarded| trailers(&Status::unavailable(reason)))
        });
        Response::from_parts(parts, body_of(frames.boxed()))
    }

    /// Takes one of the connection's streams for a call that may never end, if the source limits them.
    fn stream_share(
        &self,
        connection: &PooledChannel,
        purpose: Purpose,
        client: ClientId,
        holder: &Arc<Holder>,
    ) -> Option<Share> {
        let streams = match purpose {
            Purpose::Waiting => &self.waiting_streams,
            Purpose::Lease => &self.renewal_streams,
            Purpose::Call
            | Purpose::Bulk
            | Purpose::Relayed
            | Purpose::Upload
            | Purpose::Watch
            | Purpose::PacedWatch => return None,
        };
        Some(streams.one_of(connection.max_streams()? as usize, client, holder.clone()))
    }
}

/// Resources that a call holds until the source has sent its whole response.
struct CallResources {
    _shares: [Option<Share>; 2],
    /// Ends the requests, which would otherwise keep the stream open.
    _end_requests: Option<DropGuard>,
}

/// Returns whether the source lets the calls of a connection wait. A member does so while it is short of memory and the
/// connection has unread responses. Any response shows that it doesn't, even an error.
pub(super) async fn is_held_up(connection: &Channel) -> bool {
    let mut request = Request::new(Body::from(Prefix::encode(0).to_vec()));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(PROBE);
    request
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));

    tokio::time::timeout(CONNECT_TIMEOUT, send(connection, request))
        .await
        .is_err()
}

async fn send(
    connection: &Channel,
    request: Request<Body>,
) -> Result<Response<tonic::body::Body>, Status> {
    let mut request = request.map(tonic::body::Body::new);
    request.extensions_mut().clear();
    *request.version_mut() = http::Version::HTTP_2;
    Credentials::of(request.headers()).add_to(request.headers_mut());
    // The messages were decompressed, and the header of the response must be readable.
    for name in [
        HOST.as_str(),
        CONTENT_LENGTH.as_str(),
        "grpc-encoding",
        "grpc-accept-encoding",
    ] {
        request.headers_mut().remove(name);
    }
    let mut channel = connection.clone();
    let of_transport = |error: tonic::transport::Error| Status::from_error(Box::new(error));
    poll_fn(|cx| channel.poll_ready(cx))
        .await
        .map_err(of_transport)?;
    channel.call(request).await.map_err(of_transport)
}

/// Returns the status for a call whose outcome is unknown, because the connection to the source broke. Clients retry it
/// if that is safe.
fn interrupted(status: &Status) -> Status {
    // tonic enforces the forwarded timeout too, and calls its expiry a cancellation.
    let has_expired = status.message() == tonic::TimeoutExpired(()).to_string();
    match status.code() {
        code if has_expired || code == tonic::Code::DeadlineExceeded => {
            EtcdError::DeadlineExceeded.into()
        }
        tonic::Code::Cancelled => EtcdError::Canceled.into(),
        _ => EtcdError::TimeoutDueToConnectionLost.into(),
    }
}

/// Returns the frames of a response from the source. If the connection breaks, the call ends with a status instead of a
/// reset, which clients wouldn't retry.
fn frames(mut body: tonic::body::Body, resources: CallResources) -> Frames {
    Box::pin(stream! {
        let _resources = resources;
        while let Some(frame) = body.frame().await {
            match frame {
                Ok(frame) => {
                    yield frame.map_data(|data| {
                        if data.len() < COPIED_BYTES { Bytes::copy_from_slice(&data) } else { data }
                    });
                }
                Err(status) => {
                    yield trailers(&interrupted(&status));
                    return;
                }
            }
        }
    })
}

/// Receives data until there is more than [`SMALL_RESPONSE_BYTES`], or the response ends. Returns it, and any trailers.
async fn receive_start(frames: &mut Frames) -> (Bytes, Option<Frame<Bytes>>) {
    let mut start = BytesMut::new();
    while start.len() <= SMALL_RESPONSE_BYTES
        && let Some(frame) = frames.next().await
    {
        match frame.into_data() {
            Ok(data) => start.extend_from_slice(&data),
            Err(trailers) => return (start.freeze(), Some(trailers)),
        }
    }
    (start.freeze(), None)
}

fn body_of(frames: Frames) -> Body {
    messages::body(frames.map(Ok))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_timeout_is_not_reported_as_a_cancellation() {
        let expired = Status::from_error(Box::new(tonic::TimeoutExpired(())));
        assert_eq!(
            EtcdError::from_text(interrupted(&expired).message()),
            Some(EtcdError::DeadlineExceeded)
        );
    }
}
