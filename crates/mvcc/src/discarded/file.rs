//! An immutable file with the tombstones of a period, sorted by key.
//!
//! It consists of blocks, a directory of these, and the size of the directory (8 bytes, big endian). A tombstone has the
//! number of bytes that its key shares with the previous one of the block, the rest of the key with its length, and the
//! revision. Numbers are varints. The directory has the checksum of each block, and the [`FileId`] that of the directory.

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

/// Returns the bytes that a tombstone counts towards the bound. It takes fewer if its key resembles its neighbour's.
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

/// An open file. It remains readable after it was removed.
pub(super) struct TombstoneFile {
    pub(super) id: FileId,
    pub(super) weight: usize,
    pub(super) blob: Box<dyn Blob>,
    blocks: Box<[Block]>,
    /// True if a long key has made a block much larger than usual.
    pub(super) has_large_block: bool,
    damage_warning: Once,
}

/// An entry of the directory.
#[derive(Default)]
struct Block {
    offset: u64,
    len: usize,
    checksum: u32,
    newest: Revision,
    /// The start of the first key.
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
            len: take(rest)?,
            checksum: take(rest)?,
            newest: Revision::new(take(rest)?)?,
            fence: take_bytes(rest)?.into(),
            shared: take(rest)?,
        };
        (block.shared <= block.fence.len()).then_some(block)
    }

    /// Returns false if the block certainly has no tombstone at or after both `key` and `from`.
    fn may_reach(&self, key: &[u8], from: Revision) -> bool {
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
        let start = end.checked_sub(len).ok_or_else(damaged)?;

        let directory = read_checked(&*blob, start, len as usize, id.checksum)?;
        let (weight, blocks) = decode_directory(&directory, start).ok_or_else(damaged)?;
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

    /// Iterates over the blocks around `range`, and tells of each whether it may have a tombstone of that range from
    /// revision `from` on. Reads nothing.
    pub(super) fn candidates(
        &self,
        range: &KeyInterval,
        from: Revision,
    ) -> impl Iterator<Item = bool> {
        let first = self.fences_below(range.start()).saturating_sub(1);
        self.blocks[first..]
            .iter()
            .take_while(|block| !range.ends_before(&block.fence))
            .map(move |block| block.may_reach(range.start(), from))
    }

    /// Returns the number of blocks whose fences show that they begin below `key`.
    fn fences_below(&self, key: &[u8]) -> usize {
        let fence = truncated(key, FENCE_BYTES);
        self.blocks.partition_point(|block| &*block.fence < fence)
    }

    /// Returns the blocks from the one that `key` would be in.
    fn blocks_from(&self, key: &[u8]) -> io::Result<&[Block]> {
        let mut low = self.fences_below(key);
        let mut high = self.blocks.partition_point(|block| &*block.fence <= key);

        // Long keys can have the same fence. Only the blocks themselves tell them apart.
        while low < high {
            let middle = low.midpoint(high);
            let block = self.read(&self.blocks[middle])?;
            let mut first = Vec::new();
            take_tombstone(&mut &block[..], &mut first).ok_or_else(damaged)?;
            if &first[..] <= key {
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
    let weight = take(&mut rest)?;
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
        return Err(damaged());
    }
    Ok(bytes)
}

fn damaged() -> io::Error {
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

/// Reads the tombstones of a range from some revision on, in key order. Of those of a key in several files, it has only
/// the newest.
pub(super) struct Tombstones<'a> {
    range: &'a KeyInterval,
    from: Revision,
    /// One for each file that has more. The first is at the current tombstone.
    cursors: Vec<Cursor<'a>>,
    /// Size of the blocks that were read.
    pub(super) read_bytes: usize,
}

/// A position in a file.
struct Cursor<'a> {
    file: &'a TombstoneFile,
    later_blocks: &'a [Block],
    block: Vec<u8>,
    /// Start of the next tombstone in `block`.
    position: usize,
    key: Vec<u8>,
    revision: Revision,
}

impl<'a> Tombstones<'a> {
    pub(super) fn new(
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
            tombstones.cursors.push(Cursor {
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
    pub(super) fn peek(&self) -> Option<(&[u8], Revision)> {
        let cursor = self.cursors.first()?;
        Some((&cursor.key, cursor.revision))
    }

    /// Moves on to the next key.
    pub(super) fn advance(&mut self) -> io::Result<()> {
        let mut by_key = self.cursors.chunk_by(|a, b| a.key == b.key);
        for at in (0..by_key.next().map_or(0, <[_]>::len)).rev() {
            self.advance_cursor(at)?;
        }
        self.sort();
        Ok(())
    }

    fn sort(&mut self) {
        self.cursors
            .sort_unstable_by(|a, b| a.key.cmp(&b.key).then(b.revision.cmp(&a.revision)));
    }

    /// Moves a cursor to its next tombstone, or removes it.
    fn advance_cursor(&mut self, at: usize) -> io::Result<()> {
        let cursor = &mut self.cursors[at];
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
            cursor.revision = take_tombstone(&mut rest, &mut cursor.key).ok_or_else(damaged)?;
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
        self.cursors.remove(at);
        Ok(())
    }
}

impl<'a> Cursor<'a> {
    /// Takes the next block that may have a tombstone of `range` from revision `from` on.
    fn next_block(&mut self, range: &KeyInterval, from: Revision) -> Option<&'a Block> {
        std::iter::from_fn(|| self.later_blocks.split_off_first())
            .take_while(|block| !range.ends_before(&block.fence))
            .find(|block| block.may_reach(range.start(), from))
    }
}

/// Takes a tombstone from the start of `rest`. Turns the previous key into its key, and returns its revision.
fn take_tombstone(rest: &mut &[u8], key: &mut Vec<u8>) -> Option<Revision> {
    key.truncate(take(rest)?);
    key.extend_from_slice(take_bytes(rest)?);
    Revision::new(take(rest)?)
}

fn take<T: TryFrom<u64>>(rest: &mut &[u8]) -> Option<T> {
    decode_varint(rest).ok()?.try_into().ok()
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len: usize = take(rest)?;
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
