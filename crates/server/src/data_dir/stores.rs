//! The stores of a data directory: the current one, and one received from another member, which will replace it. The
//! directory of an open store is never renamed; a file records which store is the current one.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use stentor_conventions::memory::MemorySizes;
use stentor_conventions::{durable, invariant};
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine, stays_unreadable};
use stentor_mvcc::engine::{Engine, EngineError};
use stentor_node::Received;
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
    name == STORE || received_number(Path::new(name)).is_some()
}

/// Returns the paths of all stores.
fn all_stores(path: &Path) -> io::Result<impl Iterator<Item = PathBuf>> {
    Ok(files::names(path)?
        .into_iter()
        .filter(|name| is_store(name))
        .map(|name| path.join(name)))
}

/// Returns the paths of all stores, except for those that were not received completely.
pub(super) fn complete(path: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(all_stores(path)?
        .filter(|store| !store.join(UNFINISHED).exists())
        .collect())
}

/// Returns the name of the current store according to the file [`PRESENT`]. If that file is damaged, the name may be
/// empty or invalid.
fn recorded_name(path: &Path) -> io::Result<String> {
    let file = path.join(PRESENT);
    match files::unless_missing(fs::read(&file)) {
        Ok(Some(name)) => Ok(String::from_utf8_lossy(&name).into_owned()),
        Ok(None) => Ok(STORE.to_owned()),
        Err(_) if stays_unreadable(&file) => Ok(String::new()),
        Err(error) => Err(error),
    }
}

/// Returns the path of the current store. The path doesn't exist yet if there has never been a store.
pub(super) fn present(path: &Path) -> Result<PathBuf, EngineError> {
    match find_current(path) {
        Ok(Some(store)) => Ok(store),
        Err(error) => Err(EngineError::from_io(
            &format!("find the store in {}", path.display()),
            &error,
        )),
        Ok(None) => Err(EngineError::Corrupt(format!(
            "the current store in {} is missing, or the file {PRESENT} that names it is missing or damaged",
            path.display()
        ))),
    }
}

/// Returns the path of the current store, or `None` if it can't be determined.
fn find_current(path: &Path) -> io::Result<Option<PathBuf>> {
    let recorded = recorded_name(path)?;
    let mut stores = files::names(path)?;
    stores.retain(|name| is_store(name));

    let is_first_start = stores.is_empty() && recorded == STORE;
    if is_first_start || stores.contains(&recorded) {
        return Ok(Some(path.join(recorded)));
    }

    // The record is missing or damaged, but there may be only one store. Guessing is safe, since a wrong store doesn't
    // match the log and is refused later.
    if let [only] = &stores[..]
        && !path.join(only).join(UNFINISHED).try_exists()?
    {
        return Ok(Some(path.join(only)));
    }
    Ok(None)
}

/// What [`open`] does if there is no store.
pub(super) enum IfMissing {
    Create,
    Fail,
}

/// Opens the current store in `path`, which is below `data_dir`. Also returns the [`Stores`] that manages stores
/// received from other members.
pub(super) fn open(
    data_dir: &Path,
    path: &Path,
    if_missing: IfMissing,
    options: Options,
) -> Result<(Arc<dyn Engine>, Stores), EngineError> {
    let present = present(path)?;
    let roles = StoreRoles {
        present: present.clone(),
        ..StoreRoles::default()
    };
    let stores = Stores::new(data_dir, path, options, roles);

    // Incomplete stores are removed first, since opening the engine needs free space.
    if let Err(error) = stores.remove_unfinished() {
        warn!(%error, "can't remove an incomplete store");
    }
    let engine: Arc<dyn Engine> = Arc::new(match if_missing {
        IfMissing::Fail => RocksDbEngine::open_existing(&present, &stores.options)?,
        IfMissing::Create => RocksDbEngine::open(&present, &stores.options)?,
    });

    // Correct the record only after the store was opened, so that a wrong guess isn't made permanent.
    if !recorded_name(path).is_ok_and(|name| path.join(name) == present) {
        warn!(store = %present.display(), "the file {PRESENT} is missing or damaged: using the only store");
        record_current(path, &present)?;
    }

    Ok((engine, stores))
}

/// Options for opening a store. It keeps as many tables open as the file descriptors allow.
pub(crate) fn options(memory: MemorySizes, descriptors: DescriptorShare) -> Options {
    let mut options = Options::replayed();
    options.block_cache_bytes = memory.block_cache_bytes;
    options.memtable_bytes = memory.memtable_bytes;
    options.max_open_tables = fd_limit::open_tables(descriptors.count());
    options
}

