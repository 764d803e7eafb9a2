//! Combines several reads into one consistent read.

use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};

use crate::keyspace::{KnownCluster, revision};
use crate::transport::{Completed, Purpose, Retry};
use crate::{Client, Error, ErrorKind, Listing, Pages, Result, Revision};

/// Point in the history of a store: a revision, and the cluster to which it belongs. A [`Revision`] alone converts to a
/// point of an unknown cluster. See [`WatchBuilder::after`](crate::request::WatchBuilder::after).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPoint {
    /// Zero for the newest revision.
    pub(crate) revision: Revision,
    /// Unknown until the first response.
    pub(crate) cluster: KnownCluster,
}

#[cfg(feature = "raw")]
impl ReadPoint {
    /// Creates a point in the history of a known cluster. If another cluster responds, a read or watch from there fails
    /// with [`HistoryReset`](ErrorKind::HistoryReset).
    pub fn in_cluster(revision: Revision, cluster_id: u64) -> ReadPoint {
        ReadPoint {
            revision,
            cluster: KnownCluster::new(cluster_id),
        }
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
        }
    }
}

impl From<&Listing> for ReadPoint {
    fn from(list: &Listing) -> ReadPoint {
        ReadPoint {
            revision: list.revision(),
            cluster: KnownCluster::new(list.cluster_id()),
        }
    }
}

impl From<&Pages> for ReadPoint {
    fn from(list: &Pages) -> ReadPoint {
        list.point
    }
}

/// Maximum number of restarts after compaction has removed the revision in use.
const RESTARTS: usize = 5;

impl ReadPoint {
    /// Runs a read that consists of several requests. If compaction has removed its revision, starts again at a newer
    /// one, unless the program has requested this revision.
    pub(crate) async fn with_retries<T, F>(
        revision: Revision,
        read: impl Fn(ReadPoint) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        for _ in 0..RESTARTS {
            match read(revision.into()).await {
                Err(error)
                    if revision == Revision::ZERO && error.kind() == ErrorKind::Compacted => {}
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
            .call(Purpose::Call, Retry::Always, request)
            .await;
        self.check(client, completed)
    }

    /// Returns the response if it comes from the same history as the previous ones.
    pub(crate) fn check(
        &mut self,
        client: &Client,
        completed: Result<Completed<RangeResponse>>,
    ) -> Result<RangeResponse> {
        let Completed {
            response,
            connection,
            ..
        } = completed.map_err(|error| self.explain(error))?;
        let header = response.header.unwrap_or_default();
        self.cluster
            .check(header.cluster_id)
            .map_err(|error| error.at(&connection.endpoint))?;
        let at = revision(header.revision);
        client.core.newest_revision.observe(at);
        if self.revision == Revision::ZERO {
            self.revision = at;
        }
        Ok(response)
    }

    /// Converts the error if the store doesn't know the revision of an earlier response: it was replaced.
    fn explain(&self, error: Error) -> Error {
        if error.kind() != ErrorKind::FutureRevision || !self.cluster.is_known() {
            return error;
        }
        let text = format!(
            "the store has not reached revision {}, of which it was read",
            self.revision
        );
        Error::history_reset(0, text).instead_of(error)
    }
}
