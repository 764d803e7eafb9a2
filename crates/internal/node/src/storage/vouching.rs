//! Whether a member can rule out that it runs on an older copy of its data. See docs/design/rollbacks.md.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tracing::warn;

use super::BootMarker;

/// Knows whether this member *vouches*: its log has every committed entry that it has ever acknowledged.
pub(crate) struct Vouching {
    marker: Arc<dyn BootMarker>,
    vouches: AtomicBool,
}

impl Vouching {
    /// Continues with what the last run has known, if that still holds.
    pub(crate) fn resume(marker: Arc<dyn BootMarker>) -> Vouching {
        Vouching {
            vouches: marker.is_set().into(),
            marker,
        }
    }

    pub(crate) fn vouches(&self) -> bool {
        self.vouches.load(Ordering::Relaxed)
    }

    /// Lets this run vouch from now on, and later runs in the same boot. Call it once the log is new, or has an entry
    /// that was committed in this run after the leader's epoch.
    pub(crate) fn begin(&self) {
        if !self.vouches.swap(true, Ordering::Relaxed)
            && let Err(error) = self.marker.set()
        {
            warn!(%error, "can't write the boot marker: revisions may be skipped after a restart, which is harmless");
        }
    }
}
