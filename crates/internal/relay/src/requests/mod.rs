//! Decides for each call whether it is served locally or forwarded to the source, according to its row in
//! [`stentor_proto::grpc::methods`].
//!
//! | module | purpose |
//! |---|---|
//! | `forward` | passes calls to the source and back, as bytes |
//! | `read_ahead`, `shares` | keep a client that doesn't read from stopping the others |
//! | `logins` | throttles logins before they are forwarded |
//! | `write` | delays the response to a write until local reads see it |
//! | `permissions` | asks the source what a caller may read, and for its newest revision |
//! | `read` | serves ranges and read-only transactions from the local store |
//! | `watch` | serves watches locally, with events from the source if the copy lacks them |
//! | `users` | learns whom a token belongs to, for the audit log |
//! | `renewals` | forwards lease renewals, a bounded number at a time |
//! | `members` | lists the relay as the only member, and refuses to administer the source |

mod credentials;
mod forward;
mod logins;
mod members;
mod messages;
mod permissions;
mod read;
mod read_ahead;
mod renewals;
mod shares;
mod users;
mod watch;
mod write;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::middleware::{self, Next};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt as _;
use stentor_client::raw::Purpose;
use stentor_node::LoginThrottle;
use stentor_proto::EtcdError;
use stentor_proto::grpc::{Handling, methods};
use stentor_proto::relaypb::relay_server::RelayServer;
use stentor_transport::timeline;
use stentor_watch::engine::Hub;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::Routes;
use tonic::{Code, Status};

use self::permissions::Permissions;
use self::shares::Shares;
use self::users::Users;
use crate::relay::Relay;
use crate::service::RelayService;

/// Maximum size of a call's path and metadata in bytes. The source may react to larger ones by closing the connection,
/// which all clients share.
const MAX_METADATA_BYTES: usize = 16 << 10;

/// A response, or the relay's own refusal.
type CallResult = Result<Response<Body>, Status>;

/// A call with one request, which can be repeated at the source or at the local services.
struct Call {
    received: Request<Bytes>,
    next: Next,
}

impl Call {
    fn request(&self) -> Request<Body> {
        self.received.clone().map(Body::from)
    }

    async fn locally(&self) -> Response<Body> {
        self.next.clone().run(self.request()).await
    }
}

/// The calls of a relay's clients.
#[derive(Clone)]
pub struct Requests {
    relay: Arc<Relay>,
    permissions: Arc<Permissions>,
    users: Arc<Users>,
    logins: Arc<LoginThrottle>,
    /// Limits the watches of clients that apply backpressure at the source.
    backpressure: Arc<Semaphore>,
    /// Data from the source that waits for clients.
    waiting_bytes: Shares,
    /// Streams of the connections for waiting calls and for renewals, if the source limits them.
    waiting_streams: Shares,
    renewal_streams: Shares,
    /// Snapshots that the source is sending.
    snapshots: Shares,
    /// Task that asks the source about permissions. It ends with the last clone.
    _monitor: Arc<AbortOnDropHandle<()>>,
}

impl Requests {
    /// Creates the layer for the clients of `relay`. Call this within a runtime.
    pub fn new(relay: Arc<Relay>) -> Requests {
        let permissions = Permissions::new(&relay);
        Requests {
            _monitor: Arc::new(AbortOnDropHandle::new(tokio::spawn(
                permissions.clone().run(),
            ))),
            logins: LoginThrottle::for_relay(&relay.node().local),
            relay,
            permissions,
            users: Arc::default(),
            backpressure: Arc::new(Semaphore::new(watch::MAX_WITH_BACKPRESSURE)),
            waiting_bytes: Shares::default(),
            waiting_streams: Shares::default(),
            renewal_streams: Shares::default(),
            snapshots: Shares::default(),
        }
    }

