//! The header of a snapshot, and the restore options that may precede it in a file.
//!
//! The header consists of the line [`MAGIC`], the length of the message (4 bytes, big endian), the [`SnapshotHeader`],
//! and a CRC-32C of all that (4 bytes).

use std::io::{self, Read as _};

use prost::Message;
use stentor_proto::storagepb::{Restore, SnapshotHeader};

/// First bytes of a snapshot.
pub const MAGIC: &[u8] = b"STENTORSNAP1\n";
/// First bytes of a file that has restore options in front of the snapshot.
const RESTORE_MAGIC: &[u8] = b"STENTORRESTORE1\n";
/// First bytes of a snapshot in any format version.
const ANY_VERSION: &[u8] = b"STENTORSNAP";
/// First bytes of restore options in any format version.
const ANY_RESTORE_VERSION: &[u8] = b"STENTORRESTORE";
/// The format version written by this release, and the newest it can read.
pub const FORMAT: u32 = 1;
/// A snapshot's data is padded with zeros to a multiple of this size in bytes.
pub const BLOCK: u64 = 512;
/// Size in bytes of the SHA-256 at the end of a file or a Maintenance.Snapshot stream.
pub const HASH: u64 = 32;

// The size of a file tells whether it ends with a hash.
const _: () = assert!(!HASH.is_multiple_of(BLOCK));

/// Maximum size of the header message in bytes.
const MAX_HEADER: u32 = 64 << 10;

