//! Advances the revision of a copy where no event does.
//!
//! If the copy has only the keys with a prefix, changes of other keys create revisions too. So do the skips of the
//! source. The watch learns of both only by progress notifications.

use std::convert::Infallible;
use std::time::Duration;

use stentor_client::raw::Purpose;
use stentor_client::{KeyRange, WatchControl};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::StatusRequest;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::relay::Relay;
use crate::source::SourceCluster;

/// Time between progress requests while no call waits for a revision.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

// An idle source must not count as silent.
const _: () = assert!(IDLE_INTERVAL.as_millis() < crate::lag::MAX_SILENCE.as_millis());

/// Time after which a progress request is repeated. etcd ignores it while a watcher of the stream is behind, and a
/// member that is behind responds with an older revision.
pub(crate) const REPEAT_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum time for a member of the source to report its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the keys to watch at the source: the prefix, or all keys if the source's progress notifications are
/// unreliable. Waits while the source is unavailable.
pub(crate) async fn watched_keys(source: &SourceCluster) -> KeyRange {
    if source.prefix().is_empty() {
        return source.keys();
    }

    match source_version(source).await {
        Some(version) if !has_reliable_progress(&version) => {
            warn!(
                version,
                "this etcd has unreliable progress notifications, so the relay watches all keys and needs \
                 permission for them: upgrade to 3.4.31 or 3.5.13 to transfer only those with --prefix"
            );
            KeyRange::all()
        }
        _ => source.keys(),
    }
}

/// Returns the version of a member of the source. Returns `None` if that requires authentication, which implies a
/// recent version.
async fn source_version(source: &SourceCluster) -> Option<String> {
    loop {
        let connection = source.client().pooled_channel(Purpose::Call).await;
        let mut maintenance = MaintenanceClient::new(connection.channel.clone());

        match timeout(VERSION_TIMEOUT, maintenance.status(StatusRequest {})).await {
            Ok(Ok(status)) => return Some(status.into_inner().version),
            Ok(Err(status)) => match EtcdError::from_text(status.message()) {
                Some(EtcdError::UserEmpty | EtcdError::PermissionDenied) => return None,
                _ => drop(connection.failed(&status)),
            },
            Err(_) => {}
        }

        sleep(IDLE_INTERVAL).await;
    }
}

/// Returns whether progress requests work. Older versions may respond ahead of events, or stop responding on a stream.
fn has_reliable_progress(version: &str) -> bool {
    let mut numbers = version
        .split(['.', '-', '+'])
        .map(|number| number.parse::<u32>().unwrap_or(0));
    let version: [u32; 3] = std::array::from_fn(|_| numbers.next().unwrap_or(0));

    version >= [3, 5, 13] || ([3, 4, 31]..[3, 5, 0]).contains(&version)
}

/// Requests progress notifications for the watch of the copy: at once if a call waits for a revision, and otherwise
/// periodically. Calls that wait at the same time share a request.
pub(crate) async fn request_progress(relay: &Relay, watch: WatchControl) -> Infallible {
    if relay.source().prefix().is_empty() {
        match request_progress_past_skips(relay, watch).await {}
    }

    loop {
        let awaited = timeout(IDLE_INTERVAL, relay.next_awaited_revision()).await;
        watch.request_progress();
        if let Ok(revision) = awaited {
            let _ = timeout(REPEAT_INTERVAL, relay.reached(revision)).await;
        }
    }
}

/// Like [`request_progress`], for a copy of all keys. Its events show every revision but the end of a skip, so it asks
/// only if it is behind and doesn't advance.
async fn request_progress_past_skips(relay: &Relay, watch: WatchControl) -> Infallible {
    let mut status = relay.status();
    loop {
        // The sender lives as long as the relay.
        let _ = status
            .wait_for(|status| status.source_revision > relay.revision())
            .await;

        let before = relay.revision();
        sleep(REPEAT_INTERVAL).await;
        // A source without epochs never skips.
        if relay.revision() == before && relay.node().view().epoch() != 0 {
            watch.request_progress();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_of_old_and_unknown_versions_is_not_used() {
        for version in ["3.4.31", "3.5.13", "3.6.0", "3.7.1-rc.0", "4.0.0"] {
            assert!(has_reliable_progress(version), "{version}");
        }
        for version in ["3.3.40", "3.4.30", "3.5.0", "3.5.12", "", "unknown"] {
            assert!(!has_reliable_progress(version), "{version}");
        }
    }
}
