//! The stores of a data directory: the current one, and one received from another member, which will replace it. The
//! directory of an open store is never renamed; a file records which store is the current one.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine, stays_unreadable};
use stentor_mvcc::engine::{Engine, EngineError};
use stentor_node::{Memory, Received};
use stentor_proto::durable;
use tracing::warn;

use super::{STORE, aside, files};
use crate::os::fd_limit::{self, DescriptorShare};

/// File that names the current store. Without it, the current store is the initial one.
const PRESENT: &str = "store.present";

/// Prefix of received stores, followed by a number.
const RECEIVED: &str = "store.received.";

/// Prefix of stores being deleted, so that a partly deleted one is never opened.
const REMOVED: &str = "store.removed.";

/// Name of a file that marks an incomplete store, while another member is sending it.
const UNFINISHED: &str = "UNFINISHED";

/// Name of a file in each store that the storage engine locks.
const FORMAT: &str = "FORMAT";

/// Returns whether this is the name of a store, or of the file that names the current one.
pub(super) fn is_part(name: &str) -> bool {
    name == PRESENT || is_store(name)
}

fn is_store(name: &str) -> bool {
    name == STORE || number(Path::new(name)).is_some()
}

/// Returns the paths of all stores.
fn all(path: &Path) -> io::Result<impl Iterator<Item = PathBuf>> {
    Ok(files::names(path)?
        .into_iter()
        .filter(|name| is_store(name))
        .map(|name| path.join(name)))
}

/// Returns the paths of all stores, except for those that were not received completely.
pub(super) fn complete(path: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(all(path)?
        .filter(|store| !store.join(UNFINISHED).exists())
        .collect())
}

/// Returns the name of the current store according to [`PRESENT`], which may be damaged.
fn recorded(path: &Path) -> io::Result<String> {
    let content = match files::unless_missing(fs::read(path.join(PRESENT))) {
        Err(_) if stays_unreadable(&path.join(PRESENT)) => Some(Vec::new()),
        content => content?,
    };
    Ok(content.map_or_else(
        || STORE.to_owned(),
        |name| String::from_utf8_lossy(&name).into_owned(),
    ))
}

/// Returns the path of the current store. It is missing only if there has never been one.
pub(super) fn present(path: &Path) -> Result<PathBuf, EngineError> {
    let failed =
        |error| EngineError::from_io(&format!("find the store in {}", path.display()), &error);
    let recorded = recorded(path).map_err(failed)?;
    let mut stores = files::names(path).map_err(failed)?;
    stores.retain(|name| is_store(name));
    if stores.contains(&recorded) || (stores.is_empty() && recorded == STORE) {
        return Ok(path.join(recorded));
    }
    match &stores[..] {
        // Guessing is safe: a wrong store doesn't match the log, and is refused later.
        [only]
            if !path
                .join(only)
                .join(UNFINISHED)
                .try_exists()
                .map_err(failed)? =>
        {
            Ok(path.join(only))
        }
        _ => Err(EngineError::Corrupt(format!(
            "the current store in {} is missing, or the file {PRESENT} that names it is missing or damaged",
            path.display()
        ))),
    }
}

/// What [`open`] does if there is no store.
pub(super) enum IfMissing {
    Create,
    Fail,
}

/// Opens the current store in `path`, which is below `data_dir`, and the storage for received ones.
pub(super) fn open(
    data_dir: &Path,
    path: &Path,
    if_missing: IfMissing,
    options: Options,
) -> Result<(Arc<dyn Engine>, Stores), EngineError> {
    let present = present(path)?;
    let used = Used {
        present: present.clone(),
        ..Used::default()
    };
    let stores = Stores {
        data_dir: data_dir.to_path_buf(),
        path: path.to_path_buf(),
        original: File::open(path).ok(),
        options,
        used: Mutex::new(used),
    };
    // Incomplete stores are removed first, since opening the engine needs free space.
    if let Err(error) = stores.remove_unfinished() {
        warn!(%error, "can't remove an incomplete store");
    }
    let engine: Arc<dyn Engine> = Arc::new(match if_missing {
        IfMissing::Fail => RocksDbEngine::open_existing(&present, &stores.options)?,
        IfMissing::Create => RocksDbEngine::open(&present, &stores.options)?,
    });
    // Only a store that could be opened is recorded, so that a wrong guess doesn't become a fact.
    if !recorded(path).is_ok_and(|name| path.join(name) == present) {
        warn!(store = %present.display(), "the file {PRESENT} is missing or damaged: using the only store");
        record_current(path, &present)?;
    }
    stores.track_engine(present, &engine);
    Ok((engine, stores))
}

