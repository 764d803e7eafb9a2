//! Further tests of the durable engine.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::super::rocksdb::{Options, RocksDbEngine};
use super::super::{Batch, Durability, Engine, EngineError, Read};
use super::behaviour::{History, Meta, TestStorage, keys, puts};

/// A temporary data directory.
pub(super) struct Directory {
    pub(super) temporary: tempfile::TempDir,
    pub(super) options: Options,
}

impl Directory {
    pub(super) fn new(options: Options) -> Directory {
        Directory {
            temporary: tempfile::tempdir().unwrap(),
            options,
        }
    }

    fn path(&self) -> PathBuf {
        self.temporary.path().join("data")
    }

    fn engine(&self) -> Result<RocksDbEngine, EngineError> {
        RocksDbEngine::open(self.path(), &self.options)
    }

    /// Returns the error of opening the directory.
    fn refusal(&self) -> EngineError {
        self.engine().err().expect("must not open")
    }

    /// Returns a copy, as if the process had crashed now.
    fn copy(&self) -> Directory {
        let copy = Directory::new(self.options.clone());
        fs::create_dir(copy.path()).unwrap();
        for entry in fs::read_dir(self.path()).unwrap() {
            let entry = entry.unwrap();
            fs::copy(entry.path(), copy.path().join(entry.file_name())).unwrap();
        }
        copy
    }

    fn files(&self, suffix: &str) -> Vec<PathBuf> {
        let files = fs::read_dir(self.path())
            .unwrap()
            .map(|entry| entry.unwrap().path());
        files
            .filter(|path| path.to_string_lossy().ends_with(suffix))
            .collect()
    }
}

impl TestStorage for Directory {
    fn open(&self) -> Result<Box<dyn Engine>, EngineError> {
        Ok(Box::new(self.engine()?))
    }

    fn persists_when_asked(&self) -> bool {
        self.options.write_ahead_log
    }
}

mod with_log {
    use super::super::behaviour::behaviour;
    behaviour!(super::Directory::new(super::Options::default()));
}

mod replayed {
    use super::super::behaviour::behaviour;
    behaviour!(super::Directory::new(super::Options::replayed()));
}

fn flip(path: &Path, offset: usize) {
    let mut content = fs::read(path).unwrap();
    content[offset..offset + 4]
        .iter_mut()
        .for_each(|byte| *byte ^= 0x5a);
    fs::write(path, content).unwrap();
}

/// Writes `n` synced batches with a numbered key each.
fn write_numbers(engine: &dyn Engine, n: u32) {
    for n in 0..n {
        engine
            .write(
                puts(History, &[(&format!("{n:04}"), &"v".repeat(100))]),
                Durability::Synced,
            )
            .unwrap();
    }
}

#[test]
fn the_data_format_is_checked() {
    let directory = Directory::new(Options::default());
    let format = directory.path().join("FORMAT");
    write_numbers(&directory.engine().unwrap(), 3);
    assert_eq!(
        fs::read_to_string(&format).unwrap(),
        "stentor data format 2\n"
    );

    fs::write(&format, "stentor data format 3\n").unwrap();
    assert_eq!(
        directory.refusal(),
        EngineError::TooNew {
            found: 3,
            supported: 2
        }
    );
    assert!(
        directory
            .refusal()
            .to_string()
            .contains("use the version that wrote it")
    );

    fs::write(&format, "stentor data format 1\n").unwrap();
    assert_eq!(
        directory.refusal(),
        EngineError::TooOld {
            found: 1,
            supported: 2
        }
    );

    for unreadable in ["", "stentor data format 0\n", "something else\n"] {
        fs::write(&format, unreadable).unwrap();
        assert!(
            matches!(directory.refusal(), EngineError::Corrupt(_)),
            "{unreadable:?}"
        );
    }

    fs::remove_file(&format).unwrap();
    let error = directory.refusal();
    assert!(
        matches!(&error, EngineError::Corrupt(text) if text.contains("RocksDB database of another")),
        "{error}"
    );
    assert!(!format.exists(), "a foreign directory stays as it is");

    fs::write(&format, "stentor data format 2\n").unwrap();
    assert_eq!(
        keys(&directory.engine().unwrap(), History, "", None),
        "0000 0001 0002"
    );
}

