//! Decides which cluster a client belongs to. Free of I/O and clocks.

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_proto::introspectionpb::DescentRequest;
use tokio::time::Instant;

/// The client's cluster counts as gone when only other clusters have responded for this long. All endpoints are checked
/// meanwhile.
const SUCCESSION_TIME: Duration = Duration::from_secs(3);

/// Number of responses that are required as well, since the time may pass while the process is suspended.
const SUCCESSION_RESPONSES: u32 = 4;

/// The clusters that may take the place of a client's.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Successors {
    Restored,
    Any,
}

/// The cluster that responded first, until a successor has replaced it.
#[derive(Default)]
pub(crate) struct Identity {
    /// Ids of the clusters to which the client has belonged, the present one last. A backup may be restored twice.
    clusters: Vec<u64>,
    /// Time of the first response from another cluster since the last one from this, and the number of such responses.
    foreign_responses: Option<(Instant, u32)>,
    endpoints: BTreeMap<usize, Seen>,
}

/// The clusters that have responded at an endpoint.
#[derive(Clone, Copy, PartialEq)]
enum Seen {
    Own,
    /// The client's cluster, and then another one.
    TakenOver,
    /// Only another cluster.
    Other,
    /// Only another cluster, while the client's was still serving. Even if that is restored from a backup, it is a copy,
    /// such as one for staging, and no successor.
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

    /// Takes the cluster id of a response, 0 if it has none. Returns the client's own id as the error if that is
    /// another.
    pub(super) fn responded(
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
            self.endpoints.insert(index, Seen::Own);
            return Ok(());
        }
        let (_, responses) = self.foreign_responses.get_or_insert((now, 0));
        *responses = responses.saturating_add(1);
        if let seen @ Seen::Own = self.endpoints.entry(index).or_insert(Seen::Other) {
            *seen = Seen::TakenOver;
        }
        Err(self.cluster())
    }

    /// Records that an endpoint has passed a check. A mere response doesn't count, since the last member of a cluster
    /// that is being replaced still responds.
    pub(super) fn served(&mut self, index: usize) {
        if self.is_own_cluster(index) {
            self.endpoints
                .values_mut()
                .filter(|seen| **seen == Seen::Other)
                .for_each(|seen| *seen = Seen::Stray);
        }
    }

    /// Returns whether the last response of an endpoint came from the client's cluster, or there is none yet.
    pub(super) fn is_own_cluster(&self, index: usize) -> bool {
        self.clusters.is_empty() || self.endpoints.get(&index) == Some(&Seen::Own)
    }

    pub(super) fn is_stray(&self, index: usize) -> bool {
        self.endpoints.get(&index) == Some(&Seen::Stray)
    }

    /// If the client's cluster is gone, returns the request that asks whether another cluster descends from it.
    pub(super) fn succession(&self, cluster_id: u64, now: Instant) -> Option<DescentRequest> {
        let (since, responses) = self.foreign_responses?;
        let is_gone = responses >= SUCCESSION_RESPONSES && now >= since + SUCCESSION_TIME;
        is_gone.then(|| DescentRequest {
            cluster_id,
            ancestors: self.clusters.clone(),
        })
    }

    /// Moves to another cluster. Returns false if the client's has responded in the meantime.
    pub(super) fn adopt(&mut self, cluster: u64, now: Instant) -> bool {
        let is_gone = self.succession(cluster, now).is_some();
        if is_gone {
            self.clusters.push(cluster);
            self.foreign_responses = None;
        }
        is_gone
    }
}