/// Options for opening a store. It keeps as many tables open as the file descriptors allow.
pub(super) fn options(memory: Memory, descriptors: DescriptorShare) -> Options {
    Options {
        // Pairs that are read repeatedly have a cache of their own, so the block cache can be small.
        block_cache_bytes: memory.unit_bytes / 4,
        memtable_bytes: memory.unit_bytes,
        max_open_tables: fd_limit::open_tables(descriptors.count()),
        ..Options::replayed()
    }
}

/// The stores of a data directory.
pub(super) struct Stores {
    data_dir: PathBuf,
    /// The directory that contains the stores.
    path: PathBuf,
    /// The directory that was at `path` in the beginning, if any.
    original: Option<File>,
    options: Options,
    used: Mutex<Used>,
}

#[derive(Default)]
struct Used {
    present: PathBuf,
    /// Stores that are kept until another one is adopted, and then moved aside.
    damaged: Vec<PathBuf>,
    /// Store that was received or found last, which may become the current one.
    candidate: Option<PathBuf>,
    /// Stores that were found and rejected.
    rejected: Vec<PathBuf>,
    /// Stores that were opened, to find out whether they still are.
    engines: Vec<(PathBuf, Weak<dyn Engine>)>,
}

impl Stores {
    /// Returns the storage for a store that replaces all present ones.
    pub(super) fn replacing(data_dir: &Path, path: &Path, options: Options) -> io::Result<Stores> {
        let used = Used {
            damaged: complete(path)?,
            ..Used::default()
        };
        Ok(Stores {
            data_dir: data_dir.to_path_buf(),
            path: path.to_path_buf(),
            original: File::open(path).ok(),
            options,
            used: Mutex::new(used),
        })
    }

    fn was_replaced(&self) -> bool {
        let Some(original) = &self.original else {
            return false;
        };
        match (original.metadata(), fs::metadata(&self.path)) {
            (Ok(original), Ok(found)) => {
                (original.dev(), original.ino()) != (found.dev(), found.ino())
            }
            _ => true,
        }
    }

    fn track_engine(&self, directory: PathBuf, engine: &Arc<dyn Engine>) {
        let mut used = self.used.lock();
        used.engines.retain(|(_, engine)| engine.strong_count() > 0);
        used.engines.push((directory, Arc::downgrade(engine)));
    }

    /// Returns the paths of all stores except for the current one and the damaged ones.
    fn others(&self) -> io::Result<Vec<PathBuf>> {
        let used = self.used.lock();
        let is_other = |path: &PathBuf| *path != used.present && !used.damaged.contains(path);
        let mut others: Vec<_> = all(&self.path)?.filter(is_other).collect();
        // The initial store has no number, and is sorted first.
        others.sort_by_key(|path| number(path));
        Ok(others)
    }

    /// Finishes the interrupted deletion of stores.
    fn remove_leftovers(&self) -> io::Result<()> {
        for name in files::names(&self.path)?
            .iter()
            .filter(|name| name.starts_with(REMOVED))
        {
            fs::remove_dir_all(self.path.join(name))?;
        }
        Ok(())
    }

    /// Removes stores that were incomplete when the member ended.
    fn remove_unfinished(&self) -> io::Result<()> {
        self.remove_leftovers()?;
        for directory in self.others()? {
            if directory.join(UNFINISHED).exists() && !is_open(&directory) {
                self.remove(&directory)?;
            }
        }
        Ok(())
    }

    fn remove(&self, directory: &Path) -> io::Result<()> {
        self.remove_leftovers()?;
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        files::remove_atomically(directory, &self.path.join(format!("{REMOVED}{name}")))
    }