#[test]
fn databases_keep_their_kind_of_log() {
    let mut directory = Directory::new(Options::default());
    drop(directory.engine().unwrap());
    directory.options = Options::replayed();
    assert!(matches!(directory.refusal(), EngineError::HasLog(_)));

    let mut directory = Directory::new(Options::replayed());
    drop(directory.engine().unwrap());
    directory.options = Options::default();
    assert!(matches!(directory.refusal(), EngineError::NeedsLog(_)));
}

#[test]
fn a_crash_while_creating_a_database_is_harmless() {
    let directory = Directory::new(Options::default());
    fs::create_dir(directory.path()).unwrap();
    fs::write(directory.path().join("FORMAT.tmp"), "stent").unwrap();
    drop(directory.engine().unwrap());
    let directory = Directory::new(Options::default());
    fs::create_dir(directory.path()).unwrap();
    fs::write(directory.path().join("FORMAT"), "stentor data format 2\n").unwrap();
    assert_eq!(keys(&directory.engine().unwrap(), History, "", None), "");
}

#[test]
fn tables_without_a_manifest_are_kept() {
    let directory = Directory::new(Options::default());
    let engine = directory.engine().unwrap();
    write_numbers(&engine, 3);
    engine.flush().unwrap();
    drop(engine);
    fs::remove_file(directory.path().join("CURRENT")).unwrap();
    assert!(matches!(directory.refusal(), EngineError::Corrupt(_)));
    assert!(!directory.files(".sst").is_empty());
}

#[test]
fn locks_cover_other_spellings_of_the_path() {
    let directory = Directory::new(Options::default());
    let _engine = directory.engine().unwrap();
    let spelling = directory.temporary.path().join("data/../data");
    assert!(matches!(
        RocksDbEngine::open(spelling, &directory.options),
        Err(EngineError::Locked(_))
    ));
}

#[test]
fn corrupt_tables_are_detected_and_stop_writes() {
    let directory = Directory::new(Options::default());
    let engine = directory.engine().unwrap();
    write_numbers(&engine, 1000);
    engine.flush().unwrap();
    drop(engine);
    directory
        .files(".sst")
        .iter()
        .for_each(|path| flip(path, 200));
    let engine = directory.engine().unwrap();
    let view = engine.view();
    let mut scan = engine.scan(History, b"", None).unwrap();
    assert!(matches!(scan.next(), Some(Err(EngineError::Corrupt(_)))));
    assert!(scan.next().is_none());
    assert!(matches!(
        view.get(History, b"0001"),
        Err(EngineError::Corrupt(_))
    ));
    let write = engine.write(puts(Meta, &[("m", "")]), Durability::Buffered);
    assert!(matches!(write, Err(EngineError::Corrupt(_))), "{write:?}");
}

impl Directory {
    /// Returns the current log file and its length.
    fn log(&self) -> (PathBuf, u64) {
        let logs = self
            .files(".log")
            .into_iter()
            .map(|path| (fs::metadata(&path).unwrap().len(), path));
        let (length, path) = logs.max().unwrap();
        (path, length)
    }

    fn write_to_log(&self, offset: u64, content: &[u8]) {
        let log = fs::File::options().write(true).open(self.log().0).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&log, content, offset).unwrap();
    }
}

#[test]
fn corrupt_logs_are_refused() {
    let directory = Directory::new(Options::default());
    let engine = directory.engine().unwrap();
    write_numbers(&engine, 100);
    for part in [2, 10, 99] {
        let damaged = directory.copy();
        let (path, length) = damaged.log();
        flip(&path, (length * part / 100) as usize);
        assert!(
            matches!(damaged.refusal(), EngineError::Corrupt(_)),
            "at {part} %"
        );
    }
}

