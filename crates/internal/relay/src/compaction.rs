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
use crate::source::Source;

/// Time between two checks.
const INTERVAL: Duration = Duration::from_secs(5);

/// Compacts the copy whenever the source was compacted.
pub(crate) async fn run(relay: &Relay) -> Infallible {
    loop {
        sleep(INTERVAL).await;
        let floor = relay.floor();
        match oldest_revision(relay.source(), floor).await {
            Ok(oldest) if oldest > floor => relay.source_was_compacted(oldest).await,
            Ok(_) => {}
            // Copying changes has the same problem and reports it.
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
pub(crate) async fn oldest_revision(source: &Source, from: Revision) -> Result<Revision> {
    let mut oldest = from;
    // Repeats if the source was compacted again during the search.
    while !source.has_revision(oldest).await? {
        let mut missing = oldest;
        oldest = source.newest().await?.revision();
        while missing.next() < oldest {
            let middle =
                Revision::new(missing.get() + (oldest.get() - missing.get()) / 2).unwrap_or(oldest);
            match source.has_revision(middle).await? {
                true => oldest = middle,
                false => missing = middle,
            }
        }
    }
    Ok(oldest)
}
