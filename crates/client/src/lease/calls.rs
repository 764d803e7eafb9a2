//! Single calls on leases.

use std::time::Duration;

use bytes::Bytes;
use stentor_conventions::debug_fields;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::awaitable::awaitable;
use crate::transport::{
    Completed, Core, Plan, Purpose, RetryRule, Timeouts, Tracked, bounded, require_leader, stub,
};
use crate::{Client, Error, ErrorKind, LeaseId, Result};

/// Request for a new lease; see [`Client::lease_grant`]. Await it to send it.
///
/// # Errors
/// Returns [`InvalidArgument`](ErrorKind::InvalidArgument) for a TTL that is too large,
/// [`NoSpace`](ErrorKind::NoSpace), or [`Unavailable`](ErrorKind::Unavailable). If no response arrives,
/// the call is retried, since an unused lease expires. With an [`id`](Self::id), it fails with
/// [`Ambiguous`](ErrorKind::Ambiguous) instead, and with [`Other`](ErrorKind::Other) if the id is in use.
///
/// # Cancel safety
/// If the future is dropped, a lease may have been granted. It expires.
#[derive(Clone)]
#[must_use = "a lease is granted when it is awaited"]
pub struct LeaseGrant {
    client: Client,
    request: LeaseGrantRequest,
}

/// Granted lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Granted {
    /// Id of the lease.
    pub id: LeaseId,
    /// Granted TTL. Servers raise a TTL that is too short.
    pub ttl: Duration,
}

/// Request for the remaining time of a lease; see [`Client::lease_time_to_live`]. Await it to send it.
///
/// # Errors
/// Returns the errors of a read; see [`Get`](crate::request::Get).
///
/// # Cancel safety
/// Dropping the future cancels the request, which has no side effects.
#[derive(Clone)]
#[must_use = "a question is sent when it is awaited"]
pub struct TimeToLive {
    client: Client,
    request: LeaseTimeToLiveRequest,
}

/// Remaining time and keys of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseInfo {
    /// Id of the lease.
    pub id: LeaseId,
    /// Remaining time, in whole seconds.
    pub remaining: Duration,
    /// Time to live after each renewal.
    pub granted: Duration,
    /// Keys attached to the lease, in order, if [requested](TimeToLive::keys). A [namespaced](Client::namespaced)
    /// client sees only its own.
    pub keys: Vec<Bytes>,
}

impl Client {
    /// Grants a lease that the program must renew; [`lease`](Self::lease) returns one that renews itself. The TTL is
    /// rounded up to whole seconds.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use std::time::Duration;
    ///
    /// let granted = client.lease_grant(Duration::from_secs(60)).await?;
    /// client.put("/session/1", "me").lease(granted.id).await?;
    /// client.lease_renew(granted.id).await?;
    /// let left = client.lease_time_to_live(granted.id).keys().await?;
    /// println!("{left:?}");
    /// client.lease_revoke(granted.id).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lease_grant(&self, ttl: Duration) -> LeaseGrant {
        LeaseGrant {
            client: self.clone(),
            request: LeaseGrantRequest {
                ttl: whole_seconds(ttl),
                id: 0,
            },
        }
    }

    /// Revokes a lease, and deletes its keys atomically.
    ///
    /// # Errors
    /// Returns [`LeaseNotFound`](ErrorKind::LeaseNotFound) if the lease doesn't exist, or
    /// [`Ambiguous`](ErrorKind::Ambiguous) if the request was sent, but no response arrived.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lease may or may not have been revoked.
    pub async fn lease_revoke(&self, lease: impl Into<LeaseId>) -> Result<()> {
        self.core.revoke(lease.into()).await
    }

    /// Renews a lease once and returns its new time to live.
    ///
    /// # Errors
    /// Returns [`LeaseNotFound`](ErrorKind::LeaseNotFound) if the lease doesn't exist or has expired, and the errors of a
    /// read; see [`Get`](crate::request::Get). The call is retried if no response arrives.
    ///
    /// # Cancel safety
    /// If the future is dropped, the lease may or may not have been renewed.
    pub async fn lease_renew(&self, lease: impl Into<LeaseId>) -> Result<Duration> {
        let core = &self.core;
        let renewed = core.renew(lease.into(), core.timeouts()).await?;

        if renewed.ttl.is_zero() {
            return Err(Error::new(ErrorKind::LeaseNotFound));
        }
        Ok(renewed.ttl)
    }

    /// Returns the remaining time of a lease, or `None` if it doesn't exist.
    pub fn lease_time_to_live(&self, lease: impl Into<LeaseId>) -> TimeToLive {
        let request = LeaseTimeToLiveRequest {
            id: lease.into().get(),
            keys: false,
        };
        TimeToLive {
            client: self.clone(),
            request,
        }
    }

    /// Returns the ids of all leases.
    ///
    /// # Errors
    /// Returns the errors of a read; see [`Get`](crate::request::Get).
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn lease_list(&self) -> Result<Vec<LeaseId>> {
        let response = self.read(LeaseLeasesRequest {}).await?;
        Ok(response
            .leases
            .into_iter()
            .filter_map(|lease| LeaseId::new(lease.id))
            .collect())
    }
}

