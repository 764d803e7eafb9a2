//! Decides which cluster a client belongs to. Free of I/O and clocks.

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_proto::introspectionpb::DescentRequest;
use tokio::time::Instant;

/// The client's cluster counts as gone when only other clusters have responded for this long. All endpoints are checked
/// meanwhile.
const SUCCESSION_TIME: Duration = Duration::from_secs(3);

/// Number of responses from other clusters that are required in addition to [`SUCCESSION_TIME`], which may pass while
/// the process is suspended.
const SUCCESSION_RESPONSES: u32 = 4;

/// The clusters that may take the place of a client's cluster.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Successors {
    /// Only a cluster that was restored from a backup of the client's cluster.
    Restored,
    Any,
}

/// The cluster to which a client belongs: the first one that responds, until a successor replaces it.
#[derive(Default)]
pub(crate) struct Identity {
    /// Ids of the clusters to which the client has belonged, the present one last. A backup may be restored twice.
    clusters: Vec<u64>,
    /// Time of the first response from another cluster since the client's cluster last responded, and the number of such
    /// responses.
    foreign_responses: Option<(Instant, u32)>,
    endpoints: BTreeMap<usize, SeenClusters>,
}

/// The clusters that have responded at an endpoint.
#[derive(Clone, Copy, PartialEq)]
enum SeenClusters {
    Own,
    /// The client's cluster, and then another one.
    TakenOver,
    /// Only another cluster.
    Other,
    /// Only another cluster, while the client's cluster was still serving. Even if the other cluster was restored from
    /// a backup, it is a copy, for example for staging, and can't be a successor.
    Stray,
}

impl Identity {
    /// Returns the id of the cluster; 0 before the first response.
    pub(crate) fn cluster(&self) -> u64 {
        self.clusters.last().copied().unwrap_or(0)
    }

    /// Returns whether a cluster is the client's, or one from which it has moved.
    pub(crate) fn has_belonged_to(&self, cluster: u64) -> bool {
        self.clusters.contains(&cluster)
    }

    /// Records the cluster id in a response from endpoint `index`; 0 if the response has none. If it is another
    /// cluster, fails with the id of the client's cluster.
    pub(super) fn record_response(
        &mut self,
        index: usize,
        cluster: u64,
        now: Instant,
    ) -> Result<(), u64> {
        if cluster == 0 {
            return Ok(());
        }

        if self.clusters.is_empty() {
            self.clusters.push(cluster);
        }
        if cluster == self.cluster() {
            self.foreign_responses = None;
            self.endpoints.insert(index, SeenClusters::Own);
            return Ok(());
        }

        let (_, responses) = self.foreign_responses.get_or_insert((now, 0));
        *responses = responses.saturating_add(1);

        let seen = self.endpoints.entry(index).or_insert(SeenClusters::Other);
        if *seen == SeenClusters::Own {
            *seen = SeenClusters::TakenOver;
        }
        Err(self.cluster())
    }

    /// Records that an endpoint passed a check. If it leads to the client's cluster, the other clusters seen so far are
    /// running beside that cluster.
    ///
    /// A mere response doesn't prove this, since the last member of a cluster that is being replaced still responds.
    pub(super) fn record_passed_check(&mut self, index: usize) {
        if !self.is_own_cluster(index) {
            return;
        }

        for seen in self.endpoints.values_mut() {
            if *seen == SeenClusters::Other {
                *seen = SeenClusters::Stray;
            }
        }
    }

    /// Returns whether the last response of an endpoint came from the client's cluster, or there is none yet.
    pub(super) fn is_own_cluster(&self, index: usize) -> bool {
        self.clusters.is_empty() || self.endpoints.get(&index) == Some(&SeenClusters::Own)
    }

    pub(super) fn ran_beside_own_cluster(&self, index: usize) -> bool {
        self.endpoints.get(&index) == Some(&SeenClusters::Stray)
    }

    /// If the client's cluster is gone, returns the request that asks whether another cluster descends from it.
    pub(super) fn descent_request_if_gone(
        &self,
        cluster_id: u64,
        now: Instant,
    ) -> Option<DescentRequest> {
        let (since, responses) = self.foreign_responses?;
        let is_gone = responses >= SUCCESSION_RESPONSES && now >= since + SUCCESSION_TIME;
        if !is_gone {
            return None;
        }

        Some(DescentRequest {
            cluster_id,
            ancestors: self.clusters.clone(),
        })
    }

    /// Moves to another cluster. Returns false if the client's cluster has responded in the meantime.
    pub(super) fn adopt_cluster(&mut self, cluster: u64, now: Instant) -> bool {
        let is_gone = self.descent_request_if_gone(cluster, now).is_some();
        if is_gone {
            self.clusters.push(cluster);
            self.foreign_responses = None;
        }
        is_gone
    }
}
