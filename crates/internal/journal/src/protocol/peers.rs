//! The failure detector: decides from their heartbeats which peers are active, and whether they have verified a new
//! server.
//!
//! After a restart or failover of the database, each member *verifies* the new server: it checks that the server still
//! has every row that the member applied. The server is *trusted* once all members have verified it, or after a
//! timeout.
//!
//! A peer's silence is measured between two reads of the heartbeats, and each read adds at most a third of the election
//! timeout. So neither an outage of the database nor a pause of this member makes a peer look dead.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;

use crate::Heartbeat;
use crate::format::MemberStatus;

/// Number of election timeouts after which the heartbeat of an inactive peer is removed.
const GONE_AFTER_TIMEOUTS: u32 = 4;

/// Number of election timeouts that peers get to verify a new server.
const VERIFICATION_TIMEOUTS: u32 = 3;

/// Another member that has a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// True if the peer keeps up with the journal, as far as this member can tell.
    pub is_active: bool,
    /// True if the peer has been silent for so long that its heartbeat should be removed.
    pub is_gone: bool,
    /// True if the peer is about to stop.
    pub declines_leadership: bool,
    /// The payload that the peer last passed to [`Protocol::begin`](crate::Protocol::begin). Empty while unknown.
    pub payload: Bytes,
    /// Bounds on the time at which the peer sent `payload`, by this member's clock.
    pub written: Option<Range<Duration>>,
}

/// The observations of one peer's heartbeat.
#[derive(Debug, Default)]
struct ObservedPeer {
    status: MemberStatus,
    /// Time for which [`MemberStatus::beats`] was seen not to change.
    silence: Duration,
    /// See [`Peer::written`].
    written: Option<Range<Duration>>,
    /// The last three values of [`MemberStatus::beats`], each with the start of the last exchange that returned it.
    sightings: VecDeque<(u64, Duration)>,
}

/// The wait for peers to verify a new server.
#[derive(Debug)]
struct Verification {
    /// Peers that were active before the server changed. They are tracked here because a restored server may lack their
    /// heartbeats.
    expected_peers: BTreeSet<u64>,
    waited: Duration,
}

#[derive(Debug)]
pub(super) struct Peers {
    own_id: u64,
    election_timeout: Duration,
    by_id: BTreeMap<u64, ObservedPeer>,
    /// Start time of the last exchange that read the heartbeats.
    pub(super) listed_at: Option<Duration>,
    server: Option<u64>,
    verification: Option<Verification>,
}

