//! Reads a segment of etcd's write-ahead log.
//!
//! A segment is a sequence of frames, and then zeros. A frame begins with 8 bytes in little endian: the lower 56 bits
//! are the length of its record, and the next three are the number of bytes that pad the record to a multiple of 8. The
//! checksum of a record continues that of the record before it.

use std::io::{self, Read};

use bytes::Bytes;
use prost::Message;

/// Kinds of records.
const METADATA: i64 = 1;
const HARD_STATE: i64 = 3;
const INITIAL_CHECKSUM: i64 = 4;

/// The member that has written a log. Each segment names it near its beginning.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct WalOwner {
    /// Id of the member.
    #[prost(uint64, tag = "1")]
    pub member_id: u64,
    /// Id of its cluster.
    #[prost(uint64, tag = "2")]
    pub cluster_id: u64,
}

#[derive(Message)]
struct WalRecord {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "3")]
    commit: u64,
}

/// A segment of etcd's write-ahead log.
pub struct WalSegment<R> {
    file: R,
    checksum: u32,
}

impl<R: Read> WalSegment<R> {
    /// Wraps a file at its beginning, which should be buffered.
    pub fn new(file: R) -> WalSegment<R> {
        WalSegment { file, checksum: 0 }
    }

    /// Returns the member that has written the segment. etcd may be appending to it meanwhile.
    ///
    /// # Errors
    /// Fails if reading fails, or if the segment is damaged.
    pub fn owner(mut self) -> io::Result<WalOwner> {
        while let Some(record) = self.next_record()? {
            if record.kind == METADATA {
                return Ok(WalOwner::decode(record.data)?);
            }
        }
        Err(damage_error("it names no member"))
    }

    /// Reads the whole segment, and returns the last commit index in it, or 0 if there is none.
    ///
    /// # Errors
    /// Fails if reading fails, or if the segment is damaged.
    pub fn commit_index(mut self) -> io::Result<u64> {
        let mut commit = 0;
        while let Some(record) = self.next_record()? {
            if record.kind == HARD_STATE {
                commit = HardState::decode(record.data)?.commit;
            }
        }
        Ok(commit)
    }

    fn next_record(&mut self) -> io::Result<Option<WalRecord>> {
        let mut header = [0; 8];
        match self.file.read_exact(&mut header) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        let header = u64::from_le_bytes(header);
        if header == 0 {
            return Ok(None);
        }

        // Allocate as data arrives, since a damaged length could be huge.
        let len = header & ((1 << 56) - 1);
        let padding = (header >> 56) & 7;
        let mut bytes = Vec::new();
        let mut frame = self.file.by_ref().take(len + padding);
        if frame.read_to_end(&mut bytes)? as u64 != len + padding {
            return Err(damage_error("a record is cut short"));
        }
        bytes.truncate(len as usize);

        let record = WalRecord::decode(Bytes::from(bytes))?;
        let expected = crc32c::crc32c_append(self.checksum, &record.data);
        if record.kind != INITIAL_CHECKSUM && record.checksum != expected {
            return Err(damage_error("a record has a wrong checksum"));
        }
        self.checksum = record.checksum;
        Ok(Some(record))
    }
}

fn damage_error(detail: &str) -> io::Error {
    let message = format!("the log is damaged: {detail}");
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: WalOwner = WalOwner {
        member_id: 7,
        cluster_id: 9,
    };

    /// Returns a segment that continues an earlier one, with the commit indexes 5 and 6.
    fn segment() -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut checksum = 1234;
        for (kind, data) in [
            (INITIAL_CHECKSUM, Vec::new()),
            (METADATA, OWNER.encode_to_vec()),
            (HARD_STATE, HardState { commit: 5 }.encode_to_vec()),
            (HARD_STATE, HardState { commit: 6 }.encode_to_vec()),
        ] {
            checksum = crc32c::crc32c_append(checksum, &data);
            let record = WalRecord {
                kind,
                checksum,
                data: data.into(),
            };

            let len = record.encoded_len() as u64;
            let padding = len.next_multiple_of(8) - len;
            bytes.extend((len | (0x80 | padding) << 56).to_le_bytes());
            bytes.extend(record.encode_to_vec());
            bytes.resize(bytes.len() + padding as usize, 0);
        }
        bytes
    }

    #[test]
    fn a_segment_may_end_with_zeros() {
        for bytes in [segment(), [segment(), vec![0; 100]].concat()] {
            assert_eq!(WalSegment::new(&bytes[..]).owner().unwrap(), OWNER);
            assert_eq!(WalSegment::new(&bytes[..]).commit_index().unwrap(), 6);
        }
    }

    #[test]
    fn damage_never_leads_to_another_owner() {
        let intact = segment();
        for at in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[at] ^= 0x10;
            if let Ok(owner) = WalSegment::new(&bytes[..]).owner() {
                assert_eq!(owner, OWNER, "byte {at}");
            }
        }

        let cut = &intact[..intact.len() - 1];
        assert!(WalSegment::new(cut).commit_index().is_err());
    }
}
