//! Rotated log files: their names, removal and compression.
//!
//! `server.log` becomes `server-2026-01-02T15-04-05.000.log`, as in etcd, and `....log.gz` if it is compressed.
//! docs/design/decisions/0020-our-own-log-rotation.md says why no library does this.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use crate::config::LogRotation;
use crate::os::files;

const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
const GZIP: &str = ".gz";

/// Rotated files of one log file.
#[derive(Clone, Debug)]
pub(super) struct RotatedFiles {
    directory: PathBuf,
    /// The part of a file name before the time.
    prefix: String,
    /// The part of a file name after the time.
    suffix: String,
    pub(super) rotation: LogRotation,
    time_zone: TimeZone,
}

/// Rotated log file.
#[derive(Debug)]
struct RotatedFile {
    path: PathBuf,
    rotated_at: Timestamp,
    is_compressed: bool,
}

impl RotatedFiles {
    /// Creates the set of rotated files for the log file at `path`.
    pub(super) fn new(path: &Path, rotation: LogRotation) -> RotatedFiles {
        let extension = path
            .extension()
            .map(|extension| format!(".{}", extension.display()))
            .unwrap_or_default();

        RotatedFiles {
            directory: stentor_conventions::durable::parent(path).to_owned(),
            prefix: format!("{}-", path.file_stem().unwrap_or_default().display()),
            suffix: extension,
            rotation,
            time_zone: if rotation.local_time {
                TimeZone::system()
            } else {
                TimeZone::UTC
            },
        }
    }

    /// Returns a path that no rotated file uses yet.
    pub(super) fn next(&self, mut now: Timestamp) -> PathBuf {
        let RotatedFiles { prefix, suffix, .. } = self;
        loop {
            let time = now
                .to_zoned_datetime(self.time_zone.clone())
                .strftime(TIME_FORMAT)
                .to_string();
            let path = self.directory.join(format!("{prefix}{time}{suffix}"));
            if !path.exists() && !compressed_path(&path).exists() {
                return path;
            }

            now += SignedDuration::from_millis(1);
        }
    }

    /// Deletes the files that exceed the maximum age or number, and compresses the others if that is enabled.
    pub(super) fn clean(&self, now: Timestamp) -> io::Result<()> {
        let mut backups: Vec<_> = files::names(&self.directory)?
            .iter()
            .filter_map(|name| self.parse_name(name))
            .collect();
        backups.sort_by_key(|backup| std::cmp::Reverse(backup.rotated_at));

        for (newer_files, backup) in backups.iter().enumerate() {
            let age = now.duration_since(backup.rotated_at).unsigned_abs();
            let is_too_old = now > backup.rotated_at
                && self.rotation.max_age.is_some_and(|max_age| age > max_age);
            let is_surplus = self
                .rotation
                .max_backups
                .is_some_and(|max| newer_files >= max);

            if is_too_old || is_surplus {
                fs::remove_file(&backup.path)?;
            } else if self.rotation.compress && !backup.is_compressed {
                compress(&backup.path)?;
            }
        }
        Ok(())
    }

    /// Returns the rotated file with this name, or `None` if the name doesn't match.
    fn parse_name(&self, name: &str) -> Option<RotatedFile> {
        let without_gzip = name.strip_suffix(GZIP);
        let time = without_gzip
            .unwrap_or(name)
            .strip_prefix(&self.prefix)?
            .strip_suffix(&self.suffix)?;

        let time = DateTime::strptime(TIME_FORMAT, time)
            .ok()?
            .to_zoned_datetime(self.time_zone.clone())
            .ok()?;

        Some(RotatedFile {
            rotated_at: time.timestamp(),
            is_compressed: without_gzip.is_some(),
            path: self.directory.join(name),
        })
    }
}

fn compressed_path(path: &Path) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(GZIP);
    path.into()
}