impl LeaseGrant {
    /// Requests a specific id, which must be unused. By default the server chooses one.
    pub fn id(mut self, id: LeaseId) -> Self {
        self.request.id = id.get();
        self
    }

    async fn send(self) -> Result<Granted> {
        let (granted, _sent) = self.grant().await?;
        Ok(granted)
    }

    /// Grants the lease. Also returns when the successful request was sent.
    pub(super) async fn grant(self) -> Result<(Granted, Instant)> {
        // A lease that is granted twice is harmless, since the unused one expires. But with a given id, the retry would
        // fail because of the first attempt.
        let retry = if self.request.id == 0 {
            RetryRule::Always
        } else {
            RetryRule::IfNotApplied
        };
        let core = &self.client.core;
        let completed = core.call(Purpose::Lease, retry, self.request).await?;

        let Some(id) = LeaseId::new(completed.response.id) else {
            let endpoint = &completed.connection.endpoint;
            let error = Error::unexpected("the granted lease has no ID").at(endpoint);
            return Err(if retry == RetryRule::Always {
                error
            } else {
                error.ambiguous()
            });
        };

        let ttl = from_seconds(completed.response.ttl);
        Ok((Granted { id, ttl }, completed.sent))
    }
}

impl TimeToLive {
    /// Includes the keys attached to the lease.
    pub fn keys(mut self) -> Self {
        self.request.keys = true;
        self
    }

    async fn send(self) -> Result<Option<LeaseInfo>> {
        let response = self.client.read(self.request).await?;

        let Some(id) = LeaseId::new(response.id) else {
            return Ok(None);
        };
        // The remaining time doesn't show whether the lease exists: it is -1 for a missing lease, but can be negative for
        // an expiring lease too.
        if response.granted_ttl <= 0 {
            return Ok(None);
        }

        let namespace = &self.client.namespace;
        Ok(Some(LeaseInfo {
            id,
            remaining: from_seconds(response.ttl),
            granted: from_seconds(response.granted_ttl),
            keys: response
                .keys
                .iter()
                .filter_map(|key| namespace.seen(key))
                .collect(),
        }))
    }
}

/// Response to a renewal.
pub(super) struct Renewed {
    /// Zero if the lease doesn't exist.
    pub(super) ttl: Duration,
    /// Time at which the successful request was sent.
    pub(super) sent: Instant,
}

impl Core {
    /// Renews a lease. Each renewal has its own stream, so it can go to any member, and its response can't be confused
    /// with that of another request.
    pub(super) async fn renew(&self, lease: LeaseId, timeouts: Timeouts) -> Result<Renewed> {
        let plan = Plan::new::<LeaseKeepAliveRequest>(Purpose::Lease, RetryRule::Always, timeouts);
        let Completed { response, sent, .. } = self
            .call_with(
                plan,
                |channel, metadata| renew_once(channel, metadata, lease),
                |response| response.header,
            )
            .await?;

        Ok(Renewed {
            ttl: from_seconds(response.ttl),
            sent,
        })
    }

    pub(super) async fn revoke(&self, lease: LeaseId) -> Result<()> {
        let request = LeaseRevokeRequest { id: lease.get() };
        self.call(Purpose::Lease, RetryRule::IfNotApplied, request)
            .await?;
        Ok(())
    }
}

/// Makes one attempt to renew a lease.
async fn renew_once(
    channel: Tracked,
    metadata: Request<()>,
    lease: LeaseId,
) -> std::result::Result<LeaseKeepAliveResponse, Status> {
    let request = LeaseKeepAliveRequest { id: lease.get() };
    let mut requests = metadata.map(|()| tokio_stream::once(request));
    require_leader(&mut requests);

    let mut responses = stub!(LeaseClient<_>, channel)
        .lease_keep_alive(requests)
        .await?
        .into_inner();
    let response = responses.message().await?;
    response.ok_or_else(|| Status::internal("the server ended the stream of renewals"))
}

/// Converts a TTL to seconds, rounded up.
fn whole_seconds(ttl: Duration) -> i64 {
    let partial_second = u64::from(ttl.subsec_nanos() > 0);
    i64::try_from(ttl.as_secs().saturating_add(partial_second)).unwrap_or(i64::MAX)
}

/// Converts seconds from a response.
fn from_seconds(ttl: i64) -> Duration {
    bounded(Duration::from_secs(u64::try_from(ttl).unwrap_or(0)))
}

awaitable!(LeaseGrant::send -> Granted);
awaitable!(TimeToLive::send -> Option<LeaseInfo>);

debug_fields!(LeaseGrant { request });
debug_fields!(TimeToLive { request });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttls_are_rounded_up_to_whole_seconds() {
        for (ttl, seconds) in [(0, 0), (1, 1), (999, 1), (1000, 1), (1001, 2), (2500, 3)] {
            assert_eq!(whole_seconds(Duration::from_millis(ttl)), seconds);
        }
        assert_eq!(whole_seconds(Duration::MAX), i64::MAX);
        assert_eq!(from_seconds(-1), Duration::ZERO);
        assert!(Instant::now().checked_add(from_seconds(i64::MAX)).is_some());
    }
}
