//! The files of snapshots. All functions block.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, ErrorKind, Seek as _, Write as _};
use std::num::NonZeroUsize;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use stentor_conventions::durable;
use stentor_mvcc::internal::Uncached;
use stentor_mvcc::internal::snapshot_header::{BLOCK, HASH};
use stentor_mvcc::snapshot::verify;

use super::Error;
use crate::os::files::{names, unless_missing};

/// Free space in bytes that snapshots leave on a file system that also holds the member's data. With less, the archive
/// of compacted history would stop growing.
pub(super) const RESERVED_BYTES: u64 = 768 << 20;
const _: () = assert!(RESERVED_BYTES >= crate::os::files::LOW_BYTES);

/// Format of the time in file names.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%SZ";

/// Maximum number of characters that file names take from the name of the member.
const MAX_NAME_CHARS: usize = 128;

/// The snapshots of one member in one lineage: `NAME-TIME-rREVISION-LINEAGE.snap`.
///
/// A lineage is an unbroken sequence of writes; a restore or a new cluster begins a new one. Files of other lineages
/// are never deleted, so a member that starts empty by mistake can't rotate out the snapshots of its lost data.
#[derive(Clone)]
pub(super) struct Series {
    directory: PathBuf,
    prefix: String,
    suffix: String,
    /// The file that is being written. Its name has the id of the member, since names need not be unique.
    partial: PathBuf,
}

/// A complete snapshot.
struct Saved {
    revision: i64,
    /// Time since 1970.
    time: Duration,
    path: PathBuf,
}

impl Saved {
    /// Returns false for a link or a truncated file, which must not count as a backup. A complete snapshot consists of
    /// whole blocks and a hash.
    fn is_whole(&self) -> bool {
        let metadata = self.path.symlink_metadata();
        metadata.is_ok_and(|file| file.is_file() && file.len() % BLOCK == HASH)
    }
}

/// Replaces a character that has no place in a file name.
fn sanitize(c: char) -> char {
    if c.is_ascii_alphanumeric() || "-.".contains(c) {
        c
    } else {
        '_'
    }
}

impl Series {
    pub(super) fn new(directory: &Path, name: &str, member_id: u64, lineage: u64) -> Series {
        let name: String = name.chars().take(MAX_NAME_CHARS).map(sanitize).collect();
        Series {
            directory: directory.to_owned(),
            prefix: format!("{name}-"),
            suffix: format!("-{lineage:016x}.snap"),
            partial: directory.join(format!(".{member_id:x}-{lineage:016x}.part")),
        }
    }

    fn name(&self, time: Duration, revision: i64) -> String {
        let time = Timestamp::from_second(time.as_secs() as i64).unwrap_or(Timestamp::MAX);
        let time = time.strftime(TIME_FORMAT);
        format!("{}{time}-r{revision}{}", self.prefix, self.suffix)
    }

    fn parse(&self, name: &str) -> Option<Saved> {
        let (time, revision) = name
            .strip_prefix(&self.prefix)?
            .strip_suffix(&self.suffix)?
            .split_once("-r")?;

        let time = DateTime::strptime(TIME_FORMAT, time)
            .ok()?
            .to_zoned_datetime(TimeZone::UTC)
            .ok()?
            .timestamp();
        let time = Duration::from_secs(time.as_second().try_into().ok()?);
        let revision = revision.parse().ok()?;

        // The parsers accept several spellings, so check that this is exactly the name that the series would use.
        (self.name(time, revision) == name).then(|| Saved {
            revision,
            time,
            path: self.directory.join(name),
        })
    }

    /// Returns whether a file has the name of a snapshot of this member, in any lineage.
    fn matches_any_lineage(&self, name: &str) -> bool {
        let Some((stem, _lineage)) = name
            .strip_suffix(".snap")
            .and_then(|name| name.rsplit_once('-'))
        else {
            return false;
        };
        self.parse(&format!("{stem}{}", self.suffix)).is_some()
    }

    fn list(&self) -> Result<Vec<Saved>, Error> {
        let names = names(&self.directory).map_err(file_error("list", &self.directory))?;
        let snapshots = names.iter().filter_map(|name| self.parse(name));
        Ok(snapshots.filter(Saved::is_whole).collect())
    }

    /// Returns the times of all snapshots, since 1970.
    pub(super) fn times(&self) -> Result<Vec<Duration>, Error> {
        Ok(self.list()?.iter().map(|saved| saved.time).collect())
    }

