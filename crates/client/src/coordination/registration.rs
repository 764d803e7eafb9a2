//! Keeps a key in the store for as long as the program runs.

use std::time::Duration;

use bytes::Bytes;
use stentor_conventions::debug_fields;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::awaitable::awaitable;
use crate::coordination::loss::wait_for_deletion;
use crate::error_policy::ErrorPolicy;
use crate::txn::{get, key, put};
use crate::{
    Backoff, Client, Error, ErrorKind, IntoBytes, Lease, LeaseLoss, LeaseState, Result, Revision,
};

/// Default TTL of the lease.
const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// Request to register a key; see [`Client::register`]. Await it to write the key.
///
/// # Errors
/// Returns the errors of [`Client::lease`] and [`Client::put`]. After an error, nothing is registered.
///
/// # Cancel safety
/// If the future is dropped, the key may exist until the TTL ends.
#[derive(Clone)]
#[must_use = "a key is registered when it is awaited"]
pub struct Register {
    client: Client,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
}

/// Registration of a key, which a background task keeps in the store; see [`Client::register`]. Dropping it deletes the
/// key in the background; [`close`](Self::close) waits for that, and so does [`Client::close`].
#[must_use = "a registration that is dropped ends"]
pub struct Registration {
    key: Bytes,
    /// Aborting the task drops the lease, which is then revoked.
    task: AbortOnDropHandle<Result<()>>,
    close: oneshot::Sender<()>,
    /// The error that needs an operator, until an attempt succeeds.
    blocking_error: watch::Receiver<Option<Error>>,
}

impl Client {
    /// Registers this program in the store, for example the address of a service: the key exists until the returned
    /// [`Registration`] is dropped or closed, the client is closed, or the program dies.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// # async fn serve() {}
    /// use std::time::Duration;
    ///
    /// let registration = client.register("/services/web/i1", "10.0.0.1:80").ttl(Duration::from_secs(5)).await?;
    /// serve().await;
    /// registration.close().await
    /// # }
    /// ```
    ///
    /// If the lease expires during an outage, or another client deletes the key, it is written again. The newest
    /// registration of a key wins: a program that starts replaces the value of an earlier one, and the earlier one does
    /// not write the key again until it is free.
    ///
    /// The feature `discovery` connects gRPC clients to all registered instances of a service.
    pub fn register(&self, key: impl IntoBytes, value: impl IntoBytes) -> Register {
        Register {
            client: self.clone(),
            key: key.into_bytes(),
            value: value.into_bytes(),
            ttl: DEFAULT_TTL,
        }
    }
}

impl Register {
    /// Sets the time after which the key disappears if the program dies or is disconnected; 10 s by default.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    async fn start(self) -> Result<Registration> {
        let lease = self.client.lease(self.ttl).await?;
        let written = self
            .client
            .put(&self.key, &self.value)
            .lease(&lease)
            .await?;

        let (close, close_requested) = oneshot::channel();
        let (error_sender, blocking_error) = watch::channel(None);
        let keep_registered =
            self.clone()
                .keep_registered(lease, written, close_requested, error_sender);
        let task = self.client.core.runtime().spawn(keep_registered);

        Ok(Registration {
            key: self.key,
            task: AbortOnDropHandle::new(task),
            close,
            blocking_error,
        })
    }
}

impl Registration {
    /// Returns the registered key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Waits until the key can't be kept in the store, because of an error that [needs an
    /// operator](crate#errors-in-the-background) or because the client was closed. In the first case, the registration
    /// keeps trying.
    ///
    /// # Cancel safety
    /// The future is cancel safe.
    pub async fn failed(&self) -> Error {
        let mut blocking_error = self.blocking_error.clone();
        if let Ok(reported) = blocking_error.wait_for(Option::is_some).await
            && let Some(error) = &*reported
        {
            return error.clone();
        }
        Error::closed()
    }

