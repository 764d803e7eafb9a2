//! The failure detector: decides from their heartbeats which peers are active, and whether they have verified a new
//! server.
//!
//! After a restart or failover of the database, each member checks that the server still has the rows that it has
//! applied. The server is *trusted* once all have reported that, or after a timeout.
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
    /// True if it keeps up with the journal, as far as this member can tell.
    pub is_active: bool,
    /// True if it has been silent for so long that its heartbeat should be removed.
    pub is_gone: bool,
    /// True if it is about to stop.
    pub declines_leadership: bool,
    /// The payload that it has last passed to [`Protocol::begin`](crate::Protocol::begin). Empty until that is known.
    pub payload: Bytes,
    /// Bounds on the time at which it sent that payload, by this member's clock.
    pub written: Option<Range<Duration>>,
}

#[derive(Debug, Default)]
struct Observed {
    status: MemberStatus,
    silence: Duration,
    written: Option<Range<Duration>>,
    /// The last three values of [`MemberStatus::beats`], each with the start of the last exchange that returned it.
    sightings: VecDeque<(u64, Duration)>,
}

/// The wait for peers to verify a new server.
#[derive(Debug)]
struct Verification {
    /// Peers that were active before. A restored server may lack their heartbeats.
    remembered: BTreeSet<u64>,
    waited: Duration,
}

#[derive(Debug)]
pub(super) struct Peers {
    own: u64,
    election_timeout: Duration,
    by_id: BTreeMap<u64, Observed>,
    /// Beginning of the last exchange that has listed the heartbeats.
    pub(super) listed_at: Option<Duration>,
    server: Option<u64>,
    verification: Option<Verification>,
}

impl Peers {
    pub(super) fn new(own: u64, election_timeout: Duration) -> Peers {
        Peers {
            own,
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
        self.server.filter(|_| self.verification.is_none())
    }

    pub(super) fn record_server(&mut self, server: u64) {
        if self.server.replace(server) != Some(server) {
            let mut remembered = self
                .verification
                .take()
                .map(|verification| verification.remembered)
                .unwrap_or_default();
            remembered.extend(self.by_id.keys().filter(|id| self.is_active(**id)));
            self.verification = Some(Verification {
                remembered,
                waited: Duration::ZERO,
            });
        }
    }

    /// Assumes that a member which a row names is running, until the heartbeats are read again. Returns true if it was
    /// unknown.
    pub(super) fn mentioned(&mut self, id: u64) -> bool {
        let is_new = id != self.own && !self.by_id.contains_key(&id);
        if is_new {
            self.by_id.insert(id, Observed::default());
        }
        is_new
    }

    /// Records the heartbeats that an exchange has read during `time`.
    pub(super) fn listed(&mut self, heartbeats: Vec<Heartbeat>, time: Range<Duration>) {
        let elapsed = self
            .listed_at
            .replace(time.start)
            .map_or(Duration::ZERO, |last| time.start.saturating_sub(last));
        let step = elapsed.min(self.election_timeout / 3);
        let mut before = std::mem::take(&mut self.by_id);
        for Heartbeat { member, status } in heartbeats
            .into_iter()
            .filter(|heartbeat| heartbeat.member != self.own)
        {
            let mut observed = before.remove(&member).unwrap_or_default();
            // A peer whose status can't be decoded becomes inactive.
            observed.update(
                MemberStatus::decode(status).unwrap_or_default(),
                &time,
                step,
            );
            self.by_id.insert(member, observed);
        }
        let Some(verification) = &mut self.verification else {
            return;
        };
        verification.waited += step;
        let is_behind = |peer: &Observed| {
            peer.status
                .verified_server
                .is_some_and(|server| Some(server) != self.server)
        };
        let is_complete = !self.by_id.values().any(is_behind)
            && verification
                .remembered
                .iter()
                .all(|member| self.by_id.contains_key(member));
        if is_complete || verification.waited >= self.election_timeout * VERIFICATION_TIMEOUTS {
            self.verification = None;
        }
    }

    pub(super) fn is_active(&self, id: u64) -> bool {
        self.by_id
            .get(&id)
            .is_some_and(|peer| peer.silence < self.timeout_of(peer))
    }

    fn timeout_of(&self, peer: &Observed) -> Duration {
        Duration::from_millis(peer.status.timeout_ms).max(self.election_timeout)
    }

    pub(super) fn describe(&self, has_contact: bool) -> BTreeMap<u64, Peer> {
        let describe = |id, peer: &Observed| Peer {
            is_active: has_contact && self.is_active(id),
            is_gone: peer.silence
                >= self
                    .timeout_of(peer)
                    .saturating_add(self.election_timeout * GONE_AFTER_TIMEOUTS),
            declines_leadership: peer.status.declines_leadership,
            payload: peer.status.payload.clone(),
            written: peer.written.clone(),
        };
        self.by_id
            .iter()
            .map(|(id, peer)| (*id, describe(*id, peer)))
            .collect()
    }
}

impl Observed {
    fn update(&mut self, status: MemberStatus, time: &Range<Duration>, step: Duration) {
        match self
            .sightings
            .back_mut()
            .filter(|(beats, _)| *beats == status.beats)
        {
            Some((_, at)) => (*at, self.silence) = (time.start, self.silence + step),
            None => {
                self.silence = Duration::ZERO;
                self.sightings.push_back((status.beats, time.start));
                if self.sightings.len() > 3 {
                    self.sightings.pop_front();
                }
            }
        }
        if status != self.status {
            // A peer creates status N only after status N - 1 was stored. So an exchange that still returned N - 2
            // began before N was created.
            let earlier = self
                .sightings
                .iter()
                .rfind(|(beats, _)| beats.saturating_add(2) <= status.beats);
            self.written = earlier.map(|(_, at)| *at..time.end);
            self.status = status;
        }
    }
}