    /// Creates the file for a snapshot, and its directory. `data_dirs` are the member's own directories.
    pub(super) fn create_partial(&self, data_dirs: &[PathBuf]) -> Result<Partial, Error> {
        let directory = &self.directory;
        DirBuilder::new()
            .mode(0o700)
            .recursive(true)
            .create(directory)
            .map_err(file_error("create", directory))?;
        self.remove_partial()?;

        let shares_disk_with_data = data_dirs
            .iter()
            .any(|data_dir| device(data_dir) == device(directory));
        let reserved_bytes = if shares_disk_with_data {
            RESERVED_BYTES
        } else {
            0
        };
        Partial::create(&self.partial, reserved_bytes)
    }

    pub(super) fn remove_partial(&self) -> Result<(), Error> {
        remove(&self.partial)
    }

    /// Durably renames the finished [`Partial`] to its final name, and returns that path.
    pub(super) fn commit(&self, time: Duration, revision: i64) -> Result<PathBuf, Error> {
        let path = self.directory.join(self.name(time, revision));
        fs::rename(&self.partial, &path).map_err(file_error("create", &path))?;
        sync(&self.directory)?;
        Ok(path)
    }

    /// Deletes all but `retention` snapshots. Keeps the one that was just `verified`. The others are ranked by
    /// revision, because their times may come from a wrong clock.
    pub(super) fn prune(&self, retention: NonZeroUsize, verified: &Path) -> Result<(), Error> {
        let mut others = self.list()?;
        others.retain(|saved| saved.path != verified);
        others.sort_by_key(|saved| Reverse((saved.revision, saved.time)));

        // Continue after an error, so that one undeletable file doesn't stop the others from being deleted.
        let mut result = Ok(());
        for saved in others.iter().skip(retention.get() - 1) {
            let removed = remove(&saved.path);
            result = result.and(removed);
        }
        result
    }
}

/// Returns whether a directory has a snapshot of the member with this name, in any lineage.
pub(crate) fn exist(directory: &Path, name: &str) -> io::Result<bool> {
    let series = Series::new(directory, name, 0, 0);
    let files = names(directory)?;
    Ok(files.iter().any(|file| series.matches_any_lineage(file)))
}

/// A snapshot that is being written.
pub(super) struct Partial {
    file: File,
    path: PathBuf,
    /// Free space that must be left for the member's data.
    reserved_bytes: u64,
}

impl Partial {
    /// Creates the file, readable only by the owner.
    pub(super) fn create(path: &Path, reserved_bytes: u64) -> Result<Partial, Error> {
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path);

        Ok(Partial {
            file: file.map_err(file_error("create", path))?,
            path: path.to_owned(),
            reserved_bytes,
        })
    }

    /// Appends a chunk of a snapshot, if there is also room for the `remaining` bytes.
    pub(super) fn append(&mut self, chunk: &[u8], remaining: u64) -> Result<(), Error> {
        // Check the free space for each chunk, because other processes use the disk too.
        let needed = chunk.len() as u64 + remaining;
        ensure_room(free_bytes(&self.file), needed, self.reserved_bytes)?;

        // Sync each chunk, because one large sync at the end could stall writes to the log.
        self.file
            .write_all(chunk)
            .and_then(|()| self.file.sync_data())
            .map_err(file_error("write", &self.path))?;
        drop_from_page_cache(&self.file);
        Ok(())
    }

    /// Completes the file, and verifies it by reading it back. Returns the revision of the snapshot.
    pub(super) fn finish(self) -> Result<i64, Error> {
        let Partial { mut file, path, .. } = self;
        file.sync_all().map_err(file_error("write", &path))?;
        drop_from_page_cache(&file);

        file.rewind().map_err(file_error("read", &path))?;
        let header =
            verify(&mut BufReader::new(Uncached::new(&file))).map_err(Error::Unverified)?;
        drop_from_page_cache(&file);
        Ok(header.revision)
    }
}

fn device(path: &Path) -> Option<u64> {
    Some(fs::metadata(path).ok()?.dev())
}

fn ensure_room(free: Option<u64>, needed: u64, reserved: u64) -> Result<(), Error> {
    let Some(free) = free else {
        return Ok(());
    };

    match (needed + reserved).saturating_sub(free) {
        0 => Ok(()),
        missing if reserved > 0 => Err(Error::NoSpaceBesideData { missing }),
        missing => Err(Error::NoSpace { missing }),
    }
}

