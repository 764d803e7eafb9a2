//! Applies the compactions of the source to the copy.
//!
//! The protocol doesn't announce compactions, so the relay periodically checks whether the source still has the oldest
//! revision of the copy.

use std::convert::Infallible;
use std::time::Duration;

use stentor_client::Result;
use stentor_proto::Revision;
use tokio::time::sleep;
use tracing::debug;

use crate::relay::Relay;
use crate::source::SourceCluster;

/// Time between two checks.
const INTERVAL: Duration = Duration::from_secs(5);

/// Compacts the copy whenever the source was compacted.
pub(crate) async fn run(relay: &Relay) -> Infallible {
    loop {
        sleep(INTERVAL).await;

        let oldest_here = relay.oldest_readable_revision();
        match oldest_revision(relay.source(), oldest_here).await {
            Ok(oldest) if oldest > oldest_here => relay.source_was_compacted(oldest).await,
            Ok(_) => {}
            // The task that copies changes meets the same error, and logs it as a warning.
            Err(error) => debug!(
                error = format_args!("{error:#}"),
                "can't check whether the source was compacted"
            ),
        }
    }
}

/// Returns the first revision from `from` on at which the source can be read.
///
/// This is a binary search with reads. A watch reports the compacted revision directly, but a member that is behind may
/// accept it and then send nothing.
pub(crate) async fn oldest_revision(source: &SourceCluster, from: Revision) -> Result<Revision> {
    if source.has_revision(from).await? {
        return Ok(from);
    }

    // A skipped revision can't be read either, so the search counts only the others.
    let skips = source.skips().await?;
    let mut compacted = from;
    // Repeat the search if the source was compacted again in the meantime.
    loop {
        let mut oldest = source.newest().await?.revision();
        while let distance @ 2.. = skips.count(compacted, oldest) {
            let middle = skips.step(compacted, distance.cast_signed() / 2);
            if source.has_revision(middle).await? {
                oldest = middle;
            } else {
                compacted = middle;
            }
        }

        // The end of a skip has no changes, so the search passes over it.
        let before = oldest.previous();
        if before > compacted && skips.lead_to(before) && source.has_revision(before).await? {
            return Ok(before);
        }
        if source.has_revision(oldest).await? {
            return Ok(oldest);
        }
        compacted = oldest;
    }
}
