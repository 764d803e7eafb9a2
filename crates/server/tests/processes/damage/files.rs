//! The kinds of files in a data directory, and the ways to damage them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_raft::log::{self, Durability, Log, SystemDisk};

/// A kind of file, or a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Member,
    Segment,
    EndNote,
    Log,
    Table,
    RecordTable,
    Manifest,
    Current,
    Format,
    OtherStoreFiles,
    IndexCheckpoint,
    Present,
    Store,
    ArchiveTable,
    Archive,
}

/// Each part, with its description.
pub(super) const PARTS: [(Part, &str); 15] = [
    (Part::Member, "`identity`"),
    (Part::Segment, "the newest segment of the log"),
    (Part::EndNote, "`log.end`"),
    (Part::Log, "the whole log"),
    (Part::Table, "the table with most keys"),
    (
        Part::RecordTable,
        "the newest table with members, users and leases",
    ),
    (Part::Manifest, "the store's `MANIFEST`"),
    (Part::Current, "the store's `CURRENT`"),
    (Part::Format, "the store's `FORMAT`"),
    (Part::IndexCheckpoint, "the checkpoint of the key index"),
    (Part::OtherStoreFiles, "all other files of the store"),
    (Part::Present, "`store.present`"),
    (Part::Store, "the whole store"),
    (Part::ArchiveTable, "a table of the archive"),
    (Part::Archive, "the whole archive"),
];

/// A kind of damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Harm {
    Flip,
    Unreadable,
    Cut,
    Zero,
    Delete,
    Older,
    OtherMember,
    OtherCluster,
}

/// Each kind of damage, with its description.
pub(super) const HARMS: [(Harm, &str); 8] = [
    (Harm::Flip, "flipped bit"),
    (Harm::Unreadable, "read error"),
    (Harm::Cut, "cut"),
    (Harm::Zero, "zeroed"),
    (Harm::Delete, "deleted"),
    (Harm::Older, "older copy"),
    (Harm::OtherMember, "from another member"),
    (Harm::OtherCluster, "from another cluster"),
];

/// Returns the paths in a directory whose names are accepted, in order.
pub(super) fn named(directory: &Path, accept: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory)
        .into_iter()
        .flatten()
        .map(Result::unwrap);
    let mut paths: Vec<_> = entries
        .filter(|e| accept(e.file_name().to_str().unwrap()))
        .map(|e| e.path())
        .collect();
    paths.sort();
    paths
}

/// Returns the current store of a data directory.
pub(super) fn store(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join(
        fs::read_to_string(data_dir.join("member/store.present"))
            .unwrap_or_else(|_| "store".to_owned()),
    )
}

/// Gives the store of a stopped member the name that it would have after it was received from another one.
pub(super) fn rename_store(data_dir: &Path, number: u64) {
    let name = format!("store.received.{number}");
    fs::rename(store(data_dir), data_dir.join("member").join(&name)).unwrap();
    fs::write(data_dir.join("member/store.present"), name).unwrap();
}

/// Removes the entries that a stopped member's store has from the files of its log. The member itself does so only
/// after 64 MiB.
pub(super) fn truncate_log(data_dir: &Path) {
    let engine = RocksDbEngine::open(store(data_dir), &Options::replayed()).unwrap();
    let applied = stentor_mvcc::applied_position(&engine).unwrap().unwrap();
    let old = Part::Segment.find(data_dir);

    let disk =
        Arc::new(SystemDisk::new(data_dir.join("member/log"), data_dir.join("member")).unwrap());
    let mut log = Log::open(
        disk,
        log::LogOptions {
            segment_bytes: 4 << 10,
            ..Default::default()
        },
    )
    .unwrap()
    .unwrap();

    let entries = log
        .entries(applied.index + 1, log.last().index + 1, u64::MAX)
        .unwrap_or_default();
    let state = log::HardState {
        commit: applied.index,
        ..log.hard_state()
    };

    while Part::Segment.find(data_dir) == old {
        log.append(Some(state), &[], Durability::Buffered).unwrap();
    }

    log.reset(applied, state).unwrap();
    assert!(!old[0].exists());
    log.append(Some(state), &entries, Durability::Synced)
        .unwrap();
    log.sync_all().unwrap();
}

/// Flips a bit of the value that begins with this text, in the table that has it.
pub(super) fn flip_value(data_dir: &Path, text: &str) {
    for table in named(&store(data_dir), |name| name.ends_with(".sst")) {
        let mut bytes = fs::read(&table).unwrap();
        if let Some(at) = bytes
            .windows(16)
            .position(|window| window == &text.as_bytes()[..16])
        {
            bytes[at] ^= 1;
            return fs::write(table, bytes).unwrap();
        }
    }
    panic!("no table has the value");
}

/// Returns the part of a store that a file is.
fn part_of_store(name: &str) -> Part {
    match name {
        "CURRENT" => Part::Current,
        "FORMAT" => Part::Format,
        _ if name.ends_with(".sst") => Part::Table,
        _ if name.starts_with("MANIFEST-") => Part::Manifest,
        _ if name.starts_with("STENTOR-INDEX") => Part::IndexCheckpoint,
        _ => Part::OtherStoreFiles,
    }
}

