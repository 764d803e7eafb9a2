//! What a member concludes from the presences: who is alive, and who vouches for a new server.
//!
//! Only the time between two listings counts against others, and only a limited part of it. So an outage of the database
//! or a pause of this member makes nobody look dead.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;

use crate::Presence;
use crate::format::Note;

/// Election timeouts for which a member may be silent before its presence is removed.
const GONE_AFTER: u32 = 4;

/// Election timeouts that members get to vouch for a new server.
const VOUCHING_TIMEOUT: u32 = 3;

/// Another member that has a presence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Other {
    /// True if it keeps up with the journal, as far as this member can tell.
    pub is_active: bool,
    /// True if it has been silent for so long that its presence should be removed.
    pub is_gone: bool,
    /// True if it is about to stop.
    pub declines_leadership: bool,
    /// The payload that it has last passed to [`Protocol::begin`](crate::Protocol::begin). Empty until that is known.
    pub payload: Bytes,
    /// The time within which it has done that, by this member's clock.
    pub written: Option<Range<Duration>>,
}

#[derive(Debug, Default)]
struct Observed {
    note: Note,
    silence: Duration,
    written: Option<Range<Duration>>,
    /// The last three values of [`Note::beats`], each with the beginning of the last listing that has shown it.
    sightings: VecDeque<(u64, Duration)>,
}

/// The wait for the others after the server has changed.
#[derive(Debug)]
struct Vouching {
    /// Members that were active before. The new server may not know them.
    remembered: BTreeSet<u64>,
    waited: Duration,
}

#[derive(Debug)]
pub(super) struct Others {
    own: u64,
    election_timeout: Duration,
    by_id: BTreeMap<u64, Observed>,
    /// Beginning of the last exchange that has listed the presences.
    pub(super) listed_at: Option<Duration>,
    server: Option<u64>,
    vouching: Option<Vouching>,
}

impl Others {
    pub(super) fn new(own: u64, election_timeout: Duration) -> Others {
        Others { own, election_timeout, by_id: BTreeMap::new(), listed_at: None, server: None, vouching: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the server of the last reply, unless members may still find that it has lost rows.
    pub(super) fn trusted_server(&self) -> Option<u64> {
        self.server.filter(|_| self.vouching.is_none())
    }

    pub(super) fn answered_by(&mut self, server: u64) {
        if self.server.replace(server) != Some(server) {
            let mut remembered = self.vouching.take().map(|vouching| vouching.remembered).unwrap_or_default();
            remembered.extend(self.by_id.keys().filter(|id| self.is_active(**id)));
            self.vouching = Some(Vouching { remembered, waited: Duration::ZERO });
        }
    }

    /// Assumes that a member which a row names is present, until the next listing. Returns true if it wasn't known.
    pub(super) fn mentioned(&mut self, id: u64) -> bool {
        let is_new = id != self.own && !self.by_id.contains_key(&id);
        if is_new {
            self.by_id.insert(id, Observed::default());
        }
        is_new
    }

    /// Records the presences that an exchange has read during `time`.
    pub(super) fn listed(&mut self, present: Vec<Presence>, time: Range<Duration>) {
        let elapsed = self.listed_at.replace(time.start).map_or(Duration::ZERO, |last| time.start.saturating_sub(last));
        let step = elapsed.min(self.election_timeout / 3);
        let mut before = std::mem::take(&mut self.by_id);
        for Presence { member, note } in present.into_iter().filter(|presence| presence.member != self.own) {
            let mut observed = before.remove(&member).unwrap_or_default();
            // A member whose note can't be read falls silent.
            observed.update(Note::decode(note).unwrap_or_default(), &time, step);
            self.by_id.insert(member, observed);
        }
        let Some(vouching) = &mut self.vouching else { return };
        vouching.waited += step;
        let is_behind = |other: &Observed| other.note.vouches_for.is_some_and(|server| Some(server) != self.server);
        let is_complete = !self.by_id.values().any(is_behind)
            && vouching.remembered.iter().all(|member| self.by_id.contains_key(member));
        if is_complete || vouching.waited >= self.election_timeout * VOUCHING_TIMEOUT {
            self.vouching = None;
        }
    }

    pub(super) fn is_active(&self, id: u64) -> bool {
        self.by_id.get(&id).is_some_and(|other| other.silence < self.patience_with(other))
    }

    fn patience_with(&self, other: &Observed) -> Duration {
        Duration::from_millis(other.note.patience_ms).max(self.election_timeout)
    }

    pub(super) fn describe(&self, is_in_touch: bool) -> BTreeMap<u64, Other> {
        let describe = |id, other: &Observed| Other {
            is_active: is_in_touch && self.is_active(id),
            is_gone: other.silence >= self.patience_with(other).saturating_add(self.election_timeout * GONE_AFTER),
            declines_leadership: other.note.declines_leadership,
            payload: other.note.payload.clone(),
            written: other.written.clone(),
        };
        self.by_id.iter().map(|(id, other)| (*id, describe(*id, other))).collect()
    }
}

impl Observed {
    fn update(&mut self, note: Note, time: &Range<Duration>, step: Duration) {
        match self.sightings.back_mut().filter(|(beats, _)| *beats == note.beats) {
            Some((_, at)) => (*at, self.silence) = (time.start, self.silence + step),
            None => {
                self.silence = Duration::ZERO;
                self.sightings.push_back((note.beats, time.start));
                if self.sightings.len() > 3 {
                    self.sightings.pop_front();
                }
            }
        }
        if note != self.note {
            // A note is made after the one with one beat less was stored. So a listing with two less began before it.
            let earlier = self.sightings.iter().rfind(|(beats, _)| beats.saturating_add(2) <= note.beats);
            self.written = earlier.map(|(_, at)| *at..time.end);
            self.note = note;
        }
    }
}
