//! The calls of a client. `stentor.Client` documents them.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{TryFutureExt as _, TryStreamExt as _};
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use stentor_client::request::ListBuilder;
use stentor_client::{self as client, Conditional, LeaseId, Position, Result};

use crate::arguments::{Data, Integer, Range, Seconds};
use crate::connection::Connection;
use crate::coordination::{Guard, Lease, Ownership, Registration};
use crate::copy::NativeReflector;
use crate::errors::raise;
use crate::pairs::Pair;
use crate::runtime;
use crate::source::{Source, spawn};
use crate::streams::{self, FollowState};
use crate::txn::{self, TxnParts};

/// The client beneath both `stentor.Client` and `stentor.AsyncClient`.
#[pyclass(frozen, module = "stentor._native")]
pub(crate) struct Client {
    /// Shared with the results of `with_timeout`.
    connection: Arc<Connection>,
    timeout: CallTimeout,
    #[pyo3(get)]
    endpoints: Vec<String>,
}

#[derive(Clone, Copy)]
enum CallTimeout {
    OfSettings,
    Replaced(Option<Duration>),
}

impl Client {
    pub(crate) fn new(connection: Connection) -> PyResult<Client> {
        let endpoints = connection.client()?.endpoints();
        Ok(Client {
            connection: Arc::new(connection),
            timeout: CallTimeout::OfSettings,
            endpoints: endpoints.iter().map(ToString::to_string).collect(),
        })
    }

    fn client(&self) -> PyResult<client::Client> {
        let client = self.connection.client()?;
        Ok(match self.timeout {
            CallTimeout::OfSettings => client,
            CallTimeout::Replaced(timeout) => client.with_call_timeout(timeout),
        })
    }

    fn list_request(
        &self,
        range: &Range,
        revision: Option<Integer>,
        keys_only: bool,
    ) -> PyResult<ListBuilder> {
        let mut list = self.client()?.list(range.keys());
        if let Some(revision) = revision {
            list = list.at(revision.revision()?);
        }
        if keys_only {
            list = list.keys_only();
        }
        Ok(list)
    }
}

#[pymethods]
impl Client {
    fn with_timeout(&self, timeout: Option<Seconds>) -> Client {
        Client {
            connection: self.connection.clone(),
            timeout: CallTimeout::Replaced(timeout.map(|timeout| timeout.0)),
            endpoints: self.endpoints.clone(),
        }
    }

    /// Returns `None` in a child process that hasn't used the client, and so has nothing to close.
    fn close(&self) -> PyResult<Option<Source>> {
        let Some(client) = self.connection.close() else {
            return Ok(None);
        };
        Source::cleanup(async move { client.close().await }).map(Some)
    }

    fn get(&self, key: Data, revision: Option<Integer>, serializable: bool) -> PyResult<Source> {
        let mut get = self.client()?.get(key.0);
        if let Some(revision) = revision {
            get = get.at(revision.revision()?);
        }
        if serializable {
            get = get.serializable();
        }
        Source::call(async move { Ok(get.await?.map(Pair)) })
    }

    fn list(
        &self,
        range: &Range,
        revision: Option<Integer>,
        keys_only: bool,
        limit: Option<Integer>,
        after_key: Option<Data>,
    ) -> PyResult<Source> {
        let mut list = self.list_request(range, revision, keys_only)?;
        if let Some(limit) = limit {
            list = list.limit(limit.count()?);
        }
        if let Some(key) = after_key {
            list = list.after_key(key.0);
        }

        Source::call(async move {
            let listing = list.await?;
            let revision = listing.revision().get();
            let has_more = listing.has_more();
            Ok((Pair::all(listing.into_pairs()), revision, has_more))
        })
    }

    fn scan(
        &self,
        range: &Range,
        revision: Option<Integer>,
        keys_only: bool,
        page_size: Option<Integer>,
    ) -> PyResult<Source> {
        let mut list = self.list_request(range, revision, keys_only)?;
        if let Some(size) = page_size {
            list = list.page_entries(size.count()?);
        }
        streams::scan(list.pages())
    }

    fn count(&self, range: &Range) -> PyResult<Source> {
        Source::call(self.client()?.count(range.keys()).into_future())
    }

    fn put(
        &self,
        key: Data,
        value: Data,
        lease: Option<Integer>,
        ttl: Option<Seconds>,
    ) -> PyResult<Source> {
        let client = self.client()?;
        let expiry = Expiry::new(lease, ttl)?;

        Source::call(async move {
            let mut put = client.put(key.0, value.0);
            if let Some(lease) = expiry.lease(&client).await? {
                put = put.lease(lease);
            }
            Ok(put.await?.get())
        })
    }

    fn replace(
        &self,
        key: Data,
        value: Data,
        mod_revision: Integer,
        lease: Option<Integer>,
        ttl: Option<Seconds>,
    ) -> PyResult<Source> {
        let client = self.client()?;
        let expiry = Expiry::new(lease, ttl)?;
        let mut put = client.replace(key.0, value.0, mod_revision.revision()?);

        Source::call(async move {
            let lease = expiry.lease(&client).await?;
            if let Some(lease) = lease {
                put = put.lease(lease);
            }
            let outcome = put.await?;

            // A program that keeps losing the race would pile up leases. If revoking fails, this one expires.
            if let (Expiry::After(_), Some(lease)) = (expiry, lease)
                && !outcome.is_done()
            {
                client.lease_revoke(lease).await.ok();
            }
            Ok(WriteOutcome::from(outcome))
        })
    }

