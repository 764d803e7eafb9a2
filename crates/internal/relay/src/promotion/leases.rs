//! Reads the leases of the source, which takes one call for each.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use stentor_client::raw::{Client, Result};
use stentor_proto::etcdserverpb::{LeaseLeasesRequest, LeaseTimeToLiveRequest};
use stentor_proto::storagepb::LeaseRecord;
use tokio::time::Instant;

use super::CONCURRENT_CALLS;

/// Maximum time for reading leases again while writes wait.
const REFRESH_TIME: Duration = Duration::from_millis(300);

/// Leases by id.
pub(super) type Leases = BTreeMap<i64, LeaseRecord>;

/// Reads all leases. Those in `known` are read again only for [`REFRESH_TIME`]. The rest of them get their full TTL,
/// since they may have been renewed.
pub(super) async fn read(source: &Client, known: &Leases) -> Result<Leases> {
    let deadline = Instant::now() + REFRESH_TIME;
    let mut ids: Vec<i64> = source.call(LeaseLeasesRequest {}).await?.leases.iter().map(|lease| lease.id).collect();
    // New leases come first, followed by those that a full TTL would extend most.
    ids.sort_by_cached_key(|id| known.get(id).map(|lease| Reverse(lease.ttl_seconds - lease.remaining_seconds)));
    let read = stream::iter(ids).map(|id| async move {
        match known.get(&id).filter(|_| Instant::now() >= deadline) {
            Some(lease) => Ok(Some(LeaseRecord { remaining_seconds: 0, ..*lease })),
            None => read_one(source, id).await,
        }
    });
    let found = |lease: Option<LeaseRecord>| future::ok(lease.map(|lease| (lease.id, lease)));
    read.buffer_unordered(CONCURRENT_CALLS).try_filter_map(found).try_collect().await
}

/// Returns `None` if the lease no longer exists.
async fn read_one(source: &Client, id: i64) -> Result<Option<LeaseRecord>> {
    let lease = source.call(LeaseTimeToLiveRequest { id, keys: false }).await?;
    Ok((lease.granted_ttl > 0).then(|| LeaseRecord {
        id,
        ttl_seconds: lease.granted_ttl,
        // The source rounds down, and a lease must not end early.
        remaining_seconds: lease.ttl.saturating_add(1).clamp(1, lease.granted_ttl),
        ..LeaseRecord::default()
    }))
}
