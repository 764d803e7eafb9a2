//! An immutable file with the tombstones of a period, sorted by key.
//!
//! The file consists of:
//!
//! - Blocks of tombstones. Each tombstone has the length of the prefix that its key shares with the previous key of the
//!   block, the rest of the key with its length, and the revision. Numbers are varints.
//! - A directory of the blocks, with their checksums. The directory's own checksum is in the [`FileId`].
//! - The size of the directory (8 bytes, big endian).

use std::io;
use std::sync::Once;

use prost::encoding::{decode_varint, encode_varint};
use stentor_proto::{KeyInterval, Revision};
use tracing::warn;

use crate::engine::{Blob, Engine};
use crate::work;

/// Start of the names of these files among the engine's blobs.
pub(super) const NAME_PREFIX: &str = "tombstones-";

/// [Weight](weight) at which a block ends. A lookup reads one block, and each block takes about 100 bytes of memory.
const BLOCK_WEIGHT: usize = 8 << 10;

/// Number of bytes of a block's first key that are kept in memory.
const FENCE_BYTES: usize = 64;

/// Returns the *weight* of a tombstone: the bytes that it counts towards the size limit. Prefix compression often makes
/// it smaller on disk.
pub(super) fn weight(key: &[u8]) -> usize {
    key.len() + size_of::<Revision>()
}

/// Returns the name of the file whose period ends before `end`.
pub(super) fn name(end: Revision) -> String {
    format!("{NAME_PREFIX}{end}")
}

/// Identifies a file and its content.
#[derive(Clone, Copy)]
pub(super) struct FileId {
    /// All tombstones of the file are below this revision.
    pub(super) end: Revision,
    pub(super) checksum: u32,
}

/// An open file of tombstones. The file stays readable after it is deleted.
pub(crate) struct TombstoneFile {
    pub(super) id: FileId,
    pub(super) weight: usize,
    pub(super) blob: Box<dyn Blob>,
    blocks: Box<[Block]>,
    /// True if a long key has made a block much larger than usual.
    pub(crate) has_large_block: bool,
    damage_warning: Once,
}

/// An entry of the directory.
#[derive(Default)]
struct Block {
    offset: u64,
    len: usize,
    checksum: u32,
    newest: Revision,
    /// The block's first key, truncated to [`FENCE_BYTES`].
    fence: Box<[u8]>,
    /// Number of bytes of the fence that all keys share.
    shared: usize,
}

impl Block {
    fn encode(&self, out: &mut Vec<u8>) {
        encode_varint(self.len as u64, out);
        encode_varint(self.checksum.into(), out);
        encode_varint(self.newest.get() as u64, out);
        put_bytes(&self.fence, out);
        encode_varint(self.shared as u64, out);
    }

    fn decode(offset: u64, rest: &mut &[u8]) -> Option<Block> {
        let block = Block {
            offset,
            len: take_varint(rest)?,
            checksum: take_varint(rest)?,
            newest: Revision::new(take_varint(rest)?)?,
            fence: take_bytes(rest)?.into(),
            shared: take_varint(rest)?,
        };
        (block.shared <= block.fence.len()).then_some(block)
    }

    /// Returns whether the block may have a tombstone with a key of at least `key` and a revision of at least `from`.
    fn may_have_tombstone_from(&self, key: &[u8], from: Revision) -> bool {
        self.newest >= from && &self.fence[..self.shared] >= truncated(key, self.shared)
    }
}

impl TombstoneFile {
    pub(super) fn open(engine: &dyn Engine, id: FileId) -> io::Result<TombstoneFile> {
        let blob = engine.load_blob(&name(id.end)).map_err(io::Error::other)?;
        let blob = blob.ok_or(io::ErrorKind::NotFound)?;

        let mut footer = [0; 8];
        let end = blob.size()?.saturating_sub(footer.len() as u64);
        blob.read_exact_at(&mut footer, end)?;
        let len = u64::from_be_bytes(footer);
        let start = end.checked_sub(len).ok_or_else(damage_error)?;

        let directory = read_checked(&*blob, start, len as usize, id.checksum)?;
        let (weight, blocks) = decode_directory(&directory, start).ok_or_else(damage_error)?;
        Ok(TombstoneFile {
            id,
            weight,
            blob,
            has_large_block: blocks.iter().any(|block| block.len > 2 * BLOCK_WEIGHT),
            blocks,
            damage_warning: Once::new(),
        })
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let fences: usize = self.blocks.iter().map(|block| block.fence.len()).sum();
        size_of_val(&*self.blocks) + fences
    }

