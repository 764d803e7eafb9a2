//! What this member has last heard from the source.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use stentor_node::SourceStatus;

/// Results of calls to the source, which the member reports in response headers and to other members.
#[derive(Debug, Default)]
pub(crate) struct Contact {
    /// Newest known term of the source; 0 if there is none.
    term: AtomicU64,
    /// True if the source has answered the last periodic call.
    is_reachable: AtomicBool,
}

impl Contact {
    pub(crate) fn saw_term(&self, term: u64) {
        self.term.fetch_max(term, Ordering::Relaxed);
    }

    pub(crate) fn set_reachable(&self, is_reachable: bool) {
        self.is_reachable.store(is_reachable, Ordering::Relaxed);
    }
}

impl SourceStatus for Contact {
    fn term(&self) -> Option<u64> {
        Some(self.term.load(Ordering::Relaxed)).filter(|term| *term > 0)
    }

    fn is_reachable(&self) -> bool {
        self.is_reachable.load(Ordering::Relaxed)
    }
}
