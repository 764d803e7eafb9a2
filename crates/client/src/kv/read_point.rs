//! Combines several reads into one consistent read.

use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::keyspace::{KnownCluster, revision};
use crate::transport::{Completed, Purpose, RetryRule};
use crate::{Client, Error, ErrorKind, Listing, Pages, Result, Revision};

/// Point in the history of a store: a revision, and the history to which it belongs. A [`Revision`] alone converts to a
/// point of an unknown history. See [`WatchBuilder::after`](crate::request::WatchBuilder::after).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPoint {
    /// Zero for the newest revision.
    pub(crate) revision: Revision,
    /// Unknown until the first response.
    pub(crate) cluster: KnownCluster,
    /// An [epoch](crate::epochs) whose history includes the revision; 0 if it is unknown.
    pub(crate) epoch: u64,
}

#[cfg(feature = "raw")]
impl ReadPoint {
    /// Creates a point in the history of a known cluster. If another cluster responds, a read or watch from there fails
    /// with [`HistoryReset`](ErrorKind::HistoryReset), even after a [migration](crate::raw::Migration).
    pub fn in_cluster(revision: Revision, cluster_id: u64) -> ReadPoint {
        ReadPoint {
            revision,
            cluster: KnownCluster::pinned(cluster_id),
            epoch: 0,
        }
    }

    /// Names an epoch whose history includes the revision. A watch from there also fails if the store has gone back in
    /// time.
    #[must_use]
    pub fn in_epoch(self, epoch: u64) -> ReadPoint {
        ReadPoint { epoch, ..self }
    }

    /// Returns an epoch whose history includes the revision, or 0 if the server has named none.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the id of the cluster, or 0 if it is unknown.
    pub fn cluster_id(&self) -> u64 {
        self.cluster.id()
    }
}

impl From<Revision> for ReadPoint {
    fn from(revision: Revision) -> ReadPoint {
        ReadPoint {
            revision,
            cluster: KnownCluster::default(),
            epoch: 0,
        }
    }
}

impl From<&Listing> for ReadPoint {
    fn from(list: &Listing) -> ReadPoint {
        ReadPoint {
            revision: list.revision(),
            cluster: KnownCluster::new(list.cluster_id()),
            epoch: list.epoch(),
        }
    }
}

impl From<&Pages> for ReadPoint {
    fn from(list: &Pages) -> ReadPoint {
        list.point
    }
}

/// Maximum number of restarts after compaction has removed the revision in use.
const MAX_RESTARTS: usize = 5;

impl ReadPoint {
    /// Runs a read that consists of several requests. If compaction removes its revision, starts again at a newer one,
    /// unless the caller asked for a specific `revision`.
    pub(crate) async fn with_retries<T, F>(
        revision: Revision,
        read: impl Fn(ReadPoint) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let may_restart = revision == Revision::ZERO;
        for _ in 0..MAX_RESTARTS {
            match read(revision.into()).await {
                Err(error) if may_restart && error.kind() == ErrorKind::Compacted => {}
                other => return other,
            }
        }
        read(revision.into()).await
    }

    /// Sends a range request that has a small response.
    pub(crate) async fn range(
        &mut self,
        client: &Client,
        part: &KeyInterval,
        options: RangeRequest,
    ) -> Result<RangeResponse> {
        let (key, range_end) = client.namespace.to_wire(part)?;
        let request = RangeRequest {
            key,
            range_end,
            revision: self.revision.get(),
            ..options
        };

        let completed = client
            .core
            .call(Purpose::Call, RetryRule::Always, request)
            .await;
        self.check(client, completed)
    }

    /// Checks that a response comes from the same history as the previous ones. The first response fixes the cluster,
    /// the epoch, and the revision unless one was given.
    pub(crate) fn check(
        &mut self,
        client: &Client,
        completed: Result<Completed<RangeResponse>>,
    ) -> Result<RangeResponse> {
        let Completed {
            response,
            connection,
            ..
        } = completed.map_err(|error| self.explain_future_revision(error))?;

        let header = response.header.unwrap_or_default();
        // Without a revision, it is unknown how much of etcd's history the caller has seen.
        let has_revision = self.revision != Revision::ZERO;
        let migration = client.core.pool.migration().filter(|_| has_revision);
        self.cluster
            .check_across(migration, header.cluster_id, self.revision)
            .map_err(|error| error.at(&connection.endpoint))?;

        let store_revision = revision(header.revision);
        client.core.newest_revision.observe(store_revision);
        if self.revision == Revision::ZERO {
            self.revision = store_revision;
        }
        if self.epoch == 0 {
            self.epoch = header.epoch;
        }
        Ok(response)
    }

    /// Turns `FutureRevision` into `HistoryReset` if the revision came from an earlier response: a store that no longer
    /// has it must have been replaced.
    fn explain_future_revision(&self, error: Error) -> Error {
        if error.kind() != ErrorKind::FutureRevision || !self.cluster.is_known() {
            return error;
        }

        let text = format!(
            "the store has not reached revision {}, of which it was read",
            self.revision
        );
        Error::history_reset(0, text).with_origin_of(error)
    }
}