    /// Yields one flag for each block that may overlap `range`: true if a lookup of the deletes since revision `from`
    /// has to read that block. Does no I/O.
    pub(crate) fn candidates(
        &self,
        range: &KeyInterval,
        from: Revision,
    ) -> impl Iterator<Item = bool> {
        let first = self.fences_below(range.start()).saturating_sub(1);
        self.blocks[first..]
            .iter()
            .take_while(|block| !range.ends_before(&block.fence))
            .map(move |block| block.may_have_tombstone_from(range.start(), from))
    }

    /// Returns the number of blocks whose fences show that they begin below `key`.
    fn fences_below(&self, key: &[u8]) -> usize {
        let fence = truncated(key, FENCE_BYTES);
        self.blocks.partition_point(|block| &*block.fence < fence)
    }

    /// Returns the block that would contain `key`, and all later blocks.
    fn blocks_from(&self, key: &[u8]) -> io::Result<&[Block]> {
        let mut low = self.fences_below(key);
        let mut high = self.blocks.partition_point(|block| &*block.fence <= key);

        // Fences are truncated, so several blocks can have the same fence. Bisect those blocks by reading their first
        // keys.
        while low < high {
            let middle = low.midpoint(high);
            let block = self.read(&self.blocks[middle])?;
            let mut first_key = Vec::new();
            take_tombstone(&mut &block[..], &mut first_key).ok_or_else(damage_error)?;
            if &first_key[..] <= key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(&self.blocks[low.saturating_sub(1)..])
    }

    fn read(&self, block: &Block) -> io::Result<Vec<u8>> {
        work::add_record(block.len);
        read_checked(&*self.blob, block.offset, block.len, block.checksum).inspect_err(|error| {
            self.damage_warning.call_once(|| {
                let file = name(self.id.end);
                warn!(%error, file, "can't read some tombstones: watchers that need them are cancelled");
            });
        })
    }
}

/// Returns the weight of a file and its blocks, which must take `blocks_len` bytes.
fn decode_directory(mut rest: &[u8], blocks_len: u64) -> Option<(usize, Box<[Block]>)> {
    let weight = take_varint(&mut rest)?;
    let mut blocks = Vec::new();
    let mut offset = 0;
    while !rest.is_empty() {
        let block = Block::decode(offset, &mut rest)?;
        offset = offset.checked_add(block.len as u64)?;
        blocks.push(block);
    }
    (offset == blocks_len).then(|| (weight, blocks.into()))
}

fn read_checked(blob: &dyn Blob, offset: u64, len: usize, checksum: u32) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    blob.read_exact_at(&mut bytes, offset)?;
    if crc32c::crc32c(&bytes) != checksum {
        return Err(damage_error());
    }
    Ok(bytes)
}

fn damage_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "a file of tombstones is damaged",
    )
}

/// Encodes a file from tombstones with ascending keys.
#[derive(Default)]
pub(super) struct FileWriter {
    weight: usize,
    directory: Vec<u8>,
    /// The unfinished block: its entry, content, weight and last key.
    block: Block,
    bytes: Vec<u8>,
    block_weight: usize,
    last_key: Vec<u8>,
}

impl FileWriter {
    pub(super) fn push(
        &mut self,
        key: &[u8],
        revision: Revision,
        out: &mut dyn io::Write,
    ) -> io::Result<()> {
        let shared = shared_len(&self.last_key, key);
        if self.bytes.is_empty() {
            self.block.fence = truncated(key, FENCE_BYTES).into();
            self.block.shared = self.block.fence.len();
            self.block.newest = revision;
        } else {
            self.block.shared = self.block.shared.min(shared);
            self.block.newest = self.block.newest.max(revision);
        }

        encode_varint(shared as u64, &mut self.bytes);
        put_bytes(&key[shared..], &mut self.bytes);
        encode_varint(revision.get() as u64, &mut self.bytes);
        key.clone_into(&mut self.last_key);

        self.block_weight += weight(key);
        if self.block_weight >= BLOCK_WEIGHT {
            self.finish_block(out)?;
        }
        Ok(())
    }

    fn finish_block(&mut self, out: &mut dyn io::Write) -> io::Result<()> {
        out.write_all(&self.bytes)?;
        self.block.len = self.bytes.len();
        self.block.checksum = crc32c::crc32c(&self.bytes);
        self.block.encode(&mut self.directory);
        self.weight += self.block_weight;

        self.block_weight = 0;
        self.bytes.clear();
        self.last_key.clear();
        Ok(())
    }

    /// Writes the rest, and returns the checksum for the [`FileId`].
    pub(super) fn finish(mut self, out: &mut dyn io::Write) -> io::Result<u32> {
        if !self.bytes.is_empty() {
            self.finish_block(out)?;
        }

        let mut directory = Vec::new();
        encode_varint(self.weight as u64, &mut directory);
        directory.append(&mut self.directory);
        out.write_all(&directory)?;
        out.write_all(&(directory.len() as u64).to_be_bytes())?;
        Ok(crc32c::crc32c(&directory))
    }
}

