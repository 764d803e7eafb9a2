//! Serves ranges and read-only transactions from the local store.
//!
//! A linearizable read waits until the local store has reached a revision that the source confirmed after the read
//! arrived. What the local store can't serve in time, or not at all, is forwarded. So is every linearizable read
//! while the copy is not verified.

use std::time::Duration;

use http::HeaderValue;
use stentor_client::raw::Purpose;
use stentor_mvcc::internal::txn;
use stentor_node::Consistency;
use stentor_proto::etcdserverpb::request_op;
use stentor_proto::etcdserverpb::{RangeRequest, TxnRequest};
use stentor_proto::{EtcdError, KeyInterval, Revision};
use stentor_transport::timeline::{self, Step};
use tokio::time::timeout;
use tonic::Status;

use super::credentials::Credentials;
use super::permissions::{MAX_RANGES, UNVERIFIED, WireRange};
use super::{Call, CallResult, Requests, messages};

/// Maximum time for the local store to reach the revision of a linearizable read, which is then forwarded.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Ranges and consistency of a read, which determine the checks before it.
struct Read {
    ranges: Vec<WireRange>,
    consistency: Consistency,
    /// The lowest and the highest revision that it names explicitly.
    revisions: Vec<Revision>,
}

impl Requests {
    /// Serves a call of `Range` or `RangeStream`.
    pub(super) async fn range(&self, call: &Call) -> CallResult {
        let range = messages::decode::<RangeRequest>(call.received.body());
        let read = range
            .filter(|range| !range.key.is_empty())
            .map(|range| Read {
                revisions: named_revision(&range).into_iter().collect(),
                ranges: vec![(range.key, range.range_end)],
                consistency: Consistency::from_serializable(range.serializable),
            });
        self.read(call, read).await
    }

    /// Serves a transaction that only reads, and forwards any other.
    pub(super) async fn transaction(&self, call: &Call) -> CallResult {
        // A decoded transaction can be a hundred times larger than its message, so it isn't kept while the call waits.
        let read = messages::decode::<TxnRequest>(call.received.body()).map(|request| {
            txn::is_read_only(&request).then(|| Read {
                consistency: Consistency::from_serializable(txn::is_serializable(&request)),
                revisions: revisions(&request),
                ranges: ranges(request),
            })
        });
        match read {
            Some(None) => self.write(call, Purpose::Call).await,
            read => self.read(call, read.flatten()).await,
        }
    }

    /// Serves a read. `None` means that it is invalid, which the local service reports.
    async fn read(&self, call: &Call, read: Option<Read>) -> CallResult {
        let Some(read) = read else {
            return Ok(call.locally().await);
        };
        let is_linearizable = read.consistency == Consistency::Linearizable;
        let is_usable = self.relay.status().borrow().is_ready && !self.relay.is_copy_given_up();
        if is_usable
            && self.is_in_copy(&read)
            && (!is_linearizable || self.relay.verification.is_verified())
            && self
                .prepare(&Credentials::of(call.received.headers()), &read)
                .await?
        {
            let response = call.locally().await;
            // The source may have history that was compacted here.
            let refusal = Status::from_header_map(response.headers());
            if refusal.is_none_or(|refusal| refusal.message() != EtcdError::Compacted.text()) {
                return Ok(response);
            }
        }
        let mut response = self.forward(call.request(), Purpose::Relayed).await;
        if !self.relay.verification.is_verified() {
            response
                .headers_mut()
                .insert(UNVERIFIED, HeaderValue::from_static("true"));
        }
        Ok(response)
    }

    /// Returns whether the copy has the keys and the history for a read, and one check covers its permissions.
    fn is_in_copy(&self, read: &Read) -> bool {
        let is_copied = |(key, end): &WireRange| {
            self.relay
                .source()
                .is_copied(&KeyInterval::from_wire(key.clone(), end.clone()))
        };
        read.ranges.len() <= MAX_RANGES
            && read.ranges.iter().all(is_copied)
            && read
                .revisions
                .iter()
                .all(|revision| *revision >= self.relay.floor())
    }

    /// Checks the permissions for a read, and waits until the local store can serve it. Returns false if the source has
    /// to serve it instead.
    async fn prepare(&self, caller: &Credentials, read: &Read) -> Result<bool, Status> {
        let _step = timeline::enter(Step::Source);
        if read.consistency == Consistency::Serializable {
            self.permissions.permit(caller, &read.ranges).await?;
            return Ok(read
                .revisions
                .iter()
                .all(|revision| *revision <= self.relay.revision()));
        }
        // The copy learns of compactions only after some seconds.
        let is_kept = async {
            let Some(oldest) = read.revisions.iter().min() else {
                return Ok(true);
            };
            Ok(matches!(
                timeout(
                    CATCH_UP_TIMEOUT,
                    Box::pin(self.relay.source().has_revision(*oldest))
                )
                .await,
                Ok(Ok(true))
            ))
        };
        let (has_caught_up, is_kept) =
            tokio::try_join!(self.catch_up(caller, &read.ranges), is_kept)?;
        Ok(has_caught_up && is_kept && self.relay.verification.is_verified())
    }

    /// Checks the permissions for some ranges, and waits until the local store has every write that was acknowledged
    /// before. Returns false if that takes too long, or if the source may have another history than the copy.
    pub(super) async fn catch_up(
        &self,
        caller: &Credentials,
        ranges: &[WireRange],
    ) -> Result<bool, Status> {
        // Read this before asking, since the copy may overtake the response.
        let copied = self.relay.revision();
        let newest = self.permissions.confirm(caller, ranges).await?;
        // A lower revision means that the source was restored, which the copy has not noticed yet.
        let is_continued = newest.is_verified && newest.revision >= copied;

        let _step = timeline::enter(Step::Copy);
        Ok(is_continued
            && timeout(CATCH_UP_TIMEOUT, self.relay.reached(newest.revision))
                .await
                .is_ok())
    }
}

fn named_revision(range: &RangeRequest) -> Option<Revision> {
    Revision::new(range.revision).filter(|revision| *revision > Revision::ZERO)
}

/// Returns the lowest and the highest revision that the ranges of a transaction name, in any branch.
fn revisions(request: &TxnRequest) -> Vec<Revision> {
    let named = request
        .success
        .iter()
        .chain(&request.failure)
        .filter_map(|op| match &op.request {
            Some(request_op::Request::RequestRange(range)) => named_revision(range),
            _ => None,
        });
    named.clone().min().into_iter().chain(named.max()).collect()
}

/// Returns the ranges that a transaction reads or compares, in any branch, but at most one more than [`MAX_RANGES`].
fn ranges(request: TxnRequest) -> Vec<WireRange> {
    let compared = request
        .compare
        .into_iter()
        .map(|compare| (compare.key, compare.range_end));
    let read = request
        .success
        .into_iter()
        .chain(request.failure)
        .filter_map(|op| match op.request {
            Some(request_op::Request::RequestRange(range)) => Some((range.key, range.range_end)),
            _ => None,
        });
    let mut ranges: Vec<WireRange> = compared.chain(read).collect();
    ranges.sort_unstable();
    ranges.dedup();
    ranges.truncate(MAX_RANGES + 1);
    ranges.shrink_to_fit();
    ranges
}