/// Replaces a file by a compressed one, which gets its final name only when it is complete.
fn compress(path: &Path) -> io::Result<()> {
    let final_path = compressed_path(path);
    let unfinished = final_path.with_extension("gz.unfinished");
    let mut from = File::open(path)?;
    let to = File::create(&unfinished)?;
    to.set_permissions(from.metadata()?.permissions())?;

    let mut encoder = GzEncoder::new(to, Compression::default());
    io::copy(&mut from, &mut encoder)?;

    // Sync before deleting the original, or a power failure could lose both files.
    encoder.finish()?.sync_all()?;
    stentor_conventions::durable::rename(&unfinished, &final_path)?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::time::Duration;

    use super::*;

    const DAY: i64 = 24 * 60 * 60;
    const KEEP_ALL: LogRotation = LogRotation {
        max_size: 1,
        max_age: None,
        max_backups: None,
        local_time: false,
        compress: false,
    };

    /// Creates rotated files for the first five days of 2026 and a few other files. Returns what a cleanup on the sixth
    /// day leaves.
    fn left(rotation: LogRotation) -> (tempfile::TempDir, Vec<String>) {
        let directory = tempfile::tempdir().unwrap();
        let backups = RotatedFiles::new(&directory.path().join("a.log"), rotation);
        let first: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();

        for day in 0..5 {
            fs::write(
                backups.next(first + SignedDuration::from_secs(day * DAY)),
                format!("day {day}"),
            )
            .unwrap();
        }
        for other in [
            "a.log",
            "a-2026.log",
            "b-2026-01-01T00-00-00.000.log",
            "a-2026-01-01T00-00-00.000.txt",
        ] {
            fs::write(directory.path().join(other), "other").unwrap();
        }

        backups
            .clean(first + SignedDuration::from_secs(5 * DAY + 1))
            .unwrap();

        let mut names = Vec::new();
        for entry in fs::read_dir(directory.path()).unwrap() {
            let path = entry.unwrap().path();
            let is_other = fs::read(&path).unwrap() == b"other";
            if !is_other {
                names.push(path.file_name().unwrap().to_str().unwrap().to_owned());
            }
        }
        assert_eq!(
            fs::read_dir(directory.path()).unwrap().count(),
            names.len() + 4,
            "a file that is no backup is gone"
        );

        names.sort();
        (directory, names)
    }

    #[test]
    fn old_files_are_removed_by_age_and_number() {
        let names = |rotation| left(rotation).1;
        assert_eq!(names(KEEP_ALL).len(), 5);

        let newest = [
            "a-2026-01-04T00-00-00.000.log",
            "a-2026-01-05T00-00-00.000.log",
        ];
        assert_eq!(
            names(LogRotation {
                max_backups: Some(2),
                ..KEEP_ALL
            }),
            newest
        );

        let days = |days| Some(Duration::from_secs(days * DAY as u64));
        assert_eq!(
            names(LogRotation {
                max_age: days(3),
                ..KEEP_ALL
            }),
            newest
        );
        assert_eq!(
            names(LogRotation {
                max_age: days(3),
                max_backups: Some(1),
                ..KEEP_ALL
            }),
            newest[1..]
        );
    }

    #[test]
    fn old_files_are_compressed() {
        let (directory, names) = left(LogRotation {
            max_backups: Some(1),
            compress: true,
            ..KEEP_ALL
        });
        assert_eq!(names, ["a-2026-01-05T00-00-00.000.log.gz"]);

        let mut text = String::new();
        let file = File::open(directory.path().join(&names[0])).unwrap();
        flate2::read::GzDecoder::new(file)
            .read_to_string(&mut text)
            .unwrap();
        assert_eq!(text, "day 4");
    }

    #[test]
    fn no_old_file_is_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let backups = RotatedFiles::new(&directory.path().join("log"), KEEP_ALL);
        let now: Timestamp = "2026-01-02T15:04:05.999Z".parse().unwrap();
        let names = [
            "log-2026-01-02T15-04-05.999",
            "log-2026-01-02T15-04-06.000",
            "log-2026-01-02T15-04-06.001",
        ];

        for name in names {
            let next = backups.next(now);
            assert_eq!(next, directory.path().join(name));

            let path = if name == names[1] {
                compressed_path(&next)
            } else {
                next
            };
            fs::write(path, "").unwrap();
        }
    }
}