fn files_of_part(store: &Path, part: Part) -> Vec<PathBuf> {
    named(store, |name| part_of_store(name) == part)
}

/// Keeps only the largest file.
fn largest(files: Vec<PathBuf>) -> Vec<PathBuf> {
    let largest = files
        .into_iter()
        .max_by_key(|file| file.metadata().unwrap().len());
    Vec::from_iter(largest)
}

/// Returns whether a table belongs to the column family `meta`.
pub(super) fn is_record_table(table: &Path) -> bool {
    // The family is a property of the table. The property's key ends with "name", and its value follows.
    fs::read(table)
        .unwrap()
        .windows(8)
        .any(|text| text == b"namemeta")
}

fn name_without_digits(path: &Path) -> String {
    path.file_name()
        .unwrap()
        .to_str()
        .unwrap()
        .replace(|c: char| c.is_ascii_digit(), "")
}

impl Part {
    /// Returns the paths of this part in a data directory. There must be some.
    pub(super) fn find(self, data_dir: &Path) -> Vec<PathBuf> {
        let paths = match self {
            Part::Member => vec![data_dir.join("member/identity")],
            Part::Segment => Vec::from_iter(
                named(&data_dir.join("member/log"), |name| name.ends_with(".log")).pop(),
            ),
            Part::EndNote => vec![data_dir.join("member/log.end")],
            Part::Log => vec![data_dir.join("member/log")],
            Part::Table => largest(files_of_part(&store(data_dir), Part::Table)),
            Part::RecordTable => {
                let tables = files_of_part(&store(data_dir), Part::Table);
                Vec::from_iter(tables.into_iter().rfind(|table| is_record_table(table)))
            }
            Part::Present => vec![data_dir.join("member/store.present")],
            Part::Store => vec![store(data_dir)],
            Part::ArchiveTable => {
                largest(files_of_part(&data_dir.join("member/history"), Part::Table))
            }
            Part::Archive => vec![data_dir.join("member/history")],
            _ => files_of_part(&store(data_dir), self),
        };

        assert!(
            !paths.is_empty() && paths.iter().all(|path| path.exists()),
            "no {self:?} in {}",
            data_dir.display()
        );
        paths
    }

    /// Replaces this part by that of another data directory. Files keep their names.
    pub(super) fn replace(self, data_dir: &Path, from: &Path) {
        let sources = self.find(from);
        for path in self.find(data_dir) {
            match &sources[..] {
                [source] if path.is_dir() => super::replace(&path, source),
                [source] => drop(fs::copy(source, &path).unwrap()),
                _ => {
                    // The numbers in the names of the files differ between data directories.
                    for source in &sources {
                        if name_without_digits(source) == name_without_digits(&path) {
                            fs::copy(source, &path).unwrap();
                        }
                    }
                }
            }
        }
    }

    /// Applies a kind of damage that needs no other data directory.
    pub(super) fn damage(self, data_dir: &Path, harm: Harm) {
        for path in &self.find(data_dir) {
            damage(path, harm);
        }
    }
}

/// Damages a file, or all files of a directory. Zeroing a directory empties it.
fn damage(path: &Path, harm: Harm) {
    if path.is_dir() {
        let for_files = if harm == Harm::Zero {
            Harm::Delete
        } else {
            harm
        };
        for file in &named(path, |_| true) {
            damage(file, for_files);
        }
        if harm == Harm::Delete {
            fs::remove_dir(path).unwrap();
        }
        return;
    }

    if harm == Harm::Delete {
        return fs::remove_file(path).unwrap();
    }
    if harm == Harm::Unreadable {
        return crate::preload::make_unreadable(path);
    }

    let mut bytes = fs::read(path).unwrap();
    // Damage at the end of a file is the hardest to tell from a crash. The log has zeros after its end.
    let used = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1);
    let last_sector = used.saturating_sub(1) / 512 * 512;

    match harm {
        _ if used == 0 => {}
        // The end of a table is read when it is opened, but its first block only when that is needed.
        Harm::Flip if path.extension().is_some_and(|kind| kind == "sst") => bytes[20] ^= 1,
        // Each frame and each sector of the log ends with eight bytes that no longer matter once they are written.
        Harm::Flip if path.extension().is_some_and(|kind| kind == "log") => {
            bytes[used - if (used - 20) % 512 < 504 { 20 } else { 28 }] ^= 1;
        }
        Harm::Flip => bytes[used.saturating_sub(3)] ^= 1,
        Harm::Cut if last_sector > 0 => bytes.truncate(last_sector),
        Harm::Cut => bytes.truncate(used / 2),
        Harm::Zero => bytes[last_sector..].fill(0),
        _ => unreachable!("{harm:?} needs another data directory"),
    }
    fs::write(path, bytes).unwrap();
}
