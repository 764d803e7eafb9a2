use stentor_conventions::debug_fields;
use stentor_proto::etcdserverpb::CompactionRequest;

use crate::awaitable::awaitable;
use crate::transport::{Purpose, RetryRule};
use crate::{Client, ErrorKind, Result, Revision};

/// Compaction request; see [`Client::compact`]. Await it to send it.
///
/// # Errors
/// Returns [`Compacted`](crate::ErrorKind::Compacted) if a later revision was compacted before,
/// [`FutureRevision`](crate::ErrorKind::FutureRevision), and the errors of a read. The call is retried if no response
/// arrives.
///
/// # Cancel safety
/// If the future is dropped, the compaction may or may not have been applied.
#[derive(Clone)]
#[must_use = "a compaction is sent when it is awaited"]
pub struct Compact {
    client: Client,
    request: CompactionRequest,
}

impl Client {
    /// Removes the history before a revision to free its space. Reads and watches below that revision then fail with
    /// [`Compacted`](crate::ErrorKind::Compacted).
    pub fn compact(&self, revision: Revision) -> Compact {
        let request = CompactionRequest {
            revision: revision.get(),
            physical: false,
        };
        Compact {
            client: self.clone(),
            request,
        }
    }
}

impl Compact {
    /// Waits until the space is free, without a time limit. The call timeout applies only until a server has received
    /// the request.
    pub fn physical(mut self) -> Self {
        self.request.physical = true;
        self
    }

    async fn send(self) -> Result<()> {
        let core = &self.client.core;
        let mut timeouts = core.timeouts();
        if self.request.physical {
            timeouts = timeouts.only_for_sending();
        }

        let call = core.call_within(timeouts, Purpose::Call, RetryRule::Always, self.request);
        match call.await {
            Ok(_) => Ok(()),
            // An earlier attempt has compacted the revision, or another client has in the meantime.
            Err(error) if error.attempts() > 1 && error.kind() == ErrorKind::Compacted => Ok(()),
            Err(error) => Err(error),
        }
    }
}

awaitable!(Compact::send -> ());

debug_fields!(Compact { request });