impl Peers {
    pub(super) fn new(own_id: u64, election_timeout: Duration) -> Peers {
        Peers {
            own_id,
            election_timeout,
            by_id: BTreeMap::new(),
            listed_at: None,
            server: None,
            verification: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the server of the last response, unless peers are still verifying it.
    pub(super) fn trusted_server(&self) -> Option<u64> {
        match self.verification {
            Some(_) => None,
            None => self.server,
        }
    }

    /// Records the server of a response, and starts its verification if it is a new one.
    pub(super) fn record_server(&mut self, server: u64) {
        if self.server == Some(server) {
            return;
        }
        self.server = Some(server);

        let mut expected_peers = match self.verification.take() {
            Some(unfinished) => unfinished.expected_peers,
            None => BTreeSet::new(),
        };
        expected_peers.extend(self.by_id.keys().filter(|id| self.is_active(**id)));
        self.verification = Some(Verification {
            expected_peers,
            waited: Duration::ZERO,
        });
    }

    /// Treats a member that appears in a row as running, until the heartbeats are next read. Returns true if the member
    /// was unknown.
    pub(super) fn assume_running(&mut self, id: u64) -> bool {
        let is_new = id != self.own_id && !self.by_id.contains_key(&id);
        if is_new {
            self.by_id.insert(id, ObservedPeer::default());
        }
        is_new
    }

    /// Records the heartbeats returned by an exchange that ran during `exchange_span`.
    pub(super) fn record_heartbeats(
        &mut self,
        heartbeats: Vec<Heartbeat>,
        exchange_span: Range<Duration>,
    ) {
        let elapsed = match self.listed_at {
            Some(last) => exchange_span.start.saturating_sub(last),
            None => Duration::ZERO,
        };
        // The cap keeps a database outage, or a pause of this member, from making peers look dead.
        let elapsed_capped = elapsed.min(self.election_timeout / 3);
        self.listed_at = Some(exchange_span.start);

        // Peers whose heartbeats were removed are forgotten.
        let mut previous = std::mem::take(&mut self.by_id);
        for Heartbeat { member, status } in heartbeats {
            if member == self.own_id {
                continue;
            }

            // A peer whose status can't be decoded becomes inactive.
            let status = MemberStatus::decode(status).unwrap_or_default();
            let mut observed = previous.remove(&member).unwrap_or_default();
            observed.update(status, &exchange_span, elapsed_capped);
            self.by_id.insert(member, observed);
        }

        self.advance_verification(elapsed_capped);
    }

    /// Ends the verification of a new server once no peer is left to wait for, or after its timeout.
    fn advance_verification(&mut self, elapsed_capped: Duration) {
        let Some(verification) = &mut self.verification else {
            return;
        };
        verification.waited += elapsed_capped;

        // A peer that has never verified any server is still starting, and isn't waited for.
        let have_all_verified = self
            .by_id
            .values()
            .filter_map(|peer| peer.status.verified_server)
            .all(|server| Some(server) == self.server);
        let are_all_listed = verification
            .expected_peers
            .iter()
            .all(|member| self.by_id.contains_key(member));
        let has_timed_out = verification.waited >= self.election_timeout * VERIFICATION_TIMEOUTS;

        if (have_all_verified && are_all_listed) || has_timed_out {
            self.verification = None;
        }
    }

    pub(super) fn is_active(&self, id: u64) -> bool {
        self.by_id
            .get(&id)
            .is_some_and(|peer| peer.silence < self.timeout_of(peer))
    }

    fn timeout_of(&self, peer: &ObservedPeer) -> Duration {
        Duration::from_millis(peer.status.timeout_ms).max(self.election_timeout)
    }

    fn is_gone(&self, peer: &ObservedPeer) -> bool {
        let grace = self.election_timeout * GONE_AFTER_TIMEOUTS;
        peer.silence >= self.timeout_of(peer).saturating_add(grace)
    }

    /// Returns the peers by id. Without contact with the database, none of them counts as active.
    pub(super) fn describe(&self, has_contact: bool) -> BTreeMap<u64, Peer> {
        let mut peers = BTreeMap::new();
        for (&id, observed) in &self.by_id {
            let peer = Peer {
                is_active: has_contact && self.is_active(id),
                is_gone: self.is_gone(observed),
                declines_leadership: observed.status.declines_leadership,
                payload: observed.status.payload.clone(),
                written: observed.written.clone(),
            };
            peers.insert(id, peer);
        }
        peers
    }
}

impl ObservedPeer {
    /// Records one reading of the peer's heartbeat. Without a new beat, `elapsed_capped` is added to its silence.
    fn update(
        &mut self,
        status: MemberStatus,
        exchange_span: &Range<Duration>,
        elapsed_capped: Duration,
    ) {
        if let Some((beats, seen_at)) = self.sightings.back_mut()
            && *beats == status.beats
        {
            *seen_at = exchange_span.start;
            self.silence += elapsed_capped;
        } else {
            self.silence = Duration::ZERO;
            self.sightings
                .push_back((status.beats, exchange_span.start));
            if self.sightings.len() > 3 {
                self.sightings.pop_front();
            }
        }

        if status != self.status {
            // Find a lower bound for the time at which this status was written. A peer creates the status with N beats
            // only after N - 1 was stored, so an exchange that still returned N - 2 began before N was created.
            let earlier_sighting = self
                .sightings
                .iter()
                .rfind(|(beats, _)| beats.saturating_add(2) <= status.beats);
            self.written = earlier_sighting.map(|(_, at)| *at..exchange_span.end);
            self.status = status;
        }
    }
}