/// The stores of a data directory.
pub(super) struct Stores {
    data_dir: PathBuf,
    /// The directory that contains the stores.
    path: PathBuf,
    /// A handle to the directory that was at `path` at startup, to detect if it is replaced.
    original: Option<File>,
    options: Options,
    roles: Mutex<StoreRoles>,
}

#[derive(Default)]
struct StoreRoles {
    /// The current store.
    present: PathBuf,
    /// Stores that are kept until another one is adopted, and then moved aside.
    damaged: Vec<PathBuf>,
    /// Store that was received or found last, which may become the current one.
    candidate: Option<PathBuf>,
    /// Stores that were found and rejected.
    rejected: Vec<PathBuf>,
}

impl Stores {
    /// Creates a [`Stores`] that treats all existing stores as damaged, to be replaced by a received one.
    pub(super) fn replacing(data_dir: &Path, path: &Path, options: Options) -> io::Result<Stores> {
        let roles = StoreRoles {
            damaged: complete(path)?,
            ..StoreRoles::default()
        };
        Ok(Stores::new(data_dir, path, options, roles))
    }

    fn new(data_dir: &Path, path: &Path, options: Options, roles: StoreRoles) -> Stores {
        Stores {
            data_dir: data_dir.to_path_buf(),
            path: path.to_path_buf(),
            original: File::open(path).ok(),
            options,
            roles: Mutex::new(roles),
        }
    }

    /// Returns whether the directory was deleted, or another one was put in its place.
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

    /// Returns the paths of all stores except for the current one and the damaged ones.
    fn other_stores(&self) -> io::Result<Vec<PathBuf>> {
        let roles = self.roles.lock();
        let mut others: Vec<_> = all_stores(&self.path)?
            .filter(|path| *path != roles.present && !roles.damaged.contains(path))
            .collect();

        // The initial store has no number, and is sorted first.
        others.sort_by_key(|path| received_number(path));
        Ok(others)
    }

    /// Finishes the interrupted deletion of stores.
    fn remove_leftovers(&self) -> io::Result<()> {
        for name in files::names(&self.path)? {
            if name.starts_with(REMOVED) {
                fs::remove_dir_all(self.path.join(name))?;
            }
        }
        Ok(())
    }