#[test]
fn torn_logs_keep_everything_before_the_tear() {
    let directory = Directory::new(Options::default());
    let engine = directory.engine().unwrap();
    write_numbers(&engine, 100);
    let before = directory.log().1;
    let large: String = (0..40_000)
        .map(|n| char::from(b'a' + (n % 26) as u8))
        .collect();
    engine
        .write(puts(History, &[("large", &large)]), Durability::Synced)
        .unwrap();
    let after = directory.log().1;
    let expected = keys(
        &directory.copy().engine().unwrap(),
        History,
        "",
        Some("large"),
    );
    assert_eq!(expected.split(' ').count(), 100);

    // Truncate the file.
    for length in [before + 1, before + 1000, after - 1] {
        let torn = directory.copy();
        fs::File::options()
            .write(true)
            .open(torn.log().0)
            .unwrap()
            .set_len(length)
            .unwrap();
        assert_eq!(
            keys(&torn.engine().unwrap(), History, "", None),
            expected,
            "{before} {length} {after}"
        );
    }
    // The end was written, but a page before it was not.
    let page = |offset: u64| offset.next_multiple_of(4096);
    for offset in [page(before), page(before) + 8192, page(after) - 8192] {
        let torn = directory.copy();
        torn.write_to_log(offset, &[0; 4096]);
        assert_eq!(
            keys(&torn.engine().unwrap(), History, "", None),
            expected,
            "{before} {offset} {after}"
        );
    }
}

#[test]
fn process_crashes_keep_everything_in_the_log() {
    let directory = Directory::new(Options::default());
    let engine = directory.engine().unwrap();
    write_numbers(&engine, 20);
    engine
        .write(puts(Meta, &[("n", "20")]), Durability::Buffered)
        .unwrap();
    let copy = directory.copy();
    let engine = copy.engine().unwrap();
    assert_eq!(keys(&engine, History, "", None).split(' ').count(), 20);
    assert_eq!(keys(&engine, Meta, "", None), "n");
}

#[test]
fn reclaiming_space_does_not_block_writes() {
    let directory = Directory::new(Options {
        memtable_bytes: 256 << 10,
        ..Options::default()
    });
    let engine = directory.engine().unwrap();
    let value = "0123456789".repeat(100);
    for n in 0..2000u32 {
        let batch = puts(History, &[(&format!("{n:08}"), &value)]);
        engine.write(batch, Durability::Buffered).unwrap();
    }

    std::thread::scope(|scope| {
        let reclaiming = scope.spawn(|| {
            let mut batch = Batch::default();
            for n in 0..1500u32 {
                batch.delete(History, format!("{n:08}"));
            }
            engine.write(batch, Durability::Buffered).unwrap();
            engine.reclaim(History, Some(b"00001500")).unwrap();
        });

        let mut n = 2000u32;
        while !reclaiming.is_finished() || n < 2100 {
            let batch = puts(History, &[(&format!("{n:08}"), &value)]);
            engine.write(batch, Durability::Buffered).unwrap();
            n += 1;
        }

        reclaiming.join().unwrap();
        let expected: Vec<String> = (1500..n).map(|n| format!("{n:08}")).collect();
        assert_eq!(keys(&engine, History, "", None), expected.join(" "));
    });
}

#[test]
fn a_torn_log_does_not_excuse_damage_in_an_earlier_one() {
    let directory = Directory::new(Options::default());
    let engine = directory.engine().unwrap();
    write_numbers(&engine, 20);

    let damaged = directory.copy();
    let (path, length) = damaged.log();
    let mut torn = fs::read(&path).unwrap();
    torn[512..1024].fill(0);
    fs::write(damaged.path().join("000999.log"), torn).unwrap();
    flip(&path, length as usize / 2);

    assert!(matches!(damaged.refusal(), EngineError::Corrupt(_)));
}