    fn begin_at(&self, directory: PathBuf) -> Result<Arc<dyn Engine>, EngineError> {
        // The path is recorded before the store is opened, so that it is not deleted as unused.
        self.used.lock().candidate = Some(directory.clone());
        let engine: Arc<dyn Engine> = Arc::new(RocksDbEngine::open(&directory, &self.options)?);
        self.track_engine(directory, &engine);
        Ok(engine)
    }
}

impl Received for Stores {
    fn begin(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.reject();
        self.tidy();
        // The directory of a store that is still open can't be reused. Nor can that of a lost current one, which a
        // start would open even if it were unfinished, or that of a damaged one that was moved away, which `adopt` sets aside.
        let damaged = self.used.lock().damaged.clone();
        let current = self.path.join(recorded(&self.path).map_err(failed)?);
        let free = (1_u64..)
            .map(|number| self.path.join(format!("{RECEIVED}{number}")))
            .find(|path| !path.exists() && *path != current && !damaged.contains(path));
        let directory = free.unwrap_or_else(|| self.path.join(RECEIVED));
        // The path is recorded before the directory exists, so that it is not deleted as unused.
        self.used.lock().candidate = Some(directory.clone());
        // The mark precedes the first file of the engine. Otherwise a crash could leave half a store that looks whole.
        make_unfinished(&self.path, &directory).map_err(failed)?;
        self.begin_at(directory)
    }

    fn complete(&self) -> Result<(), EngineError> {
        let Some(candidate) = self.used.lock().candidate.clone() else {
            return Ok(());
        };
        fs::remove_file(candidate.join(UNFINISHED))
            .and_then(|()| durable::sync(&candidate))
            .map_err(failed)
    }

    fn find(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        let mut found = self.others().map_err(failed)?;
        // The initial store was not received. Numbers are reused, so they don't show which received store is the
        // newest.
        found.retain(|path| number(path).is_some() && !self.used.lock().rejected.contains(path));
        found
            .pop()
            .map(|directory| self.begin_at(directory))
            .transpose()
    }

    fn adopt(&self) -> Result<(), EngineError> {
        // The store remains the candidate until the change is on disk, since the log already depends on it.
        let Some(candidate) = self.used.lock().candidate.clone() else {
            return Ok(());
        };
        // Move the damaged stores first: after a crash, a start would delete any store beside the current one.
        aside::set_stores_aside(&self.data_dir, &self.path, &self.used.lock().damaged)
            .map_err(failed)?;
        record_current(&self.path, &candidate)?;
        let mut used = self.used.lock();
        used.damaged.clear();
        used.present = candidate;
        used.candidate = None;
        Ok(())
    }

    fn reject(&self) {
        let mut used = self.used.lock();
        let candidate = used.candidate.take();
        used.rejected.extend(candidate);
    }

    fn movable_folders(&self) -> Vec<PathBuf> {
        // This is only advice, so a directory that can't be listed adds nothing.
        let mut folders = aside::earlier(&self.data_dir).unwrap_or_default();
        folders.extend(aside::lost_writes(&self.data_dir).unwrap_or_default());
        folders.extend_from_slice(&self.used.lock().damaged);
        folders.retain(|folder| folder.exists());
        folders
    }

    fn tidy(&self) {
        // The stores of a folder that was put in place of this one only seem unused.
        if self.was_replaced() {
            return;
        }
        let Ok(others) = self.others() else { return };
        for directory in others {
            let used = self.used.lock();
            let is_open = used
                .engines
                .iter()
                .any(|(path, engine)| *path == directory && engine.strong_count() > 0);
            if is_open || used.candidate.as_ref() == Some(&directory) {
                continue;
            }
            if let Err(error) = self.remove(&directory) {
                warn!(path = %directory.display(), %error, "can't remove an unused store");
            }
        }
    }
}

fn number(store: &Path) -> Option<u64> {
    store
        .file_name()?
        .to_str()?
        .strip_prefix(RECEIVED)?
        .parse()
        .ok()
}

fn failed(error: io::Error) -> EngineError {
    EngineError::from_io("receive a store", &error)
}