    /// Waits until all calls can be served: the copy has caught up with the source, and it is known whether the source
    /// requires authentication. From then on, reads of the copy don't depend on the source. Cancel safe.
    pub fn ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.relay.ready().await;
            self.permissions.learned().await;
        })
    }

    /// Returns the relay.
    pub fn relay(&self) -> &Arc<Relay> {
        &self.relay
    }

    /// Wraps the services of the local member, so that they serve only what [`Handling`] leaves to them.
    /// `hub` has the watchers of these services.
    pub fn wrap(&self, routes: Routes, hub: &Arc<Hub>) -> Routes {
        self.relay.hub.get_or_init(|| Arc::downgrade(hub));
        let layer = middleware::from_fn_with_state(self.clone(), route);
        let routes = routes.add_service(RelayServer::new(RelayService {
            relay: self.relay.clone(),
            hub: hub.clone(),
        }));
        Routes::from(routes.into_axum_router().layer(layer))
    }

    /// Serves a call with one request.
    async fn serve_unary(
        &self,
        handling: Handling,
        request: Request<Body>,
        next: Next,
    ) -> CallResult {
        let (parts, body) = request.into_parts();
        // The transport limits the size of the message, and refuses a second one.
        let message = body
            .collect()
            .await
            .map_err(|error| Status::from_error(error.into()))?
            .to_bytes();
        let call = &Call {
            received: Request::from_parts(parts, message),
            next,
        };
        let forward = |purpose| self.forward(call.request(), purpose);
        match handling {
            Handling::Administration => {
                self.permissions
                    .administration(call.received.headers())
                    .await?;
                Ok(call.locally().await)
            }
            Handling::Range => self.range(call).await,
            Handling::Transaction => self.transaction(call).await,
            Handling::Write => self.write(call, Purpose::Call).await,
            Handling::WaitingWrite => self.write(call, Purpose::Waiting).await,
            Handling::Compaction => self.compact(call).await,
            Handling::Forward if call.received.uri().path() == logins::AUTHENTICATE => {
                self.log_in(call).await
            }
            Handling::Forward => Ok(forward(Purpose::Call).await),
            Handling::AccountChange => {
                let mut response = forward(Purpose::Call).await;
                // After an unknown outcome, which any client can cause, the periodic check notices the change.
                if messages::status(&mut response)
                    .await
                    .is_none_or(|status| status.code() == Code::Ok)
                {
                    self.permissions.accounts_changed().await;
                }
                Ok(response)
            }
            Handling::Refused => Err(self.refusal()),
            Handling::Alarm => self.alarm(call).await,
            Handling::MemberList => Ok(self.member_list()),
            Handling::Hash => self.hash(call.request()).await,
            Handling::ForwardLarge if call.received.uri().path() == forward::SNAPSHOT => {
                Ok(forward(Purpose::Bulk).await)
            }
            Handling::ForwardLarge => Ok(forward(Purpose::Relayed).await),
            Handling::ForwardStream => Ok(forward(Purpose::Waiting).await),
            Handling::Local | Handling::Watch | Handling::ForwardRenewals => {
                unreachable!("`route` has served {handling:?}")
            }
        }
    }

    /// Returns the hash of the source, but only if the copy equals it. A hash of the copy would be comparable with no
    /// other.
    async fn hash(&self, request: Request<Body>) -> CallResult {
        self.permissions.administration(request.headers()).await?;
        if !self.relay.verification.repeat().await {
            return Err(match self.relay.is_copy_given_up() {
                true => {
                    Status::data_loss("stentor: the copy of this relay differs from its source")
                }
                false => EtcdError::NoLeader.into(),
            });
        }
        Ok(self.forward(request, Purpose::Call).await)
    }
}

/// Returns the size of a call's head. HTTP/2 counts 32 bytes for each field, in addition to its name and value.
fn metadata_bytes(uri: &http::Uri, headers: &HeaderMap) -> usize {
    let fields = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + 32);
    fields.sum::<usize>() + uri.query().map_or(0, str::len)
}

async fn route(
    State(requests): State<Requests>,
    request: Request<Body>,
    next: Next,
) -> Response<Body> {
    if let Some(user) = requests.users.known(request.headers()) {
        timeline::set_user(user);
    }

    // The local services refuse methods that they don't know.
    match methods::find(request.uri().path()).map_or(Handling::Local, |method| method.relay) {
        Handling::Local => next.run(request).await,
        _ if metadata_bytes(request.uri(), request.headers()) > MAX_METADATA_BYTES => {
            let text =
                format!("stentor: a relay accepts at most {MAX_METADATA_BYTES} bytes of metadata");
            Status::invalid_argument(text).into_http()
        }
        Handling::Watch => requests.watch(request, next).await,
        Handling::ForwardRenewals => requests.renewals(request),
        handling => requests
            .serve_unary(handling, request, next)
            .await
            .unwrap_or_else(Status::into_http),
    }
}
