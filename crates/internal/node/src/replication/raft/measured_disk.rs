//! Disk of the log that measures its writes.

use std::io;
use std::sync::Arc;

use stentor_raft::log::{LogDisk, LogDiskFile};
use tokio::time::Instant;

use crate::metrics::NodeMetrics;

/// Disk that counts writes in [`DiskMetrics`](crate::metrics::DiskMetrics).
#[derive(Debug)]
pub(crate) struct MeasuredDisk {
    pub(crate) disk: Arc<dyn LogDisk>,
    pub(crate) metrics: NodeMetrics,
}

impl MeasuredDisk {
    fn measured(&self, file: Arc<dyn LogDiskFile>) -> Arc<dyn LogDiskFile> {
        Arc::new(MeasuredFile {
            file,
            metrics: self.metrics.clone(),
        })
    }
}

impl LogDisk for MeasuredDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>> {
        self.disk.open(name).map(|file| self.measured(file))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn LogDiskFile>> {
        self.disk.create(name).map(|file| self.measured(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.sync()
    }

    fn open_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>> {
        self.disk.open_end_marker()
    }

    fn create_end_marker(&self) -> io::Result<Arc<dyn LogDiskFile>> {
        self.disk.create_end_marker()
    }
}

#[derive(Debug)]
struct MeasuredFile {
    file: Arc<dyn LogDiskFile>,
    metrics: NodeMetrics,
}

impl MeasuredFile {
    fn written(&self, bytes: &[u8], begun: Instant) {
        self.metrics
            .disk
            .wal_write_duration
            .observe(begun.elapsed());
        self.metrics.disk.wal_write_bytes.inc_by(bytes.len() as i64);
    }
}

impl LogDiskFile for MeasuredFile {
    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read(buffer, offset)
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let begun = Instant::now();
        self.file.write(bytes, offset)?;
        self.written(bytes, begun);
        Ok(())
    }

    fn write_through(&self, bytes: &[u8], offset: u64) -> io::Result<bool> {
        let begun = Instant::now();
        let is_written = self.file.write_through(bytes, offset)?;
        if is_written {
            self.written(bytes, begun);
        }
        Ok(is_written)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}
