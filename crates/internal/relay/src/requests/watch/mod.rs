//! Serves watches from the local store.
//!
//! The local watch service does almost everything. On the way to it, `requests.rs` asks the source for the permission
//! of each new watcher, and `decision.rs` lets the service refuse it at its place in the stream.
//!
//! Through `source.rs`, the service gets the events that the copy lacks: those before its history, and those of keys
//! without the prefix. If the source has compacted them, `gap.rs` asks it for the net changes.

mod decision;
mod gap;
mod requests;
mod source;

use std::sync::Arc;

use axum::body::Body;
use axum::middleware::Next;
use http::{Request, Response};
use stentor_client::raw::{CONNECTION_WINDOW_BYTES, Purpose};
use stentor_watch::engine::{Authority, RelaySource};

use self::decision::WatchPermission;
use self::requests::WatchRequests;
use self::source::CallerSource;
use super::credentials::WatchCaller;
use super::{RelayLayer, client_of};

/// Maximum number of watches of clients that apply backpressure at the source. If they all stall, they hold half of their
/// connection's window.
pub(super) const MAX_WITH_BACKPRESSURE: usize =
    (CONNECTION_WINDOW_BYTES / 2 / Purpose::PacedWatch.stream_window_bytes()) as usize;
const _: () = assert!(MAX_WITH_BACKPRESSURE > 0);

impl RelayLayer {
    /// Serves a watch call.
    pub(super) async fn watch(&self, request: Request<Body>, next: Next) -> Response<Body> {
        let (mut parts, body) = request.into_parts();
        // This only names the user in the list of watchers. The permissions come from `decision`.
        if let Some(user) = self.caller(&parts.headers).await {
            parts.extensions.insert(user);
        }

        let decision = Arc::<WatchPermission>::default();
        let caller = Arc::new(WatchCaller::of(&parts.headers));
        let source = CallerSource::new(self.clone(), caller.clone(), client_of(&parts.extensions));

        let extensions = &mut parts.extensions;
        extensions.insert::<Arc<dyn Authority>>(decision.clone());
        extensions.insert::<Arc<dyn RelaySource>>(Arc::new(source));

        let requests = WatchRequests::pass_on(self.clone(), caller, decision, body);
        next.run(Request::from_parts(parts, requests)).await
    }
}
