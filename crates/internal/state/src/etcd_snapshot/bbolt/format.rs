//! The file format.
//!
//! A file is a sequence of pages, which are numbered from 0. Pages 0 and 1 contain a [`Meta`] each; the valid one with
//! the higher transaction number counts. All other pages are nodes of B+ trees, free pages, or the list of free pages.
//! A page that is too small for its contents continues in the pages after it (*overflow*).
//!
//! The tree at [`Meta::root`] contains the buckets: each value begins with the root page of the bucket's own tree and a
//! sequence number. Small buckets have the root page 0, and their only node follows in the value.
//!
//! Numbers have the byte order of the machine that wrote the file. Only little endian is supported.

use super::Error;

/// Size in bytes of the header of a page: id (8), flags (2), number of elements (2), overflow (4).
pub(crate) const PAGE_HEADER: usize = 16;
/// Size in bytes of an element's header. In leaves: flags, position, key length, value length (4 each). In branches:
/// position, key length (4 each), page of the child (8). The position counts from the element's header.
pub(crate) const ELEMENT: usize = 16;
/// Size in bytes of a bucket's header: root page, sequence number (8 each).
pub(crate) const BUCKET_HEADER: usize = 16;

/// Kinds of pages.
pub(crate) const BRANCH: u16 = 0x01;
pub(crate) const LEAF: u16 = 0x02;
pub(crate) const META: u16 = 0x04;
pub(crate) const FREE_LIST: u16 = 0x10;

/// Flag of a leaf element that is a bucket.
pub(crate) const IS_BUCKET: u32 = 0x01;

const MAGIC: u32 = 0xED0C_DAED;
/// The only version of the format since 2014.
pub(crate) const VERSION: u32 = 2;
/// Size in bytes of a [`Meta`], including its checksum.
const META_LEN: usize = 64;
/// Number of bytes at the beginning of a file that contain the first meta page's contents.
pub(crate) const HEAD: usize = PAGE_HEADER + META_LEN;

/// State of the database after a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) page_size: u32,
    /// Root page of the tree of buckets.
    pub(crate) root: u64,
    /// Page with the list of free pages.
    pub(crate) free_list: u64,
    /// Number of pages in use, including free ones.
    pub(crate) pages: u64,
    pub(crate) transaction: u64,
}

impl Meta {
    /// Encodes a whole page, without the zeros at its end.
    pub(crate) fn encode(&self, page: u64) -> Vec<u8> {
        let mut bytes = page_header(page, META, 0, 0);
        for number in [MAGIC, VERSION, self.page_size, 0] {
            bytes.extend(number.to_le_bytes());
        }

        let sequence = 0;
        for number in [
            self.root,
            sequence,
            self.free_list,
            self.pages,
            self.transaction,
        ] {
            bytes.extend(number.to_le_bytes());
        }

        bytes.extend(fnv1a(&bytes[PAGE_HEADER..]).to_le_bytes());
        bytes
    }

    /// Decodes the beginning of a page.
    pub(crate) fn decode(page: &[u8; HEAD]) -> Result<Meta, Error> {
        let meta = &page[PAGE_HEADER..];
        let magic = u32_at(meta, 0).unwrap_or_default();
        if magic.swap_bytes() == MAGIC {
            return Err(Error::ByteOrder);
        }
        if magic != MAGIC {
            return Err(Error::NotADatabase);
        }

        let version = u32_at(meta, 4).unwrap_or_default();
        if version != VERSION {
            return Err(Error::Version(version));
        }

        let (fields, checksum) = meta.split_at(META_LEN - 8);
        if checksum != fnv1a(fields).to_le_bytes() {
            // This is reported only if the other page is invalid too.
            return Err(Error::Damaged(
                "the checksums of both meta pages are wrong".to_owned(),
            ));
        }

        Ok(Meta {
            page_size: u32_at(fields, 8).unwrap_or_default(),
            root: u64_at(fields, 16).unwrap_or_default(),
            free_list: u64_at(fields, 32).unwrap_or_default(),
            pages: u64_at(fields, 40).unwrap_or_default(),
            transaction: u64_at(fields, 48).unwrap_or_default(),
        })
    }
}

/// Returns whether a file that begins with these bytes looks like a database file of bbolt. Needs 80 bytes.
pub fn is_bbolt(begin: &[u8]) -> bool {
    let magic = u32_at(begin, PAGE_HEADER);
    begin.len() >= HEAD && magic.is_some_and(|magic| magic == MAGIC || magic.swap_bytes() == MAGIC)
}

pub(crate) fn page_header(id: u64, flags: u16, count: u16, overflow: u32) -> Vec<u8> {
    [
        &id.to_le_bytes()[..],
        &flags.to_le_bytes(),
        &count.to_le_bytes(),
        &overflow.to_le_bytes(),
    ]
    .concat()
}

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes
        .get(at..)?
        .first_chunk()
        .copied()
        .map(u16::from_le_bytes)
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes
        .get(at..)?
        .first_chunk()
        .copied()
        .map(u32::from_le_bytes)
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes
        .get(at..)?
        .first_chunk()
        .copied()
        .map(u64::from_le_bytes)
}

/// Computes the 64-bit FNV-1a hash.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_meta_pages_are_detected() {
        let meta = Meta {
            page_size: 4096,
            root: 9,
            free_list: 2,
            pages: 10,
            transaction: 3,
        };
        let page: [u8; HEAD] = meta.encode(1).try_into().unwrap();
        assert_eq!(Meta::decode(&page).unwrap(), meta);
        for at in PAGE_HEADER..HEAD {
            let mut changed = page;
            changed[at] ^= 1;
            assert!(Meta::decode(&changed).is_err(), "byte {at}");
        }
        let mut swapped = page;
        swapped[PAGE_HEADER..PAGE_HEADER + 4].reverse();
        assert!(matches!(Meta::decode(&swapped), Err(Error::ByteOrder)));
    }
}
