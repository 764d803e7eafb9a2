//! Decides which cluster a client belongs to. Free of I/O and clocks.

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_proto::introspectionpb::DescentRequest;
use tokio::time::Instant;

/// Time for which only other clusters must answer before the client's counts as gone. All endpoints are asked meanwhile.
const SUCCESSION_TIME: Duration = Duration::from_secs(3);

/// Number of answers that it takes as well, since the time may pass while the process is suspended.
const SUCCESSION_ANSWERS: u32 = 4;

/// The clusters that may take the place of a client's.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Successors {
    Restored,
    Any,
}

/// The cluster that answered first, until a successor has replaced it.
#[derive(Default)]
pub(crate) struct Identity {
    /// Ids of the clusters to which the client has belonged, the present one last. A backup may be restored twice.
    clusters: Vec<u64>,
    /// Time of the first answer from another cluster since the last one from this, and the number of such answers.
    challenge: Option<(Instant, u32)>,
    endpoints: BTreeMap<usize, Seen>,
}

/// Who has answered at an endpoint.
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
    /// Returns the id of the cluster; 0 before the first answer.
    pub(crate) fn cluster(&self) -> u64 {
        self.clusters.last().copied().unwrap_or(0)
    }

    /// Takes the cluster id of an answer, 0 if it has none. Returns the client's own id as the error if that is another.
    pub(super) fn answered(&mut self, index: usize, cluster: u64, now: Instant) -> Result<(), u64> {
        if cluster == 0 {
            return Ok(());
        }
        if self.clusters.is_empty() {
            self.clusters.push(cluster);
        }
        if cluster == self.cluster() {
            self.challenge = None;
            self.endpoints.insert(index, Seen::Own);
            return Ok(());
        }
        let (_, answers) = self.challenge.get_or_insert((now, 0));
        *answers = answers.saturating_add(1);
        if let seen @ Seen::Own = self.endpoints.entry(index).or_insert(Seen::Other) {
            *seen = Seen::TakenOver;
        }
        Err(self.cluster())
    }

    /// Records that an endpoint has passed a check. A mere answer doesn't count, since the last member of a cluster that
    /// is being replaced still gives those.
    pub(super) fn served(&mut self, index: usize) {
        if self.is_familiar(index) {
            self.endpoints.values_mut().filter(|seen| **seen == Seen::Other).for_each(|seen| *seen = Seen::Stray);
        }
    }

    /// Returns whether the last answer of an endpoint came from the client's cluster, or there is none yet.
    pub(super) fn is_familiar(&self, index: usize) -> bool {
        self.clusters.is_empty() || self.endpoints.get(&index) == Some(&Seen::Own)
    }

    pub(super) fn is_stray(&self, index: usize) -> bool {
        self.endpoints.get(&index) == Some(&Seen::Stray)
    }

    /// Returns the question whether another cluster descends from the client's, if that is gone.
    pub(super) fn succession(&self, cluster_id: u64, now: Instant) -> Option<DescentRequest> {
        let (since, answers) = self.challenge?;
        let is_gone = answers >= SUCCESSION_ANSWERS && now >= since + SUCCESSION_TIME;
        is_gone.then(|| DescentRequest { cluster_id, ancestors: self.clusters.clone() })
    }

    /// Moves to another cluster. Returns false if the client's has answered in the meantime.
    pub(super) fn adopt(&mut self, cluster: u64, now: Instant) -> bool {
        let is_gone = self.succession(cluster, now).is_some();
        if is_gone {
            self.clusters.push(cluster);
            self.challenge = None;
        }
        is_gone
    }
}
