//! Decides for each call whether it is answered locally or forwarded to the source, according to its row in
//! [`stentor_grpc::methods`].
//!
//! | module | purpose |
//! |---|---|
//! | `forward` | passes calls to the source and back, as bytes |
//! | `write` | holds the answer of a write back until local reads see it |
//! | `permissions` | asks the source what a caller may read, and for its newest revision |
//! | `read` | answers ranges and read-only transactions from the local store |
//! | `watch` | serves watches locally, with events from the source if the copy lacks them |
//! | `takeover`, `streams` | move calls and streams to the local services during a promotion |

mod credentials;
mod forward;
mod messages;
mod permissions;
mod read;
mod streams;
mod takeover;
mod watch;
mod write;

use std::fmt;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::middleware::{self, Next};
use futures::future::BoxFuture;
use http::{Request, Response};
use stentor_client::raw::Purpose;
use stentor_grpc::{Handling, methods};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tonic::service::Routes;

use self::permissions::Permissions;
use crate::relay::Relay;

/// The calls of a relay's clients.
#[derive(Clone)]
pub struct Requests {
    relay: Arc<Relay>,
    pub(crate) permissions: Arc<Permissions>,
    /// Task that notices changed permissions. It ends with the last clone.
    _monitor: Arc<AbortOnDropHandle<()>>,
}

impl Requests {
    /// Creates the layer for the clients of `relay`. Call this within a runtime.
    pub fn new(relay: Arc<Relay>) -> Requests {
        let permissions = Arc::new(Permissions::new(relay.source().clone(), relay.contact.clone()));
        let (monitored, promotion) = (permissions.clone(), relay.node().promotion.clone());
        let monitor = AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::select! {
                () = monitored.monitor() => {}
                () = promotion.promoted() => {}
            }
        }));
        Requests { relay, permissions, _monitor: Arc::new(monitor) }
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
    pub fn wrap(&self, routes: Routes) -> Routes {
        let layer = middleware::from_fn_with_state(self.clone(), answer);
        Routes::from(routes.into_axum_router().layer(layer))
    }

    /// Answers a call before a promotion.
    async fn as_relay(&self, handling: Handling, request: Request<Body>, next: Next) -> Response<Body> {
        let source = self.relay.source();
        match handling {
            Handling::Local => next.run(request).await,
            Handling::Administration => match self.permissions.administration(request.headers()).await {
                Ok(()) => next.run(request).await,
                Err(refusal) => refusal.into_http(),
            },
            Handling::Range => self.range(request, next).await,
            Handling::Transaction => self.transaction(request, next).await,
            Handling::Watch => self.watch(request, next).await,
            Handling::Write | Handling::WaitingWrite => self.write(request).await,
            Handling::Compaction => self.compact(request).await,
            Handling::Forward | Handling::AccountChange => forward::call(source, request, Purpose::Call).await,
            Handling::ForwardLarge => forward::call(source, request, Purpose::Bulk).await,
            Handling::ForwardRenewals | Handling::ForwardStream => self.stream(handling, request, next),
        }
    }
}

impl fmt::Debug for Requests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Requests").finish_non_exhaustive()
    }
}

async fn answer(State(requests): State<Requests>, request: Request<Body>, next: Next) -> Response<Body> {
    // The local services refuse methods that they don't know.
    match methods::find(request.uri().path()).map_or(Handling::Local, |method| method.relay) {
        Handling::Local => next.run(request).await,
        _ if requests.relay.promotion().is_promoted() => requests.as_promoted(request, next).await,
        // Streams handle a promotion by themselves.
        handling @ (Handling::Watch | Handling::ForwardRenewals | Handling::ForwardStream) => {
            requests.as_relay(handling, request, next).await
        }
        handling => requests.across_promotion(handling, request, next).await.unwrap_or_else(Status::into_http),
    }
}