/// Reads the tombstones of a range from some revision on, in key order. If several files have a tombstone of a key, it
/// returns only the newest.
pub(crate) struct Tombstones<'a> {
    range: &'a KeyInterval,
    from: Revision,
    /// A cursor for each file that isn't exhausted. The first cursor points at the current tombstone.
    cursors: Vec<TombstoneCursor<'a>>,
    /// Size of the blocks that were read.
    pub(crate) read_bytes: usize,
}

/// A position in a file.
struct TombstoneCursor<'a> {
    file: &'a TombstoneFile,
    later_blocks: &'a [Block],
    block: Vec<u8>,
    /// Start of the next tombstone in `block`.
    position: usize,
    key: Vec<u8>,
    revision: Revision,
}

impl<'a> Tombstones<'a> {
    pub(crate) fn new(
        files: impl IntoIterator<Item = &'a TombstoneFile>,
        range: &'a KeyInterval,
        from: Revision,
    ) -> io::Result<Tombstones<'a>> {
        let mut tombstones = Tombstones {
            range,
            from,
            cursors: Vec::new(),
            read_bytes: 0,
        };
        for file in files {
            tombstones.cursors.push(TombstoneCursor {
                file,
                later_blocks: file.blocks_from(range.start())?,
                block: Vec::new(),
                position: 0,
                key: Vec::new(),
                revision: Revision::ZERO,
            });
            tombstones.advance_cursor(tombstones.cursors.len() - 1)?;
        }
        tombstones.sort();
        Ok(tombstones)
    }

    /// Returns the current tombstone, or `None` at the end.
    pub(crate) fn peek(&self) -> Option<(&[u8], Revision)> {
        let cursor = self.cursors.first()?;
        Some((&cursor.key, cursor.revision))
    }

    /// Advances to the next key.
    pub(crate) fn advance(&mut self) -> io::Result<()> {
        let mut by_key = self.cursors.chunk_by(|a, b| a.key == b.key);
        let at_current_key = by_key.next().map_or(0, <[_]>::len);

        // Go backwards, since an exhausted cursor is removed.
        for cursor_index in (0..at_current_key).rev() {
            self.advance_cursor(cursor_index)?;
        }
        self.sort();
        Ok(())
    }

    fn sort(&mut self) {
        self.cursors
            .sort_unstable_by(|a, b| a.key.cmp(&b.key).then(b.revision.cmp(&a.revision)));
    }

    /// Advances a cursor to its next matching tombstone. Removes the cursor if there is none.
    fn advance_cursor(&mut self, cursor_index: usize) -> io::Result<()> {
        let cursor = &mut self.cursors[cursor_index];
        loop {
            if cursor.position == cursor.block.len() {
                let Some(block) = cursor.next_block(self.range, self.from) else {
                    break;
                };
                cursor.block = cursor.file.read(block)?;
                cursor.position = 0;
                self.read_bytes += block.len;
            }

            let mut rest = &cursor.block[cursor.position..];
            cursor.revision =
                take_tombstone(&mut rest, &mut cursor.key).ok_or_else(damage_error)?;
            cursor.position = cursor.block.len() - rest.len();

            if cursor.key[..] < self.range.start()[..] {
                continue;
            }
            if self.range.ends_before(&cursor.key) {
                break;
            }
            if cursor.revision >= self.from {
                return Ok(());
            }
        }
        self.cursors.remove(cursor_index);
        Ok(())
    }
}

impl<'a> TombstoneCursor<'a> {
    /// Takes the next block that may have a tombstone of `range` from revision `from` on.
    fn next_block(&mut self, range: &KeyInterval, from: Revision) -> Option<&'a Block> {
        while let Some(block) = self.later_blocks.split_off_first()
            && !range.ends_before(&block.fence)
        {
            if block.may_have_tombstone_from(range.start(), from) {
                return Some(block);
            }
        }
        None
    }
}

/// Decodes a tombstone from the start of `rest`, and returns its revision. `key` must hold the previous key of the
/// block, and is updated in place.
fn take_tombstone(rest: &mut &[u8], key: &mut Vec<u8>) -> Option<Revision> {
    key.truncate(take_varint(rest)?);
    key.extend_from_slice(take_bytes(rest)?);
    Revision::new(take_varint(rest)?)
}

fn take_varint<T: TryFrom<u64>>(rest: &mut &[u8]) -> Option<T> {
    decode_varint(rest).ok()?.try_into().ok()
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len: usize = take_varint(rest)?;
    rest.split_off(..len)
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

pub(super) fn truncated(key: &[u8], len: usize) -> &[u8] {
    key.get(..len).unwrap_or(key)
}

/// Returns the length of the common prefix of two keys.
pub(super) fn shared_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}
