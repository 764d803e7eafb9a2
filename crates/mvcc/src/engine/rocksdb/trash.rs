//! Frees the space of deleted files in small pieces.
//!
//! A file system that is mounted with `discard` tells the disk about the blocks that it frees. For a whole table, that can
//! block the disk for tens of milliseconds, and with it every sync of a log. So we keep a file open while it is deleted,
//! and then truncate it step by step. If the process ends, the kernel frees the rest.
//!
//! The crate `rocksdb` exposes neither RocksDB's own slow deletion nor its event listeners, so we learn from RocksDB's
//! log messages which tables will be deleted. If we miss a table, its space is simply freed all at once.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use parking_lot::Mutex;

/// Number of bytes that are freed at a time.
const PIECE_BYTES: u64 = 2 << 20;

/// Owns the thread that truncates deleted files. Dropping it frees the rest at once.
pub(super) struct Trash {
    intake: Intake,
    thread: Option<JoinHandle<()>>,
}

/// Passes files on to a [`Trash`].
#[derive(Clone)]
pub(super) struct Intake(Arc<OpenFiles>);

struct OpenFiles {
    directory: PathBuf,
    capacity: usize,
    /// Tables that compactions have read and that still exist, by their numbers.
    inputs: Mutex<HashMap<u64, File>>,
    /// `None` once the trash is dropped.
    deleted: Mutex<Option<SyncSender<File>>>,
}

impl OpenFiles {
    /// Truncates deleted files until the trash is dropped.
    fn truncate_all(&self, deleted: Receiver<File>) {
        for file in deleted {
            if let Err(error) = truncate(&file, || self.deleted.lock().is_some()) {
                tracing::debug!(%error, "can't truncate a deleted file, so its space is freed at once");
            }
        }
    }
}

impl Trash {
    /// Starts the thread for the tables in `directory`. At most `descriptors` files are open for it, but at least one.
    pub(super) fn start(directory: &Path, descriptors: usize) -> io::Result<Trash> {
        // Half of the descriptors are for the inputs of compactions, and the others for files that wait for the thread.
        let capacity = descriptors.saturating_sub(1) / 2;
        let (sender, deleted) = mpsc::sync_channel::<File>(capacity);
        let files = Arc::new(OpenFiles {
            directory: directory.to_owned(),
            capacity,
            inputs: Mutex::default(),
            deleted: Mutex::new(Some(sender)),
        });
        let intake = Intake(files.clone());

        let thread = thread::Builder::new()
            .name("trash".to_owned())
            .spawn(move || files.truncate_all(deleted))?;
        Ok(Trash {
            intake,
            thread: Some(thread),
        })
    }

    pub(super) fn intake(&self) -> &Intake {
        &self.intake
    }
}

impl Drop for Trash {
    fn drop(&mut self) {
        self.intake.0.inputs.lock().clear();
        *self.intake.0.deleted.lock() = None;

        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the panic was already printed, and there is nothing to clean up.
            let _ = thread.join();
        }
    }
}

impl Intake {
    /// Runs `replace`, and frees the file that was at `path` gradually. `replace` must be durable, or a power failure could
    /// bring back a truncated file.
    pub(super) fn replacing<E>(
        &self,
        path: &Path,
        replace: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let old = open_large(path);
        replace()?;
        if let Some(file) = old {
            self.free(file);
        }
        Ok(())
    }

    /// Opens or frees the tables that a message of RocksDB's log names. Call it from the logger itself, while the
    /// inputs of a compaction still exist.
    pub(super) fn follow(&self, message: &str) {
        let files = &*self.0;
        for number in compaction_inputs(message) {
            if files.inputs.lock().len() >= files.capacity {
                break;
            }
            if let Some(table) = open_large(&files.directory.join(format!("{number:06}.sst"))) {
                files.inputs.lock().insert(number, table);
            }
        }

        let Some(number) = deleted_table(message) else {
            return;
        };
        let table = files.inputs.lock().remove(&number);
        if let Some(table) = table {
            self.free(table);
        }
    }

    /// Queues a deleted file. If too many are waiting, it is freed at once: space matters more than latency then.
    fn free(&self, file: File) {
        let sender = self.0.deleted.lock().clone();
        if let Some(sender) = sender {
            let _ = sender.try_send(file);
        }
    }
}

/// Opens a file for truncating, unless it is too small for that to matter.
fn open_large(path: &Path) -> Option<File> {
    if path.metadata().ok()?.len() <= PIECE_BYTES {
        return None;
    }
    File::options().write(true).open(path).ok()
}

/// Truncates a deleted file to zero. While `has_time` returns true, it frees one piece at a time, and sleeps as long as
/// each piece took, so that other I/O gets half of the disk's time.
fn truncate(file: &File, has_time: impl Fn() -> bool) -> io::Result<()> {
    let metadata = file.metadata()?;
    // The content must remain if the file has another name, as in a backup with hard links, or a reader has locked it.
    if metadata.nlink() > 0 || file.try_lock().is_err() {
        return Ok(());
    }

    let pieces = metadata.len().div_ceil(PIECE_BYTES);
    for pieces_left in (1..pieces).rev() {
        if !has_time() {
            break;
        }
        let start = Instant::now();
        file.set_len(pieces_left * PIECE_BYTES)?;
        thread::sleep(start.elapsed());
    }
    file.set_len(0)
}