    /// Removes stores that were incomplete when the member ended.
    fn remove_unfinished(&self) -> io::Result<()> {
        self.remove_leftovers()?;
        for directory in self.other_stores()? {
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

    /// Chooses the directory for the next received store.
    ///
    /// Two kinds of names are skipped even if no such directory exists:
    ///
    /// - The name recorded as the current store, since a start would open the new store while it is unfinished.
    /// - The name of a damaged store, since `adopt` would move the new store aside.
    fn free_directory(&self) -> io::Result<PathBuf> {
        let damaged = self.roles.lock().damaged.clone();
        let current = self.path.join(recorded_name(&self.path)?);

        let mut number = 1_u64;
        loop {
            let directory = self.path.join(format!("{RECEIVED}{number}"));
            if !directory.exists() && directory != current && !damaged.contains(&directory) {
                return Ok(directory);
            }
            number += 1;
        }
    }

    fn open_candidate(&self, directory: PathBuf) -> Result<Arc<dyn Engine>, EngineError> {
        // The path is recorded before the store is opened, so that it is not deleted as unused.
        self.roles.lock().candidate = Some(directory.clone());

        Ok(Arc::new(RocksDbEngine::open(&directory, &self.options)?))
    }
}

impl Received for Stores {
    fn begin(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.reject();
        self.tidy();

        let directory = self.free_directory().map_err(receive_error)?;
        // The path is recorded before the directory exists, so that it is not deleted as unused.
        self.roles.lock().candidate = Some(directory.clone());

        // Create the `UNFINISHED` file before the engine's files, or a crash could leave half a store that looks whole.
        make_unfinished(&self.path, &directory).map_err(receive_error)?;
        self.open_candidate(directory)
    }

    fn complete(&self) -> Result<(), EngineError> {
        let Some(candidate) = self.roles.lock().candidate.clone() else {
            return Ok(());
        };

        fs::remove_file(candidate.join(UNFINISHED)).map_err(receive_error)?;
        durable::sync(&candidate).map_err(receive_error)
    }

    fn find(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        let mut found = self.other_stores().map_err(receive_error)?;
        // Skip the initial store, which wasn't received. Numbers are reused, so the highest one isn't necessarily the
        // newest store: the caller checks the store, and rejects it if it doesn't fit.
        found.retain(|path| {
            received_number(path).is_some() && !self.roles.lock().rejected.contains(path)
        });

        match found.pop() {
            Some(directory) => self.open_candidate(directory).map(Some),
            None => Ok(None),
        }
    }

    fn adopt(&self) -> Result<(), EngineError> {
        // The store remains the candidate until the change is on disk, since the log already depends on it.
        let Some(candidate) = self.roles.lock().candidate.clone() else {
            return Ok(());
        };

        invariant!(
            !self.roles.lock().damaged.contains(&candidate),
            "the store {} is both adopted and moved aside",
            candidate.display()
        )
        .map_err(|violation| receive_error(io::Error::other(violation)))?;

        // Move the damaged stores first: after a crash, a start would delete any store beside the current one.
        aside::set_stores_aside(&self.data_dir, &self.path, &self.roles.lock().damaged)
            .map_err(receive_error)?;
        record_current(&self.path, &candidate)?;

        let mut roles = self.roles.lock();
        roles.damaged.clear();
        roles.present = candidate;
        roles.candidate = None;
        Ok(())
    }

    fn reject(&self) {
        let mut roles = self.roles.lock();
        let candidate = roles.candidate.take();
        roles.rejected.extend(candidate);
    }

    fn movable_folders(&self) -> Vec<PathBuf> {
        // The list is only advice for the operator, so errors are ignored.
        let mut folders = aside::earlier(&self.data_dir).unwrap_or_default();
        folders.extend(aside::lost_writes(&self.data_dir).unwrap_or_default());
        folders.extend_from_slice(&self.roles.lock().damaged);
        folders.retain(|folder| folder.exists());
        folders
    }

    fn tidy(&self) {
        // If the operator replaced the directory, the stores in the new one look unused but must not be deleted.
        if self.was_replaced() {
            return;
        }

        let Ok(others) = self.other_stores() else {
            return;
        };
        for directory in others {
            // The store may have been adopted since it was listed.
            let roles = self.roles.lock();
            let has_role =
                roles.present == directory || roles.candidate.as_ref() == Some(&directory);
            if has_role || !is_surely_closed(&directory) {
                continue;
            }

            if let Err(error) = self.remove(&directory) {
                warn!(path = %directory.display(), %error, "can't remove an unused store");
            }
        }
    }
}

/// Returns the number in the name of a received store, or `None` for any other name.
fn received_number(store: &Path) -> Option<u64> {
    let name = store.file_name()?.to_str()?;
    name.strip_prefix(RECEIVED)?.parse().ok()
}

fn receive_error(error: io::Error) -> EngineError {
    EngineError::from_io("receive a store", &error)
}

/// Returns whether a process has the store open, for example a second server with the same directory.
pub(super) fn is_open(store: &Path) -> bool {
    let format = File::open(store.join(FORMAT));
    format.is_ok_and(|format| matches!(format.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Returns whether no engine has the store open or is still closing it. Returns false if that can't be determined.
fn is_surely_closed(store: &Path) -> bool {
    match File::open(store.join(FORMAT)) {
        Ok(format) => format.try_lock_shared().is_ok(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Durably creates the directory of a store, with an [`UNFINISHED`] file in it.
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
    use stentor_state::StateStore;

    use super::*;

    fn open(path: &Path) -> Result<(Arc<dyn Engine>, Stores), EngineError> {
        super::open(
            path,
            path,
            IfMissing::Create,
            options(MemorySizes::of(0), DescriptorShare::All),
        )
    }

    fn fill(engine: &Arc<dyn Engine>, index: u64) {
        let store = StateStore::open_shared(engine.clone(), Default::default()).unwrap();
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

    /// An engine holds its lock while it closes, although nothing refers to it any more.
    #[test]
    fn a_store_is_not_deleted_while_it_is_closing() {
        let folder = tempfile::tempdir().unwrap();
        let (_engine, stores) = open(folder.path()).unwrap();
        drop(stores.begin().unwrap());
        stores.reject();

        let closing = folder.path().join("store.received.1");
        let lock = File::open(closing.join(FORMAT)).unwrap();
        lock.lock().unwrap();
        stores.tidy();
        assert!(closing.exists());

        lock.unlock().unwrap();
        stores.tidy();
        assert!(!closing.exists());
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
            stores.other_stores().unwrap().len(),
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
                    .open_candidate(path.join(format!("{RECEIVED}{number}")))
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
        assert!(stores.other_stores().unwrap().is_empty() && stores.find().unwrap().is_none());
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
            assert!(stores.other_stores().unwrap().len() == 1 && !path.join(STORE).exists());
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
                    .open_candidate(path.join(format!("{RECEIVED}{number}")))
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