/// Returns the free space of a file's disk, if it is known. Some network file systems report a size of 0.
pub(super) fn free_bytes(file: &File) -> Option<u64> {
    let disk = rustix::fs::fstatvfs(file)
        .ok()
        .filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Asks the system to drop a synced file from the page cache. Verification then reads from the disk, and the snapshot
/// doesn't displace the store's pages.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
fn drop_from_page_cache(file: &File) {
    // This is only a hint.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

fn sync(directory: &Path) -> Result<(), Error> {
    match durable::sync(directory) {
        // Some network file systems can't sync directories.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::InvalidInput | ErrorKind::Unsupported
            ) =>
        {
            Ok(())
        }
        synced => synced.map_err(file_error("sync", directory)),
    }
}

pub(super) fn remove(path: &Path) -> Result<(), Error> {
    unless_missing(fs::remove_file(path))
        .map(drop)
        .map_err(file_error("delete", path))
}

pub(super) fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |cause| Error::File {
        action,
        path: path.to_owned(),
        cause,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use stentor_mvcc::Store;
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_mvcc::snapshot::Trailer;

    use super::*;

    #[test]
    fn a_file_that_changes_on_disk_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let series = Series::new(directory.path(), "m", 1, 2);
        let store = Store::open(
            MemoryEngine::open(&Disk::new()).unwrap(),
            Default::default(),
        )
        .unwrap();

        let mut snapshot = store.snapshot("test").unwrap();
        let mut trailer = Trailer::default();
        let mut data: Vec<u8> = std::iter::from_fn(|| snapshot.next_chunk(1 << 20).unwrap())
            .flatten()
            .collect();
        trailer.update(&data);
        data.extend(trailer.finish());

        for changed in [None, Some(0), Some(60), Some(data.len() - 1)] {
            let mut partial = series.create_partial(&[]).unwrap();
            partial.append(&data, 0).unwrap();
            if let Some(at) = changed {
                partial.file.write_all_at(&[!data[at]], at as u64).unwrap();
            }

            assert_eq!(
                partial.finish().ok(),
                changed.is_none().then_some(1),
                "{changed:?}"
            );
        }
    }

    #[test]
    fn retention_deletes_only_the_lowest_revisions_of_its_own_series() {
        let directory = tempfile::tempdir().unwrap();
        let name = |member, lineage, seconds, revision| {
            Series::new(directory.path(), member, 1, lineage)
                .name(Duration::from_secs(seconds), revision)
        };

        let verified = name("m", 2, 0, 4);
        assert_eq!(verified, "m-1970-01-01T00-00-00Z-r4-0000000000000002.snap");
        assert!(name("../m", 2, 0, 4).starts_with(".._m-"));

        let deleted = [name("m", 2, 4_000_000_000, 5), name("m", 2, 10, 6)];
        let kept = [
            verified.clone(),
            name("m", 2, 20, 6),
            name("m", 3, 0, 1),
            name("m-2", 2, 0, 1),
            name("m", 2, 0, 1) + ".gz",
            name("m", 2, 0, 1).replace("-r1", "-r01"),
            "backup.snap".to_owned(),
        ];

        for name in kept.iter().chain(&deleted) {
            fs::write(directory.path().join(name), [0; (BLOCK + HASH) as usize]).unwrap();
        }
        // This one must not take the place of a complete snapshot.
        fs::write(directory.path().join(name("m", 2, 30, 7)), "").unwrap();

        assert_eq!(
            ["m-2", "n"].map(|member| exist(directory.path(), member).unwrap()),
            [true, false]
        );

        let series = Series::new(directory.path(), "m", 1, 2);
        series
            .prune(
                NonZeroUsize::new(2).unwrap(),
                &directory.path().join(verified),
            )
            .unwrap();
        for name in kept.iter().chain(&deleted) {
            assert_eq!(
                directory.path().join(name).exists(),
                kept.contains(name),
                "{name}"
            );
        }
    }

    #[test]
    fn room_is_left_for_the_data_of_the_member() {
        assert!(ensure_room(Some(100), 100, 0).is_ok() && ensure_room(None, 100, 1).is_ok());
        assert!(matches!(
            ensure_room(Some(99), 100, 0),
            Err(Error::NoSpace { missing: 1 })
        ));
        assert!(matches!(
            ensure_room(Some(RESERVED_BYTES), 100, RESERVED_BYTES),
            Err(Error::NoSpaceBesideData { missing: 100 })
        ));
    }
}
