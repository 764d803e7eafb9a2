use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use bytes::Bytes;

use crate::keyspace::KnownCluster;
use crate::kv::ReadPoint;
use crate::{Error, ErrorKind, KeyValue, LeaseId, Revision};

/// How far a [`Follow`](crate::Follow) has come. Save it as text with `to_string`, and `parse` it to
/// [resume](crate::Follow::resume).
///
/// Besides the revision, it identifies the cluster, the range and the last change, so that a store with another history
/// is noticed. A position that is converted from a [`Revision`] lacks these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    pub(super) point: ReadPoint,
    /// Digest of the range; 0 if it is unknown.
    pub(super) range: u64,
    pub(super) last: Option<LastEvent>,
}

/// The newest event that was delivered. Its key has not changed again up to the position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LastEvent {
    pub(super) key: Bytes,
    pub(super) revision: Revision,
    /// Digest of the pair; `None` for a deletion.
    pub(super) digest: Option<u64>,
}

/// Takes the place of the digest in the text of a deletion.
const DELETED: &str = "deleted";

impl Position {
    /// Returns the revision.
    pub fn revision(&self) -> Revision {
        self.point.revision
    }

    fn parse(text: &str) -> Option<Position> {
        let hex = |text| u64::from_str_radix(text, 16).ok();
        let decimal = |text: &str| Revision::new(text.parse().ok()?);
        let fields: Vec<_> = text.split('.').collect();
        let [revision, cluster, range, last @ ..] = &fields[..] else {
            return None;
        };
        let last = match *last {
            [] => None,
            [key, revision, digest] => Some(LastEvent {
                key: BASE64.decode(key).ok()?.into(),
                revision: decimal(revision)?,
                digest: if digest == DELETED {
                    None
                } else {
                    Some(hex(digest)?)
                },
            }),
            _ => return None,
        };
        let point = ReadPoint {
            revision: decimal(revision)?,
            cluster: KnownCluster::new(hex(cluster)?),
        };
        Some(Position {
            point,
            range: hex(range)?,
            last,
        })
    }
}

impl From<Revision> for Position {
    fn from(revision: Revision) -> Position {
        Position {
            point: revision.into(),
            range: 0,
            last: None,
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{:x}.{:x}",
            self.point.revision,
            self.point.cluster.id(),
            self.range
        )?;
        let Some(LastEvent {
            key,
            revision,
            digest,
        }) = &self.last
        else {
            return Ok(());
        };
        write!(f, ".{}.{revision}.", BASE64.encode(key))?;
        match digest {
            Some(digest) => write!(f, "{digest:x}"),
            None => f.write_str(DELETED),
        }
    }
}

impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Position, Error> {
        let invalid = || {
            Error::with(
                ErrorKind::InvalidArgument,
                format!("{text:?} is not a saved position"),
            )
        };
        Position::parse(text.trim()).ok_or_else(invalid)
    }
}

/// Returns a digest of everything in a pair but its key.
pub(super) fn digest_of(pair: &KeyValue) -> u64 {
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
pub(super) fn digest(first: &[u8], second: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    first.iter().chain(second).fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_positions_stay_readable() {
        for text in ["7.0.0", "7.ab.cd.L2E.5.ef", "7.ab.cd.L2E.5.deleted"] {
            let position: Position = format!("{text}\n").parse().unwrap();
            assert_eq!(position.revision().get(), 7);
            assert_eq!(position.to_string(), text);
        }
        assert_eq!(digest(b"foo", b"bar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn damaged_positions_are_refused() {
        for text in [
            "",
            "7",
            "-7.0.0",
            "7.ab.cd.L2E",
            "7.ab.cd.L2E.5.",
            "7.ab.cd.!.5.ef",
            "7.ab.cd.L2E.5.ef.0",
        ] {
            assert_eq!(
                text.parse::<Position>().unwrap_err().kind(),
                ErrorKind::InvalidArgument,
                "{text}"
            );
        }
    }
}
