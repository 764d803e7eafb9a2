//! Decides for each call whether it is answered locally or forwarded to the source, according to its row in
//! [`stentor_proto::grpc::methods`].
//!
//! | module | purpose |
//! |---|---|
//! | `forward` | passes calls to the source and back, as bytes |
//! | `read_ahead`, `shares` | keep a client that doesn't read from stopping the others |
//! | `logins` | throttles logins before they are forwarded |
//! | `write` | holds the answer of a write back until local reads see it |
//! | `permissions` | asks the source what a caller may read, and for its newest revision |
//! | `read` | answers ranges and read-only transactions from the local store |
//! | `watch` | serves watches locally, with events from the source if the copy lacks them |
//! | `users` | learns whom a token belongs to, for the audit log |
//! | `takeover`, `streams` | move calls and streams to the local services during a promotion |

mod credentials;
mod forward;
mod logins;
mod messages;
mod permissions;
mod read;
mod read_ahead;
mod shares;
mod streams;
mod takeover;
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
use stentor_client::raw::Purpose;
use stentor_node::LoginThrottle;
use stentor_proto::EtcdError;
use stentor_proto::grpc::{Handling, methods};
use stentor_watch::Hub;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::service::Routes;

use self::permissions::Permissions;
use self::shares::Shares;
use self::users::Users;
use crate::alarm;
use crate::promotion::{Promoter, PromotionSettings};
use crate::relay::Relay;

/// Maximum size of a call's path and metadata in bytes. The source may answer larger ones by closing the connection,
/// which all clients share.
const MAX_METADATA_BYTES: usize = 16 << 10;

/// A response, or the relay's own refusal.
type Answer = Result<Response<Body>, Status>;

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
    pub(crate) permissions: Arc<Permissions>,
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
    pub(crate) promoter: Option<Arc<Promoter>>,
    /// Task that asks the source about permissions. It ends with the last clone.
    _monitor: Arc<AbortOnDropHandle<()>>,
}

impl Requests {
    /// Creates the layer for the clients of `relay`. Call this within a runtime.
    pub fn new(relay: Arc<Relay>) -> Requests {
        let permissions = Permissions::new(&relay);
        Requests {
            _monitor: Arc::new(AbortOnDropHandle::new(tokio::spawn(permissions.clone().run()))),
            logins: LoginThrottle::for_relay(&relay.node().local),
            relay,
            permissions,
            users: Arc::default(),
            backpressure: Arc::new(Semaphore::new(watch::MAX_WITH_BACKPRESSURE)),
            waiting_bytes: Shares::default(),
            waiting_streams: Shares::default(),
            renewal_streams: Shares::default(),
            snapshots: Shares::default(),
            promoter: None,
        }
    }

    /// Lets clients promote the relay.
    #[must_use]
    pub fn with_promotion(self, settings: PromotionSettings) -> Requests {
        // The clone has no promoter, so the task doesn't keep itself alive.
        let promoter = Promoter::start(self.clone(), settings);
        Requests { promoter: Some(Arc::new(promoter)), ..self }
    }

    /// Waits until all calls can be answered: the copy has caught up with the source, and it is known whether the source
    /// requires authentication. From then on, reads of the copy don't depend on the source. Cancel safe.
    pub fn ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.relay.ready().await;
            tokio::select! {
                () = self.permissions.learned() => {}
                () = self.relay.promotion().promoted() => {}
            }
        })
    }

    /// Returns the relay.
    pub fn relay(&self) -> &Arc<Relay> {
        &self.relay
    }

    /// Wraps the services of the local member, so that they answer only what [`Handling`] leaves to them.
    /// `hub` has the watchers of these services.
    pub fn wrap(&self, routes: Routes, hub: &Arc<Hub>) -> Routes {
        self.relay.hub.get_or_init(|| Arc::downgrade(hub));
        let layer = middleware::from_fn_with_state(self.clone(), answer);
        Routes::from(routes.into_axum_router().layer(layer))
    }

    /// Answers a call before a promotion.
    async fn as_relay(&self, handling: Handling, call: &Call) -> Answer {
        let forward = |purpose| self.forward(call.request(), purpose);
        match handling {
            Handling::Administration => {
                self.permissions.administration(call.received.headers()).await?;
                Ok(call.locally().await)
            }
            Handling::Range => self.range(call).await,
            Handling::Transaction => self.transaction(call).await,
            Handling::Write => self.write(call, Purpose::Call).await,
            Handling::WaitingWrite => self.write(call, Purpose::Waiting).await,
            Handling::Compaction => self.compact(call).await,
            Handling::Forward if call.received.uri().path() == logins::AUTHENTICATE => self.log_in(call).await,
            Handling::Forward | Handling::AccountChange => Ok(forward(Purpose::Call).await),
            Handling::ForwardRead => {
                self.relay.ensure_unfenced(alarm::MAX_AGE).await?;
                Ok(forward(Purpose::Call).await)
            }
            Handling::Grant => {
                let layer = self.clone();
                Ok(messages::inspect(forward(Purpose::Call).await, move |message| layer.note_lease(message)))
            }
            Handling::Hash => self.hash(call.request()).await,
            Handling::ForwardLarge => Ok(forward(Purpose::Bulk).await),
            Handling::Local | Handling::Watch | Handling::ForwardRenewals | Handling::ForwardStream => {
                unreachable!("`answer` has served {handling:?}")
            }
        }
    }

    /// Returns the hash of the source, but only if the copy equals it. A hash of the copy would be comparable with no
    /// other.
    async fn hash(&self, request: Request<Body>) -> Answer {
        self.permissions.administration(request.headers()).await?;
        if !self.relay.verification.repeat().await {
            return Err(match self.relay.is_copy_given_up() {
                true => Status::data_loss("stentor: the copy of this relay differs from its source"),
                false => EtcdError::NoLeader.into(),
            });
        }
        Ok(self.forward(request, Purpose::Call).await)
    }
}

/// Returns the size of a call's head. HTTP/2 counts 32 bytes for each field, in addition to its name and value.
fn metadata_bytes(uri: &http::Uri, headers: &HeaderMap) -> usize {
    let fields = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32);
    fields.sum::<usize>() + uri.query().map_or(0, str::len)
}

async fn answer(State(requests): State<Requests>, mut request: Request<Body>, next: Next) -> Response<Body> {
    // The local services refuse methods that they don't know.
    match methods::find(request.uri().path()).map_or(Handling::Local, |method| method.relay) {
        Handling::Local => {
            // `RelayService` needs this.
            request.extensions_mut().insert(requests);
            next.run(request).await
        }
        _ if requests.relay.promotion().is_promoted() => requests.as_promoted(request, next).await,
        _ if metadata_bytes(request.uri(), request.headers()) > MAX_METADATA_BYTES => {
            let text = format!("stentor: a relay accepts at most {MAX_METADATA_BYTES} bytes of metadata");
            Status::invalid_argument(text).into_http()
        }
        // Streams handle a promotion by themselves.
        Handling::Watch => requests.watch(request, next).await,
        Handling::ForwardRenewals => requests.stream(Purpose::Lease, request, next),
        Handling::ForwardStream => requests.stream(Purpose::Waiting, request, next),
        handling => requests.across_promotion(handling, request, next).await.unwrap_or_else(Status::into_http),
    }
}
