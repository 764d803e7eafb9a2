//! A file with the tombstones that compaction keeps.

use bytes::BufMut as _;
use prost::encoding::encode_varint;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine, Family};
use stentor_mvcc::{Error, Gap};
use stentor_proto::{KeyInterval, Revision};

use super::store;
use crate::{Outcome, Target};

/// Input: the length of a block (1 byte), the block, and the directory from after that block's checksum. All checksums
/// are added; otherwise they would refuse every mutation.
pub const TOMBSTONES: Target = Target {
    name: "tombstones",
    decode,
    samples,
    refuses: true,
    cost: 2,
};

/// The compacted revision of the sample store.
const COMPACTED: i64 = 3;

fn decode(bytes: &[u8]) -> Outcome {
    let parts = bytes
        .split_first()
        .and_then(|(len, rest)| rest.split_at_checked(usize::from(*len)));
    match parts.map(|(block, entries)| read(block, entries)) {
        Some(Ok(true)) => Outcome::Accepted,
        Some(Ok(false)) | None => Outcome::Refused,
        Some(Err(error)) => unreachable!("tombstones have made the store fail: {error}"),
    }
}

/// Opens the sample store with a file, and compacts it further. Returns whether the file was readable.
fn read(block: &[u8], entries: &[u8]) -> Result<bool, Error> {
    let disk = Disk::new();
    store::fill(&store::open(&disk)?)?;
    save(&MemoryEngine::open(&disk)?, block, entries)?;

    let store = store::open(&disk)?;
    let period = Revision::FIRST.next()..store.view().compacted().unwrap_or_default();
    let mut gap = Gap::new(KeyInterval::from_key("x1"), period);
    let is_readable = store.view().last_changes(&mut gap, usize::MAX).is_ok();

    let newest = store.view().revision();
    store.compact(newest)?;
    store.finish_compactions()?;
    Ok(is_readable)
}

fn save(engine: &dyn Engine, block: &[u8], entries: &[u8]) -> Result<(), Error> {
    // The file weighs little, so the next compaction merges it.
    let mut directory = vec![1];
    encode_varint(block.len() as u64, &mut directory);
    encode_varint(crc32c::crc32c(block).into(), &mut directory);
    directory.extend(entries);
    let file = [block, &directory, &(directory.len() as u64).to_be_bytes()].concat();
    engine.save_blob(&format!("tombstones-{COMPACTED}"), &mut |out| {
        out.write_all(&file)
    })?;

    // The oldest known revision, the end of all tombstones, the end of the trace, and the end of the file.
    let mut header = [2, COMPACTED, 0, COMPACTED].map(i64::to_be_bytes).concat();
    header.put_u32(crc32c::crc32c(&directory));
    header.put_u32(crc32c::crc32c(&header));
    let mut batch = Batch::default();
    batch.put(Family::Meta, "discarded", header);
    Ok(engine.write(batch, Durability::Synced)?)
}

/// Returns the keys `x1` and `x2`, deleted at revision 2.
fn samples() -> Vec<Vec<u8>> {
    let block = b"\x00\x02x1\x02\x01\x012\x02";
    vec![[&[block.len() as u8][..], block, b"\x02\x02x1\x01"].concat()]
}