#[test]
fn a_blob_that_cannot_be_saved_leaves_only_the_earlier_one() {
    let directory = Directory::new(Options::default());
    let engine = directory.engine().unwrap();
    engine
        .save_blob("index", &mut |out| out.write_all(b"old"))
        .unwrap();

    let saved = engine.save_blob("index", &mut |out| {
        out.write_all(b"new")?;
        out.flush()?;
        Err(io::ErrorKind::StorageFull.into())
    });
    assert!(matches!(saved, Err(EngineError::Full(_))), "{saved:?}");

    let blob = engine.load_blob("index").unwrap().unwrap();
    assert_eq!(io::read_to_string(blob).unwrap(), "old");
    assert_eq!(engine.blob_names().unwrap(), ["index"]);
}

#[test]
fn history_that_cannot_be_loaded_leaves_no_entries() {
    let directory = Directory::new(Options::default());
    let engine = directory.engine().unwrap();

    let mut unsorted = ["b", "a"].into_iter().map(|key| (key.into(), "v".into()));
    assert!(engine.load_history(&mut unsorted).is_err());
    assert_eq!(keys(&engine, History, "", None), "");
}

#[test]
fn a_view_visits_no_later_writes() {
    let directory = Directory::new(Options::default());
    let engine = directory.engine().unwrap();
    write_numbers(&engine, 1);
    let view = engine.view();
    write_numbers(&engine, 2);

    let mut visited = Vec::new();
    let result = view.visit(History, b"", None, &mut |key, _| {
        visited.push(key.to_vec());
        ControlFlow::Continue(())
    });
    result.unwrap();
    assert_eq!(visited, [b"0000"]);
}

#[test]
fn a_blob_that_is_synced_while_it_grows_is_saved_whole() {
    let directory = Directory::new(Options::default());
    let engine = directory.engine().unwrap();
    let parts = ["a", "b", "c"].map(|letter| letter.repeat(2 << 20));

    let saved = engine.save_blob("index", &mut |out| {
        parts
            .iter()
            .try_for_each(|part| out.write_all(part.as_bytes()))
    });
    saved.unwrap();

    let blob = engine.load_blob("index").unwrap().unwrap();
    assert!(io::read_to_string(blob).unwrap() == parts.concat());
}

impl Directory {
    fn manifest(&self) -> PathBuf {
        let current = fs::read_to_string(self.path().join("CURRENT")).unwrap();
        self.path().join(current.trim_end())
    }

    /// Damages the first write to the manifest since the copy `before`, whose end marker doesn't cover that write.
    fn damage_manifest_since(&self, before: &Directory) {
        let marker = "STENTOR-MANIFEST";
        fs::copy(before.path().join(marker), self.path().join(marker)).unwrap();
        flip(&self.manifest(), fs::read(before.manifest()).unwrap().len());
    }
}

#[test]
fn a_flush_with_a_torn_manifest_is_undone() {
    let directory = Directory::new(Options::replayed());
    let engine = directory.engine().unwrap();
    write_numbers(&engine, 1);
    let before = directory.copy();
    write_numbers(&engine, 2);

    let torn = directory.copy();
    torn.damage_manifest_since(&before);
    assert_eq!(keys(&torn.engine().unwrap(), History, "", None), "0000");
}

#[test]
fn the_end_of_a_manifest_is_not_torn_if_rocksdb_has_acted_on_it() {
    // A flush deletes the write-ahead log, and a compaction its tables.
    for options in [Options::default(), Options::replayed()] {
        let directory = Directory::new(options);
        let engine = directory.engine().unwrap();
        let write_table = || {
            let batch = puts(History, &[("a", ""), ("b", "")]);
            engine.write(batch, Durability::Buffered).unwrap();
            engine.flush().unwrap();
        };
        write_table();
        let before = directory.copy();
        write_table();
        if !directory.options.write_ahead_log {
            engine.reclaim(History, None).unwrap();
        }
        drop(engine);

        directory.damage_manifest_since(&before);
        let tables = directory.files(".sst");
        let manifest = fs::read(directory.manifest()).unwrap();
        assert!(matches!(directory.refusal(), EngineError::Corrupt(_)));
        assert!(tables.iter().all(|table| table.exists()));
        assert_eq!(fs::read(directory.manifest()).unwrap(), manifest);
    }
}
