use std::fmt::{self, Write as _};
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use bytes::Bytes;

use crate::keyspace::ClusterIdentity;
use crate::{Error, ErrorKind, KeyRange, KeyValue, LeaseId, Revision};

/// How far a [`Follow`](crate::Follow) has come. Save it as text with `to_string`, and `parse` it to
/// [resume](crate::Follow::resume). With the feature `serde`, it is serialized as that text.
///
/// Besides the revision, it identifies the cluster, its epoch, the range and the last change, so that a store with another history
/// is noticed. A position that is converted from a [`Revision`] lacks these.
///
/// **The text is as confidential as the keys and values of the range.** It has the key of the last change, and a hash
/// from which a short value can be recovered. Keep it out of logs and URLs. `Debug` leaves out both.
#[derive(Clone, PartialEq, Eq)]
pub struct Position {
    pub(super) revision: Revision,
    /// An [epoch](crate::epochs) whose history includes the revision; 0 if it is unknown.
    pub(super) epoch: u64,
    pub(super) cluster: ClusterIdentity,
    /// Digest of the range; 0 if it is unknown.
    pub(super) range: u64,
    pub(super) last: Option<LastEvent>,
    pub(super) coverage: Coverage,
}

/// Which of a subscriber's keys are those of the store at the revision of its position.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Coverage {
    /// None of them: a reset has just begun.
    Nothing,
    /// Those up to and including `key`: a reset has listed them.
    UpTo {
        key: Bytes,
        /// Number of connections that have ended in the middle of the changes that come next.
        stalls: u8,
    },
    All,
}

/// The newest event that was delivered. Its key has not changed again up to the position.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct LastEvent {
    /// Includes the namespace.
    pub(super) key: Bytes,
    /// For the newest pair of a list, this is the revision of the list: other keys may have been deleted in between.
    pub(super) revision: Revision,
    pub(super) change: KeyEffect,
    pub(super) quiet: Quiet,
}

/// What is known about the whole range, from the revision of a [`LastEvent`] to that of its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quiet {
    /// The range has no newer pair at the position, but keys may have been deleted.
    NoNewerPair,
    /// Nothing has changed. In the text, the event's revision then has a leading zero, which versions that don't know
    /// this claim accept and ignore.
    NoChange,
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
        self.revision
    }

    /// Parses `REVISION[~EPOCH].CLUSTER.ORIGIN.RANGE[.reset | .listedSTALLS-KEY][.KEY.REVISION.CHANGE]`.
    fn parse(text: &str) -> Option<Position> {
        let fields: Vec<_> = text.split('.').collect();
        let [revision, cluster, origin, range, rest @ ..] = &fields[..] else {
            return None;
        };

        let (revision, epoch) = revision.split_once('~').unwrap_or((revision, "0"));
        let (coverage, last) = match rest {
            [coverage, last @ ..] if matches!(last.len(), 0 | 3) => {
                (Coverage::parse(coverage)?, last)
            }
            last => (Coverage::All, last),
        };
        let last = match *last {
            [] => None,
            [key, revision, change] => Some(LastEvent::parse(key, revision, change)?),
            _ => return None,
        };

        Some(Position {
            revision: parse_revision(revision)?,
            epoch: parse_hex(epoch)?,
            cluster: ClusterIdentity {
                id: parse_hex(cluster)?,
                origin: parse_hex(origin)?,
            },
            range: parse_hex(range)?,
            last,
            coverage,
        })
    }
}

impl Coverage {
    fn parse(text: &str) -> Option<Coverage> {
        if text == "reset" {
            return Some(Coverage::Nothing);
        }

        let (stalls, key) = text.strip_prefix("listed")?.split_once('-')?;
        Some(Coverage::UpTo {
            key: parse_key(key)?,
            stalls: stalls.parse().ok()?,
        })
    }
}

