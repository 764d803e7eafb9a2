//! Waits for events that may never happen.

use std::future::pending;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Waits until `find` finds something in a watched value, and returns that. Cancel safe.
///
/// If the sender is dropped first, this never returns: the member has ended, which callers learn in other ways.
pub(crate) async fn until_found<T, R>(
    mut watched: watch::Receiver<T>,
    find: impl Fn(&T) -> Option<R>,
) -> R {
    let found = match watched.wait_for(|value| find(value).is_some()).await {
        Ok(value) => find(&value),
        Err(_) => None,
    };

    match found {
        Some(found) => found,
        None => pending().await,
    }
}

/// Like [`until_found`], for a condition.
pub(crate) async fn until<T>(mut watched: watch::Receiver<T>, holds: impl Fn(&T) -> bool) {
    if watched.wait_for(holds).await.is_err() {
        pending().await
    }
}

/// Sleeps until an instant, or for ever if there is none. Cancel safe.
pub(crate) async fn until_instant(instant: Option<Instant>) {
    match instant {
        Some(instant) => sleep_until(instant).await,
        None => pending().await,
    }
}
