use std::fmt::{self, Write as _};
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use bytes::Bytes;

use crate::keyspace::KnownCluster;
use crate::kv::ReadPoint;
use crate::{Error, ErrorKind, KeyRange, KeyValue, LeaseId, Revision};

/// How far a [`Follow`](crate::Follow) has come. Save it as text with `to_string`, and `parse` it to
/// [resume](crate::Follow::resume). With the feature `serde`, it is serialized as that text.
///
/// Besides the revision, it identifies the cluster, the range and the last change, so that a store with another history
/// is noticed. A position that is converted from a [`Revision`] lacks these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    pub(super) point: ReadPoint,
    /// Digest of the range; 0 if it is unknown.
    pub(super) range: u64,
    pub(super) last: Option<LastEvent>,
    /// True at the start of a reset, when the program's keys belong to no revision.
    pub(super) is_in_reset: bool,
}

/// The newest event that was delivered. Its key has not changed again up to the position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LastEvent {
    /// Includes the namespace.
    pub(super) key: Bytes,
    pub(super) revision: Revision,
    pub(super) change: KeyEffect,
}

/// The effect of an event on its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyEffect {
    /// The key has the pair with this digest.
    Put(u64),
    /// The key is missing, and existed at the revision before.
    Deleted,
    /// The key is missing. It may have come and gone within one revision, which no read shows.
    Absent,
}

impl Position {
    /// Returns the revision.
    pub fn revision(&self) -> Revision {
        self.point.revision
    }

    /// Parses `REVISION.CLUSTER.RANGE[.reset | .KEY.REVISION.CHANGE]`.
    fn parse(text: &str) -> Option<Position> {
        let fields: Vec<_> = text.split('.').collect();
        let [revision, cluster, range, rest @ ..] = &fields[..] else {
            return None;
        };
        let last = match *rest {
            [] | ["reset"] => None,
            [key, revision, change] => Some(LastEvent {
                key: BASE64.decode(key).ok()?.into(),
                revision: parse_revision(revision)?,
                change: match change {
                    "deleted" => KeyEffect::Deleted,
                    "absent" => KeyEffect::Absent,
                    digest => KeyEffect::Put(parse_hex(digest)?),
                },
            }),
            _ => return None,
        };

        Some(Position {
            point: ReadPoint {
                revision: parse_revision(revision)?,
                cluster: KnownCluster::new(parse_hex(cluster)?),
            },
            range: parse_hex(range)?,
            last,
            is_in_reset: rest == ["reset"],
        })
    }
}

/// Returns the fields of `FIELDS.CHECKSUM` if the checksum is right. Later formats must keep this frame, so that this
/// version can tell them from damage.
fn verified_fields(text: &str) -> Option<&str> {
    let (fields, checksum) = text.rsplit_once('.')?;
    (parse_hex(checksum)? == digest(fields.as_bytes(), &[])).then_some(fields)
}

fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

fn parse_revision(text: &str) -> Option<Revision> {
    Revision::new(text.parse().ok()?)
}

impl From<Revision> for Position {
    fn from(revision: Revision) -> Position {
        Position {
            point: revision.into(),
            range: 0,
            last: None,
            is_in_reset: false,
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReadPoint { revision, cluster } = self.point;
        let mut text = format!("{revision}.{:x}.{:x}", cluster.id(), self.range);
        if self.is_in_reset {
            text.push_str(".reset");
        } else if let Some(last) = &self.last {
            write!(text, ".{last}")?;
        }

        // Without a checksum, a damaged revision would silently skip changes.
        write!(f, "{text}.{:x}", digest(text.as_bytes(), &[]))
    }
}

impl fmt::Display for LastEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.", BASE64.encode(&self.key), self.revision)?;
        match self.change {
            KeyEffect::Put(digest) => write!(f, "{digest:x}"),
            KeyEffect::Deleted => f.write_str("deleted"),
            KeyEffect::Absent => f.write_str("absent"),
        }
    }
}

impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Position, Error> {
        let fields = verified_fields(text.trim()).ok_or_else(|| {
            Error::with(
                ErrorKind::InvalidArgument,
                "the text is not a saved position, or is damaged",
            )
        })?;

        Position::parse(fields).ok_or_else(|| {
            Error::with_full_message(
                ErrorKind::Unsupported,
                "the position was saved by a newer version: keep it, and use that version",
            )
        })
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Position {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for Position {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Position, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// Returns a digest of the bounds of a range. It includes their lengths, so that the key `ab` and the interval from `a`
/// to `b` differ.
pub(super) fn digest_of_range(range: &KeyRange) -> u64 {
    let mut lengths = Vec::new();
    let mut bounds = Vec::new();
    for part in range.parts() {
        let (start, end) = part.to_wire();
        for bound in [start, end] {
            lengths.extend((bound.len() as u64).to_le_bytes());
            bounds.extend(bound);
        }
    }
    digest(&lengths, &bounds)
}

/// Returns a digest of everything in a pair but its key.
pub(super) fn digest_of_pair(pair: &KeyValue) -> u64 {
    let lease = pair.lease().map_or(0, LeaseId::get);
    let numbers = [
        pair.create_revision().get(),
        pair.mod_revision().get(),
        pair.version().cast_signed(),
        lease,
    ];
    digest(numbers.map(i64::to_le_bytes).as_flattened(), pair.value())
}

/// FNV-1a. Programs save digests, so this can't be the hasher of the standard library, which may change.
fn digest(first: &[u8], second: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x100_0000_01b3;

    first.iter().chain(second).fold(OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(PRIME)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAVED: [&str; 5] = [
        "7.0.0.a8daa0ccfd40de86",
        "7.ab.cd.reset.3be959b035c207dd",
        "7.ab.cd.L2E.5.ef.9625c6f2513c357f",
        "7.ab.cd.L2E.5.deleted.7a717ab4025daa41",
        "7.ab.cd.L2E.5.absent.32521907c484d7d1",
    ];

    #[test]
    fn saved_positions_stay_readable() {
        for text in SAVED {
            let position: Position = format!("{text}\n").parse().unwrap();
            assert_eq!(position.revision().get(), 7);
            assert_eq!(position.to_string(), text);
        }
        assert_eq!(digest(b"foo", b"bar"), 0x8594_4171_f739_67e8);
    }

    #[cfg(feature = "json")]
    #[test]
    fn serde_has_positions_as_text_and_revisions_as_numbers() {
        let json = format!("[{:?},7]", SAVED[2]);
        let both: (Position, Revision) = serde_json::from_str(&json).unwrap();
        assert_eq!(both.0.revision(), both.1);
        assert_eq!(serde_json::to_string(&both).unwrap(), json);
        assert!(serde_json::from_str::<Revision>("-1").is_err());
    }

    #[test]
    fn damaged_positions_are_refused() {
        for text in SAVED {
            for index in 0..text.len() {
                let (start, rest) = text.split_at(index);
                let other = if rest.starts_with('1') { '2' } else { '1' };
                for damaged in [start, &format!("{start}{other}{}", &rest[1..])] {
                    let error = damaged.parse::<Position>().unwrap_err();
                    assert_eq!(error.kind(), ErrorKind::InvalidArgument);
                }
            }
        }
    }
}
