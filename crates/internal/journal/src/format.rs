//! The bytes that members store in the database. They are protobuf messages, to which fields are only ever added.
//!
//! A row has a frame around its message, so that any version can verify it:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | version of the format |
//! | 8 | number that no other batch has, big endian |
//! | rest | [`Content`] |
//! | 4 | CRC-32C of all before, big endian |

use bytes::{BufMut, Bytes};
use prost::Message;

use crate::{Batch, Fault, Place, Row};

/// Version of the format of rows.
const VERSION: u8 = 1;

const HEADER_BYTES: usize = 1 + 8;
const CRC_BYTES: usize = 4;

/// Identifies a journal. It is stored in the [head](crate::Head::label).
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Label {
    /// Id of the cluster.
    #[prost(fixed64, tag = "1")]
    pub cluster_id: u64,
    /// Increases whenever an operator accepts a loss, so that caches of earlier generations don't report that loss
    /// again. Never 0.
    #[prost(uint64, tag = "2")]
    pub generation: u64,
    /// True if the journal begins with a snapshot at position 0.
    #[prost(bool, tag = "3")]
    pub is_restored: bool,
    /// Random id of the last [`reopen`](crate::Database::reopen), or 0. It shows whether a failed call took effect, and
    /// keeps a delayed call from taking effect twice.
    #[prost(fixed64, tag = "4")]
    pub reopening: u64,
}

impl Label {
    /// Encodes the label.
    pub fn to_bytes(self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Decodes a label.
    ///
    /// # Errors
    /// Returns [`Fault::DamagedHead`] if the bytes aren't a label.
    pub fn from_bytes(bytes: &[u8]) -> Result<Label, Fault> {
        Label::decode(bytes)
            .ok()
            .filter(|label| label.generation != 0)
            .ok_or(Fault::DamagedHead)
    }
}

/// Properties of a [snapshot](crate::Snapshot::summary) that members need without reading it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Summary {
    /// Index of its last entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// [`Cursor::bytes`](crate::Cursor::bytes) after its last row.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// True if it is a backup whose revisions must be bumped.
    #[prost(bool, tag = "3")]
    pub needs_bump: bool,
    /// The snapshot's cluster version. A member that doesn't support this version refuses the snapshot.
    #[prost(uint32, tag = "4")]
    pub cluster_version: u32,
}

/// A request or a response from one member to another. They are [sent](crate::Database::send_and_receive) in batches,
/// each prefixed with its length.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PeerMessage {
    /// Id of the sending member.
    #[prost(fixed64, tag = "1")]
    pub sender: u64,
    /// Number that the caller gave the request. A response repeats it.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// True for a response.
    #[prost(bool, tag = "3")]
    pub is_response: bool,
    /// The request or the response.
    #[prost(bytes = "bytes", tag = "4")]
    pub payload: Bytes,
}

/// A claim to begin a term. It takes effect only if that term follows the current one.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Claim {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    /// Missing if the leader resigns.
    #[prost(fixed64, optional, tag = "2")]
    pub(crate) leader: Option<u64>,
}

/// The content of a row. Tag 5 is reserved.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Content {
    #[prost(fixed64, tag = "1")]
    pub(crate) author: u64,
    /// Sequence number of the exchange that has appended the row.
    #[prost(uint64, tag = "2")]
    pub(crate) sequence: u64,
    /// The claim takes effect before the entries, so they belong to the new term.
    #[prost(message, optional, tag = "3")]
    pub(crate) claim: Option<Claim>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub(crate) entries: Vec<Bytes>,
    /// True if no client can observe any of the entries. The author decides, so that all versions agree.
    #[prost(bool, tag = "6")]
    pub(crate) is_bookkeeping: bool,
}

impl Content {
    pub(crate) fn to_batch(&self) -> Batch {
        let nonce = self.author.wrapping_add(self.sequence);
        let mut data = Vec::with_capacity(HEADER_BYTES + self.encoded_len() + CRC_BYTES);
        data.put_u8(VERSION);
        data.put_u64(nonce);
        self.encode_raw(&mut data);
        let crc = crc32c::crc32c(&data);
        data.put_u32(crc);
        Batch {
            digest: digest(nonce, crc),
            data: data.into(),
        }
    }

    /// Decodes a row that has passed [`digest_of`].
    pub(crate) fn of(row: &Row) -> Result<Content, Fault> {
        let position = row.place.position;
        let end = row.data.len().saturating_sub(CRC_BYTES);
        match row.data.first() {
            Some(&VERSION) if end >= HEADER_BYTES => {
                Content::decode(row.data.slice(HEADER_BYTES..end))
                    .map_err(|_| Fault::DamagedRow { position })
            }
            Some(&version) if version > VERSION => Err(Fault::TooNew { position }),
            _ => Err(Fault::DamagedRow { position }),
        }
    }
}

impl Batch {
    /// Returns the batch that a row with this data was made of, or `None` if the data is damaged.
    pub fn from_data(data: Bytes) -> Option<Batch> {
        Some(Batch {
            digest: digest_of(&data)?,
            data,
        })
    }

    /// Returns a batch with one entry, for [`Database::reopen`](crate::Database::reopen). `author` is a random id.
    pub fn of_entry(author: u64, entry: Bytes) -> Batch {
        Content {
            author,
            entries: vec![entry],
            ..Content::default()
        }
        .to_batch()
    }
}

/// Returns the digest of the data of a row, or `None` if it is damaged.
pub(crate) fn digest_of(data: &[u8]) -> Option<u64> {
    let (framed, crc) = data.split_last_chunk::<CRC_BYTES>()?;
    let crc = u32::from_be_bytes(*crc);
    let nonce = framed.get(1..)?.first_chunk()?;
    (crc32c::crc32c(framed) == crc).then(|| digest(u64::from_be_bytes(*nonce), crc))
}

fn digest(nonce: u64, crc: u32) -> u64 {
    (nonce ^ (u64::from(crc) << 29)) % Place::MODULUS
}

/// The [status](crate::Heartbeat::status) in a member's heartbeat.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct MemberStatus {
    /// Number of exchanges that found the member's position in the journal. Peers watch it increase.
    #[prost(uint64, tag = "1")]
    pub(crate) beats: u64,
    /// Peers consider the member inactive if `beats` doesn't change for this many milliseconds.
    #[prost(uint64, tag = "2")]
    pub(crate) timeout_ms: u64,
    /// The last server on which the member has found all the rows that it has applied, if any.
    #[prost(fixed64, optional, tag = "3")]
    pub(crate) verified_server: Option<u64>,
    /// True if the member is about to stop.
    #[prost(bool, tag = "4")]
    pub(crate) declines_leadership: bool,
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) payload: Bytes,
}