/// Returns whether a process has the store open, for example a second server with the same directory.
pub(super) fn is_open(store: &Path) -> bool {
    let format = File::open(store.join(FORMAT));
    format.is_ok_and(|format| matches!(format.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Creates the directory of a store, with the mark that the store is incomplete.
fn make_unfinished(path: &Path, directory: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(directory)?;
    File::create(directory.join(UNFINISHED))?;
    durable::sync(directory)?;
    durable::sync(path)
}

/// Records the name of the current store atomically, even if the machine crashes.
fn record_current(path: &Path, store: &Path) -> Result<(), EngineError> {
    let name = store.file_name().unwrap_or_default().as_encoded_bytes();
    durable::replace(&path.join(PRESENT), name, 0o666)
        .map_err(|error| EngineError::from_io("note the store in use", &error))
}

#[cfg(test)]
mod tests {
    use stentor_mvcc::{LogPosition, applied_position};
    use stentor_state::Store;

    use super::*;

    fn open(path: &Path) -> Result<(Arc<dyn Engine>, Stores), EngineError> {
        super::open(
            path,
            path,
            IfMissing::Create,
            options(Memory::of(0), DescriptorShare::All),
        )
    }

    fn fill(engine: &Arc<dyn Engine>, index: u64) {
        let store = Store::open_shared(engine.clone(), Default::default()).unwrap();
        store.apply(&[], LogPosition { term: 1, index }).unwrap();
        store.flush().unwrap();
    }

    fn index(engine: &Arc<dyn Engine>) -> u64 {
        applied_position(&**engine)
            .unwrap()
            .map_or(0, |applied| applied.index)
    }

    #[test]
    fn no_store_is_deleted_from_a_folder_that_has_replaced_the_open_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("member");
        fs::create_dir(&path).unwrap();
        let (_engine, stores) = open(&path).unwrap();

        fs::rename(&path, folder.path().join("moved")).unwrap();
        let other = path.join(format!("{RECEIVED}1"));
        fs::create_dir_all(&other).unwrap();
        stores.tidy();
        assert!(other.exists());
    }

    #[test]
    fn an_adopted_store_replaces_the_current_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let (engine, stores) = open(path).unwrap();
        fill(&engine, 1);
        let received = stores.begin().unwrap();
        fill(&received, 7);
        stores.complete().unwrap();
        drop((engine, received, stores));

        // The received store was not adopted, so it is found again, and the current store is unchanged.
        let (engine, stores) = open(path).unwrap();
        assert_eq!(index(&engine), 1);
        let received = stores.find().unwrap().unwrap();
        assert_eq!(index(&received), 7);
        stores.adopt().unwrap();
        stores.tidy();
        assert!(path.join(STORE).is_dir(), "the old store is still in use");
        drop(engine);
        stores.tidy();
        assert!(!path.join(STORE).exists());
        drop((received, stores));

        let (engine, stores) = open(path).unwrap();
        assert_eq!(index(&engine), 7);
        assert!(stores.find().unwrap().is_none());
        // A new transfer never reuses the directory of an earlier one.
        let first = stores.begin().unwrap();
        let second = stores.begin().unwrap();
        assert_eq!((index(&first), index(&second)), (0, 0));
        drop((first, second));
        stores.tidy();
        assert_eq!(
            stores.others().unwrap().len(),
            1,
            "the last received store must remain"
        );
    }

    #[test]
    fn a_received_store_does_not_take_the_name_of_a_damaged_one_that_was_moved_away() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let damaged = path.join("store.received.1");
        fs::create_dir(&damaged).unwrap();
        let stores = Stores::replacing(path, path, Options::replayed()).unwrap();
        assert_eq!(stores.movable_folders(), std::slice::from_ref(&damaged));

        fs::remove_dir(&damaged).unwrap();
        fill(&stores.begin().unwrap(), 7);
        stores.complete().unwrap();
        stores.adopt().unwrap();

        assert_eq!(index(&open(path).unwrap().0), 7);
    }

    #[test]
    fn partial_stores_are_not_opened() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let (engine, stores) = open(path).unwrap();
        fill(&engine, 1);
        for number in [9, 10] {
            fill(
                &stores
                    .begin_at(path.join(format!("{RECEIVED}{number}")))
                    .unwrap(),
                number,
            );
        }
        drop((engine, stores));
        // Simulates an end of the process during the removal.
        fs::rename(
            path.join("store.received.10"),
            path.join("store.removed.store.received.10"),
        )
        .unwrap();
        fs::remove_file(path.join("store.removed.store.received.10/CURRENT")).unwrap();
        let (_engine, stores) = open(path).unwrap();
        assert!(!path.join("store.removed.store.received.10").exists());
        assert_eq!(stores.find().unwrap().map(|engine| index(&engine)), Some(9));
        // While a store is being removed, its directory has a name that no store uses.
        stores.reject();
        stores.tidy();
        assert!(stores.others().unwrap().is_empty() && stores.find().unwrap().is_none());
        let names: Vec<_> = fs::read_dir(path)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        assert_eq!(names, [STORE]);
    }

    #[test]
    fn no_store_is_created_or_removed_if_the_name_of_the_current_one_is_lost() {
        for content in [None, Some(""), Some("store.received.9"), Some("../store")] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path();
            let lose = || match content {
                None => fs::remove_file(path.join(PRESENT)).unwrap(),
                Some(content) => fs::write(path.join(PRESENT), content).unwrap(),
            };
            let (engine, stores) = open(path).unwrap();
            fill(&stores.begin().unwrap(), 7);
            stores.complete().and_then(|()| stores.adopt()).unwrap();
            drop(engine);
            stores.tidy();
            lose();
            let (engine, stores) = open(path).unwrap();
            stores.tidy();
            assert_eq!(index(&engine), 7, "{content:?}");

            // With two stores, it is unknown which is the current one.
            fill(&stores.begin().unwrap(), 8);
            stores.complete().unwrap();
            drop(engine);
            lose();
            assert!(
                matches!(open(path), Err(EngineError::Corrupt(_))),
                "{content:?}"
            );
            assert!(stores.others().unwrap().len() == 1 && !path.join(STORE).exists());
        }
    }

    /// An older store was still being read, so a newer one got a lower number.
    #[test]
    fn received_stores_are_found_until_one_is_adopted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let (engine, stores) = open(path).unwrap();
        for (number, index) in [(1, 7), (2, 3), (3, 2)] {
            fill(
                &stores
                    .begin_at(path.join(format!("{RECEIVED}{number}")))
                    .unwrap(),
                index,
            );
        }
        drop((engine, stores));
        let (_engine, stores) = open(path).unwrap();
        for expected in [2, 3] {
            assert_eq!(
                stores.find().unwrap().map(|engine| index(&engine)),
                Some(expected)
            );
            stores.reject();
        }
        assert_eq!(stores.find().unwrap().map(|engine| index(&engine)), Some(7));
        stores.adopt().unwrap();
        stores.tidy();
        assert!(stores.find().unwrap().is_none());
        assert_eq!(present(path).unwrap(), path.join("store.received.1"));
        assert!(!path.join("store.received.2").exists() && !path.join("store.received.3").exists());
    }

    /// Incomplete stores may have filled the disk, and the current one can't be opened without free space.
    #[test]
    fn incomplete_stores_are_removed_before_opening_the_current_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let (engine, stores) = open(path).unwrap();
        let received = stores.begin().unwrap();
        let unfinished = path.join("store.received.1");
        assert!(
            open(path).is_err() && unfinished.exists(),
            "a second process must not remove it"
        );
        drop((engine, received, stores));
        let format = path.join(STORE).join(FORMAT);
        let content = fs::read(&format).unwrap();
        fs::write(&format, "none").unwrap();
        assert!(open(path).is_err() && !unfinished.exists());

        fs::write(&format, content).unwrap();
        let (_engine, stores) = open(path).unwrap();
        drop(stores.begin().unwrap());
        stores.reject();
        stores.tidy();
        assert!(
            !unfinished.exists(),
            "a rejected store is removed immediately"
        );
    }
}