impl LastEvent {
    fn parse(key: &str, revision: &str, change: &str) -> Option<LastEvent> {
        Some(LastEvent {
            key: parse_key(key)?,
            revision: parse_revision(revision)?,
            change: match change {
                "deleted" => KeyEffect::Deleted,
                "absent" => KeyEffect::Absent,
                digest => KeyEffect::Put(parse_hex(digest)?),
            },
            quiet: match revision.as_bytes() {
                [b'0', _, ..] => Quiet::NoChange,
                _ => Quiet::NoNewerPair,
            },
        })
    }
}

/// Returns the fields of `FIELDS.CHECKSUM` if the checksum is right. Later formats must keep this frame, so that this
/// version can tell them from damage.
fn verified_fields(text: &str) -> Option<&str> {
    let (fields, checksum) = text.rsplit_once('.')?;
    (parse_hex(checksum)? == digest(fields.as_bytes(), &[])).then_some(fields)
}

fn parse_key(text: &str) -> Option<Bytes> {
    BASE64.decode(text).ok().map(Bytes::from)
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
            revision,
            epoch: 0,
            cluster: ClusterIdentity::default(),
            range: 0,
            last: None,
            coverage: Coverage::All,
        }
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Position")
            .field("revision", &self.revision)
            .field("cluster", &format_args!("{:x}", self.cluster.id))
            .finish_non_exhaustive()
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ClusterIdentity { id, origin } = self.cluster;
        let mut text = self.revision.to_string();
        if self.epoch != 0 {
            write!(text, "~{:x}", self.epoch)?;
        }
        write!(text, ".{id:x}.{origin:x}.{:x}", self.range)?;

        match &self.coverage {
            Coverage::Nothing => text.push_str(".reset"),
            Coverage::UpTo { key, stalls } => {
                write!(text, ".listed{stalls}-{}", BASE64.encode(key))?
            }
            Coverage::All => {}
        }
        if let Some(last) = &self.last {
            write!(text, ".{last}")?;
        }

        // Without a checksum, a damaged revision would silently skip changes.
        write!(f, "{text}.{:x}", digest(text.as_bytes(), &[]))
    }
}

impl fmt::Display for LastEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = match self.quiet {
            Quiet::NoNewerPair => "",
            Quiet::NoChange => "0",
        };
        write!(f, "{}.{mark}{}.", BASE64.encode(&self.key), self.revision)?;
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

    const SAVED: [&str; 10] = [
        "7.0.0.0.9de23fe6d2224f58",
        "7.ab.12.cd.reset.55cd2224771893dc",
        "7.ab.12.cd.L2E.5.ef.9bf3fe621c61915c",
        "7.ab.12.cd.L2E.5.deleted.b44674b92b24126c",
        "7.ab.12.cd.L2E.5.absent.29cd3e994aab38c2",
        "7.ab.12.cd.listed0-L2I.cf1dea558c30565c",
        "7.ab.12.cd.listed1-L2I.L2E.5.ef.d69a0289a6102176",
        "7.ab.12.cd.L2E.05.ef.19858ced3b08c94c",
        "7.ab.12.cd.L2E.0.absent.deca75e1c0cb1d7b",
        "7~1f.ab.12.cd.L2E.05.ef.8fc8a4babdca641f",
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

    #[test]
    fn debug_output_has_no_key_and_no_digest() {
        for text in &SAVED[1..] {
            let position: Position = text.parse().unwrap();
            assert_eq!(
                format!("{position:?}"),
                format!(
                    "Position {{ revision: {:?}, cluster: ab, .. }}",
                    position.revision()
                )
            );
        }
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

    /// A program may discard a damaged position, but must keep one that it can use again after an upgrade.
    #[test]
    fn positions_in_an_unknown_format_are_not_taken_for_damage() {
        for fields in [
            "7.ab.12",
            "7.ab.12.cd.new",
            "7.ab.12.cd.reset.new",
            "7.ab.12.cd.L2E.5.new",
            "7.ab.12.cd.reset.L2E.5.ef.new",
        ] {
            let text = format!("{fields}.{:x}", digest(fields.as_bytes(), &[]));
            let error = text.parse::<Position>().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{text}");
        }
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
