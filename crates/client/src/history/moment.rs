use std::time::{Duration, SystemTime, UNIX_EPOCH};

use stentor_proto::historypb::{self, moment::At};

use crate::keyspace::revision;
use crate::{Error, ErrorKind, Result, Revision};

/// Point in history. A [`Revision`], a [`SystemTime`] and a [`Stamp`] convert to it.
///
/// Times are those that the members of the cluster agree on, with a precision of one millisecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Moment {
    /// The newest revision.
    Now,
    /// This revision, which must not be [`Revision::ZERO`].
    Revision(Revision),
    /// The newest revision at this time. A time in the future means [`Now`](Self::Now).
    Time(SystemTime),
    /// The newest revision this long ago. It doesn't depend on the clock of the client.
    Ago(Duration),
}

/// Revision with the time at which it was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stamp {
    /// The revision.
    pub revision: Revision,
    /// Its time, or `None` if that is unknown, as for history that was imported from etcd.
    pub time: Option<SystemTime>,
    /// False if the revision was found by time, and another one may have been the newest then. This happens if the
    /// servers' clocks have jumped or disagree, and for times before a restore.
    pub is_reliable: bool,
}

impl Moment {
    pub(super) fn to_wire(self) -> historypb::Moment {
        let at = match self {
            Moment::Now => None,
            Moment::Revision(revision) => Some(At::Revision(revision.get())),
            Moment::Time(time) => Some(At::UnixMs(
                time.duration_since(UNIX_EPOCH).map_or(0, millis),
            )),
            Moment::Ago(duration) => Some(At::AgoMs(millis(duration))),
        };
        historypb::Moment { at }
    }
}

impl From<Revision> for Moment {
    fn from(revision: Revision) -> Moment {
        Moment::Revision(revision)
    }
}

impl From<SystemTime> for Moment {
    fn from(time: SystemTime) -> Moment {
        Moment::Time(time)
    }
}

impl From<Stamp> for Moment {
    fn from(stamp: Stamp) -> Moment {
        Moment::Revision(stamp.revision)
    }
}

impl Stamp {
    /// Converts a field that a response must have.
    pub(super) fn from_wire(stamp: Option<historypb::Stamp>) -> Result<Stamp> {
        let stamp = stamp.ok_or_else(|| {
            Error::with(ErrorKind::Protocol, "the revision of a moment is missing")
        })?;

        Ok(Stamp {
            revision: revision(stamp.revision),
            time: time(stamp.unix_ms),
            is_reliable: !stamp.unreliable,
        })
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts milliseconds since 1970, where 0 means unknown.
pub(super) fn time(unix_ms: u64) -> Option<SystemTime> {
    if unix_ms == 0 {
        return None;
    }
    UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms))
}
