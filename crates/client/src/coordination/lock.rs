//! Distributed locks.

use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;
use stentor_conventions::debug_fields;

use crate::awaitable::awaitable;
use crate::coordination::queue::{QueueKind, Session};
use crate::coordination::queue_key::QueueWait;
use crate::{Client, Error, ErrorKind, IntoBytes, Lease, Ownership, Result};

/// Request for a lock; see [`Client::lock`]. Await it to wait until the lock is held, however long that takes; use
/// `tokio::time::timeout` to set a limit.
///
/// Waiters acquire the lock in the order in which they arrived. The lock is compatible with etcd's own clients
/// (`clientv3/concurrency`, `etcdctl lock`): each client creates a key `NAME/LEASE`, with the lease id in hexadecimal,
/// and waits until all keys created earlier are gone.
///
/// # Errors
/// Returns [`LeaseLost`](ErrorKind::LeaseLost) if the lease ends or the key is deleted while waiting;
/// [`Unavailable`](ErrorKind::Unavailable), [`PermissionDenied`](ErrorKind::PermissionDenied) and other
/// errors of a write if the key can't be created. While waiting, outages are tolerated unless the lease is lost.
///
/// # Cancel safety
/// If the future is dropped, its key is deleted in the background, at the latest when the lease ends.
#[derive(Clone)]
#[must_use = "a lock is taken when it is awaited"]
pub struct Lock {
    client: Client,
    name: Bytes,
    session: Session,
}

/// A held lock; see [`Client::lock`]. Dropping it releases the lock in the background, as soon as a server is
/// reachable; [`unlock`](Self::unlock) waits until it is released.
///
/// **A lock can be lost while it is held.** The methods of [`Ownership`], to which the guard dereferences, detect that
/// and protect writes.
#[derive(Debug)]
#[must_use = "a lock that is dropped is given back"]
pub struct LockGuard(Ownership);

impl Client {
    /// Returns the lock with this name. Only one client can hold it at a time.
    ///
    /// **Names nest**, as they do in etcd's own clients: whoever holds `/locks/tenant/7` also blocks `/locks/tenant`,
    /// but not the other way round. The client logs a warning when that happens. To keep locks independent, don't begin
    /// one name with another name and a slash.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::txn::put;
    ///
    /// let guard = client.lock("/locks/nightly").await?;
    /// tokio::select! {
    ///     why = guard.lost() => eprintln!("somebody else may hold it: {why}"),
    ///     // Fails unless the lock is still held when the server applies it.
    ///     written = guard.txn().then(put("/nightly/last", "done")) => println!("done at revision {}", written?.revision),
    /// }
    /// guard.unlock().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, name: impl IntoBytes) -> Lock {
        Lock {
            client: self.clone(),
            name: name.into_bytes(),
            session: Session::default(),
        }
    }
}

impl Lock {
    /// Attaches the lock to an existing lease, and releases it when the lease ends. By default, a lease is created for
    /// the lock and revoked with it.
    ///
    /// Locks with the same name and lease exclude each other, but are not acquired in order.
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.session.given = Some(lease.clone());
        self
    }

    /// Sets the TTL of the lease created for the lock, which is how long others wait if the holder dies; 10 s by
    /// default.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.session.ttl = ttl;
        self
    }

    /// Acquires the lock only if it is free and has no waiters.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::ErrorKind;
    ///
    /// match client.lock("/locks/nightly").try_lock().await {
    ///     Ok(guard) => println!("running with fencing token {}", guard.fence()),
    ///     Err(error) if error.kind() == ErrorKind::Locked => println!("another program is running"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Locked`](ErrorKind::Locked) if the lock is held or has waiters, and the errors of [`Lock`].
    ///
    /// # Cancel safety
    /// See [`Lock`].
    pub async fn try_lock(self) -> Result<LockGuard> {
        let ownership = Ownership::enter(
            &self.client,
            QueueKind::Lock,
            &self.name,
            self.session,
            Bytes::new(),
            QueueWait::Never,
        )
        .await?;
        ownership
            .map(LockGuard)
            .ok_or_else(|| Error::new(ErrorKind::Locked))
    }

    async fn lock(self) -> Result<LockGuard> {
        let ownership = Ownership::acquire(
            &self.client,
            QueueKind::Lock,
            &self.name,
            self.session,
            Bytes::new(),
        )
        .await?;
        Ok(LockGuard(ownership))
    }
}

impl LockGuard {
    /// Releases the lock.
    ///
    /// # Errors
    /// Returns [`LeaseLost`](ErrorKind::LeaseLost) if it was lost before, so that another client may have
    /// held it at the same time. After other errors of a write, such as [`Ambiguous`](ErrorKind::Ambiguous) and
    /// [`Unavailable`](ErrorKind::Unavailable), releasing continues in the background.
    ///
    /// # Cancel safety
    /// If the future is dropped, the call continues in the background.
    pub async fn unlock(self) -> Result<()> {
        self.0.release().await
    }
}

impl Deref for LockGuard {
    type Target = Ownership;

    fn deref(&self) -> &Ownership {
        &self.0
    }
}

awaitable!(Lock::lock -> LockGuard);

debug_fields!(Lock { name, session });