    /// Deletes the key, and waits until it is gone.
    ///
    /// # Errors
    /// Returns the errors of [`Lease::revoke`]. The key then exists until the TTL ends at the latest.
    ///
    /// # Cancel safety
    /// If the future is dropped, the key is deleted in the background.
    pub async fn close(self) -> Result<()> {
        // The task has ended if the client was closed.
        self.close.send(()).ok();
        self.task.await.map_err(|_| Error::closed())?
    }
}

impl Register {
    /// Keeps the key in the store until `close_requested`, or until the client is closed.
    async fn keep_registered(
        self,
        mut lease: Lease,
        mut existed_at: Revision,
        mut close_requested: oneshot::Receiver<()>,
        blocking_error: watch::Sender<Option<Error>>,
    ) -> Result<()> {
        let key = self.client.namespace.text(&self.key);
        let mut errors = ErrorPolicy::new(format!("registering {key}"));
        // `start` has written the key, so later errors don't indicate wrong settings.
        errors.record_success();

        let mut retry_delays = Backoff::default().start();
        loop {
            let error = tokio::select! {
                biased;
                _ = &mut close_requested => return lease.revoke().await,
                restored = self.restore_when_missing(&mut lease, existed_at) => match restored {
                    Ok(revision) => {
                        existed_at = revision;
                        retry_delays.reset();
                        errors.record_success();
                        blocking_error.send_replace(None);
                        continue;
                    }
                    Err(error) => error,
                },
            };

            if error.kind() == ErrorKind::Closed {
                return Ok(());
            }
            if let Err(error) = errors.record_failure(&error, Instant::now()) {
                blocking_error.send_replace(Some(error));
            }

            // Zero makes the next round check the key at once, without waiting for a deletion.
            existed_at = Revision::ZERO;
            tokio::select! {
                biased;
                _ = &mut close_requested => return lease.revoke().await,
                () = self.client.core.back_off(&mut retry_delays) => {}
            }
        }
    }

    /// Waits until the lease is lost or the key is deleted after `existed_at`, and writes the key again. If
    /// `existed_at` is [`Revision::ZERO`], the key may be missing already, and this doesn't wait. Returns a revision at
    /// which the key exists.
    async fn restore_when_missing(
        &self,
        lease: &mut Lease,
        existed_at: Revision,
    ) -> Result<Revision> {
        if existed_at > Revision::ZERO {
            tokio::select! {
                _ = lease.lost() => {}
                deleted = wait_for_deletion(&self.client, self.key.clone(), existed_at) => deleted?,
            }
        }

        if self.client.core.lifetime.is_closing() {
            return Err(Error::closed());
        }
        match lease.state() {
            LeaseState::Lost(LeaseLoss::Gone) => *lease = self.client.lease(lease.ttl()).await?,
            LeaseState::Lost(_) => return Err(Error::closed()),
            LeaseState::Alive { .. } | LeaseState::Doubtful => {}
        }

        self.put_if_missing(lease).await
    }

    /// Writes the key unless it exists. Returns a revision at which it exists.
    async fn put_if_missing(&self, lease: &mut Lease) -> Result<Revision> {
        let txn = self
            .client
            .txn()
            .when(key(&self.key).is_missing())
            .then(put(&self.key, &self.value).lease(&*lease))
            .or_else(get(&self.key));

        let written = match txn.await {
            Err(error) if error.kind() == ErrorKind::LeaseNotFound => {
                // Another client revoked the lease. Replace it now for the caller's retry, rather than wait for a
                // renewal to notice.
                *lease = self.client.lease(lease.ttl()).await?;
                return Err(error);
            }
            written => written?.into_inner(),
        };

        if let Some(existing) = written.pair(0)
            && existing.lease() != Some(lease.id())
        {
            tracing::warn!(key = ?self.key, "the key has been registered by another program");
        }
        Ok(written.revision)
    }
}

awaitable!(Register::start -> Registration);

// Values may be secrets.
debug_fields!(Register { key, ttl });
debug_fields!(Registration { key });