/// Errors of reading a snapshot's header.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HeaderError {
    /// The data doesn't start with a snapshot header.
    #[error("not a Stentor snapshot: use a file written by `stentorctl snapshot save`")]
    NotASnapshot,
    /// The snapshot has a newer format version.
    #[error(
        "the snapshot has format {found}, but this version supports only formats up to {supported}: use the version \
         that wrote it"
    )]
    TooNew {
        /// Format version of the snapshot.
        found: u32,
        /// Newest format version that this release can read.
        supported: u32,
    },
    /// The header is corrupt.
    #[error("the snapshot is damaged ({0}): fetch it again")]
    Damaged(&'static str),
    /// Reading failed.
    #[error("reading the snapshot failed: {0}")]
    Io(#[from] io::Error),
}

/// Encodes the header of a snapshot.
pub fn encode_header(header: &SnapshotHeader) -> Vec<u8> {
    encode(MAGIC, header)
}

/// Reads the header of a snapshot, and no byte beyond it.
///
/// # Errors
/// The data is not a snapshot, has a newer format version, or is corrupt; or reading failed.
///
/// ```
/// use stentor_mvcc::internal::snapshot_header::{FORMAT, encode_header, read_header};
/// use stentor_proto::storagepb::SnapshotHeader;
/// let header = SnapshotHeader { format: FORMAT, revision: 7, ..Default::default() };
/// assert_eq!(read_header(&mut &encode_header(&header)[..])?, header);
/// assert!(read_header(&mut &b"SQLite format 3"[..]).is_err());
/// # Ok::<(), stentor_mvcc::internal::snapshot_header::HeaderError>(())
/// ```
pub fn read_header(reader: &mut impl io::Read) -> Result<SnapshotHeader, HeaderError> {
    let mut magic = [0; MAGIC.len()];
    reader.read_exact(&mut magic).map_err(|e| match e.kind() {
        io::ErrorKind::UnexpectedEof => HeaderError::NotASnapshot,
        _ => HeaderError::Io(e),
    })?;
    if magic != MAGIC {
        refuse_other_version(&magic, ANY_VERSION)?;
        return Err(HeaderError::NotASnapshot);
    }

    let header: SnapshotHeader = decode(&magic, reader)?;
    match header.format {
        FORMAT => Ok(header),
        0 => Err(HeaderError::Damaged("its header names no format")),
        found => Err(HeaderError::TooNew {
            found,
            supported: FORMAT,
        }),
    }
}

/// Encodes the restore options that precede a snapshot in a file.
pub fn encode_restore(restore: &Restore) -> Vec<u8> {
    encode(RESTORE_MAGIC, restore)
}

/// Reads the restore options in front of a snapshot, and no byte beyond them. Returns `None` and reads nothing if there
/// are none.
///
/// # Errors
/// The options are corrupt or have a newer format version, or reading failed.
///
/// ```
/// use std::io::Cursor;
/// use stentor_mvcc::internal::snapshot_header::{MAGIC, encode_restore, read_restore};
/// use stentor_proto::storagepb::Restore;
/// let restore = Restore { bump_revision: 7, ..Default::default() };
/// let mut file = Cursor::new([&encode_restore(&restore)[..], MAGIC].concat());
/// assert_eq!(read_restore(&mut file)?, Some(restore));
/// assert_eq!(read_restore(&mut file)?, None);
/// # Ok::<(), stentor_mvcc::internal::snapshot_header::HeaderError>(())
/// ```
pub fn read_restore(
    reader: &mut (impl io::Read + io::Seek),
) -> Result<Option<Restore>, HeaderError> {
    let begin = reader.stream_position()?;
    let mut magic = Vec::new();
    reader
        .by_ref()
        .take(RESTORE_MAGIC.len() as u64)
        .read_to_end(&mut magic)?;

    if magic != RESTORE_MAGIC {
        refuse_other_version(&magic, ANY_RESTORE_VERSION)?;
        reader.seek(io::SeekFrom::Start(begin))?;
        return Ok(None);
    }
    decode(&magic, reader).map(Some)
}

/// Encodes a message with magic bytes and length in front, and a checksum behind.
fn encode(magic: &[u8], message: &impl Message) -> Vec<u8> {
    let message = message.encode_to_vec();
    let mut bytes = [magic, &(message.len() as u32).to_be_bytes(), &message].concat();
    bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
    bytes
}

/// Decodes what follows the magic bytes.
fn decode<M: Message + Default>(
    magic: &[u8],
    reader: &mut impl io::Read,
) -> Result<M, HeaderError> {
    let mut length = [0; 4];
    read(reader, &mut length)?;
    let len = u32::from_be_bytes(length);
    if len > MAX_HEADER {
        return Err(HeaderError::Damaged("its header is too long"));
    }

    let mut message = vec![0; len as usize];
    read(reader, &mut message)?;
    let mut sum = [0; 4];
    read(reader, &mut sum)?;

    let crc = [magic, &length, &message]
        .iter()
        .fold(0, |crc, part| crc32c::crc32c_append(crc, part));
    if crc != u32::from_be_bytes(sum) {
        return Err(HeaderError::Damaged("the checksum of its header is wrong"));
    }

    M::decode(&message[..]).map_err(|_| HeaderError::Damaged("its header is malformed"))
}

/// Fails if `magic`, which isn't that of this version, consists of `prefix` and a version.
fn refuse_other_version(magic: &[u8], prefix: &[u8]) -> Result<(), HeaderError> {
    match magic.strip_prefix(prefix) {
        // A version of two or more digits is newer as well.
        Some([digit @ b'0'..=b'9', ..]) => Err(HeaderError::TooNew {
            found: u32::from(digit - b'0').max(FORMAT + 1),
            supported: FORMAT,
        }),
        _ => Ok(()),
    }
}

fn read(reader: &mut impl io::Read, into: &mut [u8]) -> Result<(), HeaderError> {
    reader.read_exact(into).map_err(|e| match e.kind() {
        io::ErrorKind::UnexpectedEof => HeaderError::Damaged("it ends within its header"),
        _ => HeaderError::Io(e),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SnapshotHeader {
        SnapshotHeader {
            format: FORMAT,
            revision: 12,
            compacted_revision: -1,
            total_keys: 3,
            logical_bytes: 400,
            created_unix_ms: 1_700_000_000_000,
            server_version: "0.1.0".into(),
        }
    }

    #[test]
    fn corrupt_and_truncated_headers_are_detected() {
        let good = encode_header(&header());
        assert_eq!(read_header(&mut &good[..]).unwrap(), header());
        for at in 0..good.len() {
            assert!(read_header(&mut &good[..at]).is_err(), "cut at {at}");
            for bit in 0..8 {
                let mut bad = good.clone();
                bad[at] ^= 1 << bit;
                assert!(
                    read_header(&mut &bad[..]).is_err(),
                    "bit {bit} of byte {at}"
                );
            }
        }
    }

    #[test]
    fn restore_options_are_complete_or_refused() {
        let restore = Restore {
            bump_revision: 7,
            token: "t".into(),
            ..Restore::default()
        };
        let good = [&encode_restore(&restore)[..], MAGIC].concat();
        let read = |bytes: &[u8]| {
            let mut file = io::Cursor::new(bytes.to_vec());
            let found = read_restore(&mut file).map_err(|error| error.to_string())?;
            Ok::<_, String>((found, file.position() as usize))
        };

        let len = good.len() - MAGIC.len();
        assert_eq!(read(&good), Ok((Some(restore), len)));
        for at in 0..len {
            let cut = read(&good[..at]);
            // A file that ends within the magic bytes could also be a snapshot, so it has no restore options.
            assert!(
                cut == Ok((None, 0)) && at < RESTORE_MAGIC.len() || cut.is_err(),
                "cut at {at}: {cut:?}"
            );
            let mut bad = good.clone();
            bad[at] ^= 1;
            let changed = read(&bad);
            assert!(
                changed == Ok((None, 0)) && at < RESTORE_MAGIC.len() || changed.is_err(),
                "byte {at}: {changed:?}"
            );
        }
    }

    #[test]
    fn later_formats_are_reported() {
        let later = encode_header(&SnapshotHeader {
            format: 2,
            ..header()
        });
        let error = read_header(&mut &later[..]).unwrap_err();
        assert!(
            matches!(
                error,
                HeaderError::TooNew {
                    found: 2,
                    supported: FORMAT
                }
            ),
            "{error}"
        );
        let error = read_header(&mut &b"STENTORSNAP2\nand whatever follows"[..]).unwrap_err();
        assert!(
            matches!(error, HeaderError::TooNew { found: 2, .. }),
            "{error}"
        );
        assert!(error.to_string().contains("use the version that wrote it"));
        let error = read_header(&mut &b"STENTORSNAPS of something else"[..]).unwrap_err();
        assert!(matches!(error, HeaderError::NotASnapshot), "{error}");
    }
}