/// Returns the numbers of the tables that a compaction begins to read, if the message announces one.
fn compaction_inputs(message: &str) -> impl Iterator<Item = u64> {
    let event = message
        .split_once(r#""event": "compaction_started""#)
        .map_or("", |(_, event)| event);
    let levels = event
        .split(r#""files_L"#)
        .skip(1)
        .filter_map(|level| level.split(['[', ']']).nth(1));
    levels
        .flat_map(|numbers| numbers.split(", "))
        .filter_map(|number| number.parse().ok())
}

/// Returns the table's number, if the message says that a table was deleted.
fn deleted_table(message: &str) -> Option<u64> {
    let (_, event) = message.split_once(r#""event": "table_file_deletion", "file_number": "#)?;
    event.split(',').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Read as _;

    use super::super::{Options, RocksDbEngine};
    use super::*;
    use crate::engine::{Batch, Durability, Engine, Family, Read};

    const LARGE: usize = 3 * PIECE_BYTES as usize / 2;

    fn len(file: &File) -> usize {
        file.metadata().unwrap().len() as usize
    }

    fn tables(directory: &Path) -> Vec<PathBuf> {
        let files = fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        files
            .filter(|path| path.extension().is_some_and(|extension| extension == "sst"))
            .collect()
    }

    /// Also fails if a new version of RocksDB words its messages differently.
    #[test]
    fn merged_tables_are_truncated_unless_they_have_another_name() {
        let directory = tempfile::tempdir().unwrap();
        let backup = tempfile::tempdir().unwrap();
        let engine = RocksDbEngine::open(directory.path(), &Options::replayed()).unwrap();
        let mut value = vec![0; LARGE];
        File::open("/dev/urandom")
            .unwrap()
            .read_exact(&mut value)
            .unwrap();

        for _ in 0..3 {
            let mut batch = Batch::default();
            batch.put(Family::History, "key", &value);
            // Makes the tables overlap. Otherwise RocksDB would only move them.
            batch.put(Family::History, "other", "");
            engine.write(batch, Durability::Synced).unwrap();
        }

        let tables = tables(directory.path());
        fs::hard_link(&tables[0], backup.path().join("table")).unwrap();
        let tables: Vec<_> = tables
            .iter()
            .map(|path| File::open(path).unwrap())
            .collect();
        let size = len(&tables[0]);

        engine.reclaim(Family::History, None).unwrap();
        assert!(engine.get(Family::History, b"key").unwrap().unwrap() == value);
        drop(engine);
        assert_eq!(tables.iter().map(len).collect::<Vec<_>>(), [size, 0, 0]);
    }

    #[test]
    fn a_replaced_blob_is_truncated_unless_it_has_a_reader() {
        let directory = tempfile::tempdir().unwrap();
        let engine = RocksDbEngine::open(directory.path(), &Options::replayed()).unwrap();
        let save = |byte| {
            engine
                .save_blob("a", &mut |out| out.write_all(&vec![byte; LARGE]))
                .unwrap()
        };
        let open = || File::open(directory.path().join("STENTOR-A")).unwrap();

        save(1);
        let mut reader = engine.load_blob("a").unwrap().unwrap();
        save(2);
        let second = open();
        save(3);
        drop(engine);

        let mut first = Vec::new();
        reader.read_to_end(&mut first).unwrap();
        assert!(first == vec![1; LARGE]);
        assert_eq!((len(&second), len(&open())), (0, LARGE));
    }

    #[test]
    fn the_rest_is_freed_at_once_when_time_is_up() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(10 * PIECE_BYTES).unwrap();
        let sizes = Mutex::new(Vec::new());
        let has_time = || {
            sizes.lock().push(len(&file) as u64 / PIECE_BYTES);
            sizes.lock().len() < 3
        };
        truncate(&file, has_time).unwrap();
        assert_eq!((sizes.into_inner(), len(&file)), (vec![10, 9, 8], 0));
    }

    #[test]
    fn only_a_few_tables_are_kept_open() {
        let directory = tempfile::tempdir().unwrap();
        for number in 1..=4 {
            let size = if number == 1 {
                PIECE_BYTES
            } else {
                LARGE as u64
            };
            File::create(directory.path().join(format!("{number:06}.sst")))
                .unwrap()
                .set_len(size)
                .unwrap();
        }

        let trash = Trash::start(directory.path(), 5).unwrap();
        let follow = |message| {
            trash.intake().follow(message);
            let mut open: Vec<_> = trash.intake().0.inputs.lock().keys().copied().collect();
            open.sort_unstable();
            open
        };

        let started = r#"{"event": "compaction_started", "files_L0": [1, 2], "files_L6": [9, 3, 4], "score": 1}"#;
        assert_eq!(follow(started), [2, 3]);
        assert_eq!(
            follow(r#"{"event": "table_file_deletion", "file_number": 2, "status": "IO error"}"#),
            [3]
        );

        drop(trash);
        assert_eq!(
            len(&File::open(directory.path().join("000002.sst")).unwrap()),
            LARGE,
            "it still exists"
        );
    }
}
