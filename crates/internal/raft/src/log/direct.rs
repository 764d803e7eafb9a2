//! Durable writes that bypass the page cache.
//!
//! Writing and syncing in one operation saves about a third of the CPU time of a small append: the kernel neither
//! copies the data into its cache nor searches the cache for modified pages. Direct writes consist of whole blocks, so
//! each one repeats the last block of the previous one, with the new data after the old.

use std::fs::File;
use std::io;
#[cfg(unix)]
use std::os::unix::fs::FileExt;
use std::path::Path;

use parking_lot::Mutex;

#[cfg(windows)]
use super::windows::FileExt;

/// Alignment of position, length and memory of a direct write in bytes. A multiple of the block size of all common
/// disks.
const BLOCK: usize = 4 << 10;
const _: () = assert!(BLOCK.is_multiple_of(super::format::SECTOR));

/// Maximum number of bytes written directly. For more, direct writes save nothing.
const MAX_BYTES: usize = 1 << 20;

/// A file that is open for direct, durable writes.
#[derive(Debug)]
pub(super) struct DirectFile {
    file: File,
    state: Mutex<LastWrite>,
}

#[derive(Debug, Default)]
struct LastWrite {
    /// True if the file system refused a direct write.
    is_refused: bool,
    /// Offset after the last write. The incomplete block before it is in `last_block`.
    end: Option<u64>,
    last_block: Vec<u8>,
    /// Reused memory, which [`aligned`] cuts the blocks from.
    buffer: Vec<u8>,
}

impl DirectFile {
    /// Opens a file. Returns `None` if the system or the file system doesn't support direct writes, or if no file
    /// descriptor is left.
    #[cfg(target_os = "linux")]
    pub(super) fn open(path: &Path) -> Option<DirectFile> {
        use std::os::unix::fs::OpenOptionsExt;

        use rustix::fs::OFlags;

        let flags = (OFlags::DIRECT | OFlags::DSYNC).bits() as i32;
        let file = File::options()
            .write(true)
            .custom_flags(flags)
            .open(path)
            .ok()?;
        Some(DirectFile {
            file,
            state: Mutex::default(),
        })
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn open(_: &Path) -> Option<DirectFile> {
        None
    }

    /// Writes bytes at an offset and waits until they are durable. The rest of the last block is zeroed.
    /// Returns false without writing anything if direct writes are not possible.
    ///
    /// `cached` is the same file, opened for reading through the page cache.
    pub(super) fn write(&self, cached: &File, bytes: &[u8], offset: u64) -> io::Result<bool> {
        let state = &mut *self.state.lock();
        if state.is_refused || bytes.len() > MAX_BYTES {
            return Ok(false);
        }

        // A direct write must start at a block boundary, so it rewrites the bytes between that boundary and
        // `offset`. They are still in `last_block` if the previous write ended at `offset`.
        let prefix_length = (offset % BLOCK as u64) as usize;
        let block_start = offset - prefix_length as u64;
        if state.end.take() != Some(offset) {
            state.last_block.resize(prefix_length, 0);
            cached.read_exact_at(&mut state.last_block, block_start)?;
        }

        let length = prefix_length + bytes.len();
        let blocks = aligned(&mut state.buffer, length.next_multiple_of(BLOCK));
        blocks[..prefix_length].copy_from_slice(&state.last_block);
        blocks[prefix_length..length].copy_from_slice(bytes);
        blocks[length..].fill(0);

        match self.file.write_all_at(blocks, block_start) {
            // A file system reports `EINVAL` if it doesn't support this kind of direct write.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                state.is_refused = true;
                return Ok(false);
            }
            written => written?,
        }

        // Keep the incomplete block, so that the next append needn't read it back.
        let incomplete = &blocks[length - length % BLOCK..length];
        state.last_block.clear();
        state.last_block.extend_from_slice(incomplete);
        state.end = Some(offset + bytes.len() as u64);
        Ok(true)
    }

    /// Blocks direct writes until the result is dropped. A read through the page cache during a
    /// direct write could leave a stale page there: see "O_DIRECT" in open(2).
    pub(super) fn exclude_writes(&self) -> impl Sized {
        self.state.lock()
    }

    /// Drops the copy of the last block if this range overlaps it. Call this before each write through the page cache.
    pub(super) fn invalidate(&self, bytes: usize, offset: u64) {
        let state = &mut *self.state.lock();
        let Some(end) = state.end else { return };

        let block_start = end - end % BLOCK as u64;
        if offset < end && offset + bytes as u64 > block_start {
            state.end = None;
        }
    }
}

/// Returns an aligned part of the buffer, which grows if it is too small.
fn aligned(buffer: &mut Vec<u8>, length: usize) -> &mut [u8] {
    if buffer.len() < length + BLOCK {
        buffer.resize(length + BLOCK, 0);
    }

    let from = buffer.as_ptr().align_offset(BLOCK);
    &mut buffer[from..from + length]
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Compares random writes of both kinds with a buffer.
    #[test]
    fn direct_and_cached_writes_can_be_mixed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)
            .unwrap();
        let mut expected = vec![7; 1 << 20];
        file.write_all_at(&expected, 0).unwrap();
        let Some(direct) = DirectFile::open(&path) else {
            stentor_harness::skip("this file system doesn't support direct writes");
            return;
        };

        let mut rng = StdRng::seed_from_u64(22);
        let mut end = 0;
        let mut appended = 0;
        let mut cached = 0;
        for round in 0..500 {
            let bytes = vec![round as u8; rng.random_range(1..3 * BLOCK)];
            match rng.random_range(0..10) {
                0 => end = rng.random_range(0..expected.len() / 2),
                1 => {
                    let at = rng.random_range(0..=end);
                    direct.invalidate(bytes.len(), at as u64);
                    file.write_all_at(&bytes, at as u64).unwrap();
                    expected[at..at + bytes.len()].copy_from_slice(&bytes);
                    cached += 1;
                }
                _ => appended += 1,
            }

            if end + bytes.len() > expected.len() {
                end = 0;
            }
            if !direct.write(&file, &bytes, end as u64).unwrap() {
                stentor_harness::skip("this file system refuses direct writes");
                return;
            }

            expected[end..end + bytes.len()].copy_from_slice(&bytes);
            end += bytes.len();
            expected[end..end.next_multiple_of(BLOCK)].fill(0);

            let mut found = vec![0; expected.len()];
            file.read_exact_at(&mut found, 0).unwrap();
            assert!(found == expected, "round {round}");
        }

        assert!(
            appended > 300 && cached > 30,
            "{appended} appended, {cached} cached"
        );
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_refused_direct_write_is_no_error_and_is_not_tried_again() {
        // Like a file system without direct writes, this file answers `EINVAL`: it accepts only numbers.
        let refusing = File::options().write(true).open("/proc/self/oom_score_adj");
        let Ok(file) = refusing else {
            stentor_harness::skip("/proc isn't writable");
            return;
        };
        let mut direct = DirectFile {
            file,
            state: Mutex::default(),
        };
        let cached = tempfile::tempfile().unwrap();
        assert!(!direct.write(&cached, b"frame", 0).unwrap());

        direct.file = cached.try_clone().unwrap();
        assert!(!direct.write(&cached, b"frame", 0).unwrap());
        assert_eq!(cached.metadata().unwrap().len(), 0);
    }
}
