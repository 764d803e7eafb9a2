//! Keeps snapshot files out of the page cache.

use std::borrow::Borrow;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};

/// Number of bytes after which the kernel is asked to drop the file's cached pages.
const DROP_BYTES: usize = 2 << 20;

/// A file that is read or written once from start to end, without filling the page cache.
///
/// A snapshot is as large as its store, and would otherwise evict that store from the cache. Written data also goes to
/// the disk as the file grows, since one sync of gigabytes at the end would stall a server on the same disk. The file must
/// still be synced. This has no effect on pipes, or on other systems than Linux.
#[derive(Debug)]
pub struct Uncached<F> {
    file: F,
    /// Number of bytes that were read or written since pages were last dropped.
    cached_bytes: usize,
}

impl<F: Borrow<File>> Uncached<F> {
    /// Wraps a [`File`] or a reference to one, at its current position.
    pub fn new(file: F) -> Uncached<F> {
        Uncached {
            file,
            cached_bytes: 0,
        }
    }

    fn advance(&mut self, bytes: usize) {
        self.cached_bytes += bytes;
        if self.cached_bytes >= DROP_BYTES {
            self.cached_bytes = 0;
            // This is only a hint: Linux starts to write the dirty pages and drops the clean ones. The range ends at
            // the current position, so that pages that were read ahead stay cached.
            #[cfg(target_os = "linux")]
            if let Ok(position) = self.file.borrow().stream_position() {
                use rustix::fs::{Advice, fadvise};
                let _ = fadvise(
                    self.file.borrow(),
                    0,
                    position.try_into().ok(),
                    Advice::DontNeed,
                );
            }
        }
    }
}

impl<F: Borrow<File>> Read for Uncached<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.file.borrow().read(buffer)?;
        self.advance(len);
        Ok(len)
    }
}

impl<F: Borrow<File>> Write for Uncached<F> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let len = self.file.borrow().write(data)?;
        self.advance(len);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.borrow().flush()
    }
}

impl<F: Borrow<File>> Seek for Uncached<F> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.borrow().seek(position)
    }
}
