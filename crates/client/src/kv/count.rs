use stentor_conventions::debug_fields;
use stentor_proto::etcdserverpb::RangeRequest;

use crate::awaitable::awaitable;
use crate::kv::read_point::ReadPoint;
use crate::{Client, KeyRange, Result, Revision};

/// Request for the number of keys in a range; see [`Client::count`]. Await it to send it.
///
/// # Errors
/// Returns the errors of a read; [`Compacted`](crate::ErrorKind::Compacted) and
/// [`FutureRevision`](crate::ErrorKind::FutureRevision) with [`at`](Self::at).
///
/// # Cancel safety
/// Dropping the future cancels the request, which has no side effects.
#[derive(Clone)]
#[must_use = "a question is sent when it is awaited"]
pub struct Count {
    client: Client,
    range: KeyRange,
    at: Revision,
}

impl Client {
    /// Counts the keys in a range without transferring them.
    pub fn count(&self, range: KeyRange) -> Count {
        Count {
            client: self.clone(),
            range,
            at: Revision::ZERO,
        }
    }
}

impl Count {
    /// Counts the keys that existed at a revision.
    pub fn at(mut self, revision: Revision) -> Self {
        self.at = revision;
        self
    }

    async fn send(self) -> Result<u64> {
        let options = RangeRequest {
            count_only: true,
            ..RangeRequest::default()
        };

        ReadPoint::with_retries(self.at, async |mut point| {
            let mut count = 0;
            for part in self.range.parts() {
                let response = point.range(&self.client, &part, options.clone()).await?;
                count += u64::try_from(response.count).unwrap_or(0);
            }
            Ok(count)
        })
        .await
    }
}

awaitable!(Count::send -> u64);

debug_fields!(Count { range, at });