    fn delete(&self, range: &Range) -> PyResult<Source> {
        let delete = self.client()?.delete_range(range.keys());
        Source::call(async move { Ok(delete.await?.count) })
    }

    fn delete_unchanged(&self, key: Data, mod_revision: Integer) -> PyResult<Source> {
        let client = self.client()?;
        let delete = client.delete_unchanged(key.0, mod_revision.revision()?);
        Source::call(delete.into_future().map_ok(WriteOutcome::from))
    }

    fn txn(&self, parts: TxnParts) -> PyResult<Source> {
        txn::send(self.client()?.txn(), parts)
    }

    fn watch(
        &self,
        range: &Range,
        after: Option<Integer>,
        previous: bool,
    ) -> PyResult<(Source, Source)> {
        let mut watch = self.client()?.watch(range.keys());
        if let Some(revision) = after {
            watch = watch.after(revision.revision()?);
        }
        if previous {
            watch = watch.prev_kv();
        }
        streams::watch(watch)
    }

    fn follow(
        &self,
        py: Python<'_>,
        range: &Range,
        resume: Option<&str>,
    ) -> PyResult<(Source, FollowState)> {
        let position = resume.map(str::parse::<Position>).transpose();
        let position = position.map_err(|error| raise(py, error))?;
        streams::follow(self.client()?.follow(range.keys()).resume(position))
    }

    fn reflect(&self, range: &Range) -> PyResult<NativeReflector> {
        NativeReflector::start(&self.client()?, range.keys())
    }

    fn lease(&self, ttl: Seconds) -> PyResult<Source> {
        let lease = self.client()?.lease(ttl.0);
        Source::call(lease.into_future().map_ok(Lease::new))
    }

    fn register(&self, key: Data, value: Data, ttl: Seconds) -> PyResult<Source> {
        let register = self.client()?.register(key.0, value.0).ttl(ttl.0);
        Source::call(register.into_future().map_ok(Registration::new))
    }

    fn lock(&self, name: Data, ttl: Seconds, timeout: Option<Seconds>) -> PyResult<Source> {
        let lock = self.client()?.lock(name.0).ttl(ttl.0);
        match timeout.map(|timeout| timeout.0) {
            Some(Duration::ZERO) => Ownership::acquire(lock.try_lock().map_ok(Guard::Lock), None),
            timeout => Ownership::acquire(lock.into_future().map_ok(Guard::Lock), timeout),
        }
    }

    fn campaign(
        &self,
        name: Data,
        value: Data,
        ttl: Seconds,
        timeout: Option<Seconds>,
    ) -> PyResult<Source> {
        let timeout = timeout.map(|timeout| timeout.0);
        if timeout == Some(Duration::ZERO) {
            return Err(PyValueError::new_err(
                "the timeout of a campaign can't be 0",
            ));
        }

        let election = self.client()?.election(name.0);
        let campaign = election.campaign(value.0).ttl(ttl.0);
        Ownership::acquire(campaign.into_future().map_ok(Guard::Leadership), timeout)
    }

    fn leader(&self, name: Data) -> PyResult<Source> {
        let election = self.client()?.election(name.0);
        Source::call(async move { Ok(election.leader().await?.map(Pair)) })
    }

    fn observe(&self, name: Data) -> PyResult<Source> {
        let observe = self.client()?.election(name.0).observe();
        let leaders = spawn(&runtime::handle()?, observe.into_future()).try_flatten_stream();
        Source::stream(leaders.map_ok(|leader| leader.map(Pair)))
    }
}

/// When a key that is put disappears.
#[derive(Clone, Copy)]
enum Expiry {
    Never,
    WithLease(LeaseId),
    After(Duration),
}

impl Expiry {
    fn new(lease: Option<Integer>, ttl: Option<Seconds>) -> PyResult<Expiry> {
        match (lease, ttl) {
            (None, None) => Ok(Expiry::Never),
            (Some(lease), None) => Ok(Expiry::WithLease(lease.lease()?)),
            (None, Some(ttl)) => Ok(Expiry::After(ttl.0)),
            (Some(_), Some(_)) => Err(PyTypeError::new_err("pass either lease or ttl, not both")),
        }
    }

    /// Returns the key's lease. For a TTL, it grants one that nobody renews.
    async fn lease(self, client: &client::Client) -> Result<Option<LeaseId>> {
        match self {
            Expiry::Never => Ok(None),
            Expiry::WithLease(lease) => Ok(Some(lease)),
            Expiry::After(ttl) => Ok(Some(client.lease_grant(ttl).await?.id)),
        }
    }
}

/// The revision of a conditional write, or else the current pair.
#[derive(IntoPyObject)]
pub(crate) enum WriteOutcome {
    Done(i64),
    Lost(Option<Pair>),
}

impl From<Conditional> for WriteOutcome {
    fn from(outcome: Conditional) -> WriteOutcome {
        match outcome {
            Conditional::Done(revision) => WriteOutcome::Done(revision.get()),
            Conditional::Lost(current) => WriteOutcome::Lost(current.map(Pair)),
        }
    }
}
