//! Forwards writes, and delays their responses until the local store has them: the caller's next read then sees its
//! own write, even if it is serializable.

use std::time::Duration;

use axum::body::Body;
use http::Response;
use stentor_client::raw::Purpose;
use stentor_proto::etcdserverpb::CompactionRequest;
use stentor_proto::{EtcdError, Revision};
use stentor_transport::timeline::{self, CallStep};

use super::messages::{self, header_revision};
use super::{CallResult, RelayLayer, UnaryCall};

/// Maximum time for which a response is delayed. The call then fails with an unknown outcome, as on a member that can't
/// apply a committed write in time.
const MAX_DELAY: Duration = Duration::from_secs(7);

/// Size in bytes above which a write avoids the connection for small calls, so that the checks before linearizable reads
/// don't queue behind it. This is one HTTP/2 frame.
const SMALL_WRITE_BYTES: usize = 16 << 10;

impl RelayLayer {
    /// Forwards a write.
    pub(super) async fn write(&self, call: &UnaryCall, purpose: Purpose) -> CallResult {
        let purpose = match purpose {
            Purpose::Call if call.received.body().len() > SMALL_WRITE_BYTES => Purpose::Upload,
            purpose => purpose,
        };

        let mut response = self.forward(call.request(), purpose).await;
        self.wait_for_revision(&mut response).await?;
        Ok(response)
    }

    /// Forwards a compaction. If it succeeds, reads of the removed history fail here as they do at the source.
    pub(super) async fn compact(&self, call: &UnaryCall) -> CallResult {
        let mut response = self.forward(call.request(), Purpose::Call).await;
        let has_succeeded = self.wait_for_revision(&mut response).await?;

        if has_succeeded
            && let Some(CompactionRequest { revision, .. }) = messages::decode(call.received.body())
            && let Some(revision) = Revision::new(revision)
        {
            self.relay.source_was_compacted(revision).await;
        }
        Ok(response)
    }

    /// Waits until the local store has the revision of a response. Returns whether the write is known to have
    /// succeeded.
    async fn wait_for_revision(&self, response: &mut Response<Body>) -> Result<bool, EtcdError> {
        let Some(revision) =
            messages::peek(response, |frame| header_revision(frame.data_ref()?)).await
        else {
            return Ok(false);
        };

        let _step = timeline::enter(CallStep::Copy);
        tokio::time::timeout(MAX_DELAY, self.relay.reached(revision))
            .await
            .map_err(|_| EtcdError::Timeout)?;
        Ok(true)
    }
}
