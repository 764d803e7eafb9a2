//! The prefixes that fill a store.

use std::time::Duration;

use bytes::Bytes;
use stentor_proto::introspectionpb::top_request::Order;
use stentor_proto::introspectionpb::{self, TopRequest};

use crate::awaitable::awaitable;
use crate::cluster::Member;
use crate::transport::RetryRule;
use crate::{IntoBytes, Result};

/// Request for the largest or busiest prefixes; see [`Member::top`]. Await it to send it.
///
/// # Errors
/// Returns [`Unsupported`](crate::ErrorKind::Unsupported) if the member is etcd, and the errors of a read; see
/// [`Get`](crate::request::Get).
///
/// # Cancel safety
/// Dropping the future cancels the request, which has no side effects.
#[derive(Clone, Debug)]
#[must_use = "a request is sent when it is awaited"]
pub struct Top {
    member: Member,
    request: TopRequest,
}

/// Field of [`PrefixUsage`] by which [`Member::top`] sorts, largest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum UsageOrder {
    /// Bytes that count towards the quota: [`PrefixUsage::stored_bytes`].
    Bytes,
    /// Number of keys.
    Keys,
    /// Number of changes that were not compacted.
    Versions,
    /// Rate of changes.
    Writes,
    /// Number of watchers.
    Watchers,
    /// Bytes of the current keys and values, without history.
    Current,
    /// Bytes of history, which a compaction would free.
    History,
}

/// Result of [`Member::top`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// All keys with the prefix.
    pub total: PrefixUsage,
    /// The keys, grouped up to their next slash. A prefix that has nearly all keys is replaced by those below it.
    pub rows: Vec<PrefixUsage>,
    /// Callers that wait this long before they ask again cost the member less than 1 % of a CPU.
    pub refresh: Duration,
}

/// Size and activity of a prefix, or of a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PrefixUsage {
    /// The prefix or key, truncated to 1,024 bytes.
    pub key: Bytes,
    /// False for a single key.
    pub is_prefix: bool,
    /// Number of existing keys.
    pub keys: u64,
    /// Size of the existing keys and their values.
    pub bytes: u64,
    /// True if `bytes` is estimated from a sample.
    pub bytes_estimated: bool,
    /// Bytes that count towards the quota: all versions that were not compacted.
    pub stored_bytes: u64,
    /// True if `stored_bytes` is estimated from a sample.
    pub stored_estimated: bool,
    /// The part of `stored_bytes` for replaced and deleted versions, which a compaction would free.
    pub history_bytes: u64,
    /// True if `history_bytes` is estimated from a sample.
    pub history_estimated: bool,
    /// Number of changes that were not compacted, including those of deleted keys.
    pub versions: u64,
    /// Number of changes per minute, over the last 10 seconds.
    pub writes_per_minute: u64,
    /// True if `writes_per_minute` is estimated from a sample.
    pub writes_estimated: bool,
    /// Number of watchers on all members whose range lies within the prefix.
    pub watchers: u64,
    /// True if there may be more watchers, for example because a member didn't respond.
    pub watchers_estimated: bool,
}

impl Member {
    /// Returns what fills the store: the keys with a prefix, grouped up to their next slash. By default, these are the
    /// 20 groups with the most bytes. The namespace of the client doesn't apply. Only Stentor supports it.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::admin::UsageOrder;
    ///
    /// let usage = client.member("10.0.0.1:2379")?.top("/registry/").order(UsageOrder::Writes).await?;
    /// for row in usage.rows {
    ///     println!("{:?}: {} writes per minute", row.key, row.writes_per_minute);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn top(&self, prefix: impl IntoBytes) -> Top {
        Top {
            member: self.clone(),
            request: TopRequest {
                prefix: prefix.into_bytes(),
                ..TopRequest::default()
            },
        }
    }
}

impl Top {
    /// Sets the sort order; [`UsageOrder::Bytes`] by default.
    pub fn order(mut self, order: UsageOrder) -> Self {
        self.request.set_order(match order {
            UsageOrder::Bytes => Order::Bytes,
            UsageOrder::Keys => Order::Keys,
            UsageOrder::Versions => Order::Versions,
            UsageOrder::Writes => Order::Writes,
            UsageOrder::Watchers => Order::Watchers,
            UsageOrder::Current => Order::Current,
            UsageOrder::History => Order::History,
        });
        self
    }

    /// Sets the maximum number of rows, from 1 to 1,000; 20 by default.
    pub fn limit(mut self, rows: usize) -> Self {
        self.request.limit = u32::try_from(rows.max(1)).unwrap_or(u32::MAX);
        self
    }

    /// Reads every version instead of a sample, which takes some seconds per million versions.
    pub fn exact(mut self) -> Self {
        self.request.exact = true;
        self
    }

    async fn send(self) -> Result<Usage> {
        // This is a slow call even without `exact`, since the member visits all keys to take its sample.
        let response = self
            .member
            .call_slow(RetryRule::Always, self.request)
            .await?;
        Ok(Usage {
            total: PrefixUsage::from_wire(response.total.unwrap_or_default()),
            rows: response
                .rows
                .into_iter()
                .map(PrefixUsage::from_wire)
                .collect(),
            refresh: Duration::from_millis(response.refresh_ms),
        })
    }
}

impl PrefixUsage {
    fn from_wire(usage: introspectionpb::PrefixUsage) -> PrefixUsage {
        PrefixUsage {
            key: usage.key,
            is_prefix: usage.is_prefix,
            keys: usage.keys,
            bytes: usage.bytes,
            bytes_estimated: usage.bytes_estimated,
            stored_bytes: usage.stored_bytes,
            stored_estimated: usage.stored_estimated,
            history_bytes: usage.history_bytes,
            history_estimated: usage.history_estimated,
            versions: usage.versions,
            writes_per_minute: usage.writes_per_minute,
            writes_estimated: usage.writes_estimated,
            watchers: usage.watchers,
            watchers_estimated: usage.watchers_estimated,
        }
    }
}

awaitable!(Top::send -> Usage);
