//! Settings of scheduled snapshots: `--snapshot-dir`, `--snapshot-interval` and `--snapshot-retention`.

use std::num::NonZeroUsize;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use super::error::{ConfigError, usage};
use super::flags;
use super::values::Values;

/// Settings of scheduled snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotConfig {
    pub(crate) directory: PathBuf,
    /// A whole number of seconds, above 0.
    pub(crate) interval: Duration,
    /// Number of snapshots to keep; `None` for all.
    pub(crate) retention: Option<NonZeroUsize>,
}

/// Returns the settings of scheduled snapshots, if there are any.
///
/// # Errors
/// Returns an error if a value is invalid, or if there are settings without a directory.
pub(super) fn snapshots(
    values: &Values,
    data_dir: &Path,
    wal_dir: &Path,
) -> Result<Option<SnapshotConfig>, ConfigError> {
    let Some(directory) = values.path(flags::SNAPSHOT_DIR) else {
        for flag in [
            flags::SNAPSHOT_INTERVAL.untyped(),
            flags::SNAPSHOT_RETENTION.untyped(),
        ] {
            if values.unparsed(flag) != flag.default {
                return Err(usage!("--{flag} needs --snapshot-dir"));
            }
        }
        return Ok(None);
    };

    for (flag, data) in [(flags::DATA_DIR, data_dir), (flags::WAL_DIR, wal_dir)] {
        if resolve(&directory).starts_with(resolve(data)) {
            return Err(usage!(
                "--snapshot-dir is inside --{flag}, so the snapshots would be lost with the data: choose \
                 another directory"
            ));
        }
    }

    let interval = values.duration(flags::SNAPSHOT_INTERVAL);
    if interval.is_zero() || interval.subsec_nanos() != 0 {
        return Err(usage!(
            "--snapshot-interval must be a whole number of seconds above 0, such as 1d or 30m"
        ));
    }

    let retention = usize::try_from(values.uint(flags::SNAPSHOT_RETENTION))
        .ok()
        .and_then(NonZeroUsize::new);
    Ok(Some(SnapshotConfig {
        directory,
        interval,
        retention,
    }))
}

/// Returns an absolute path without links. Unlike [`Path::canonicalize`], this accepts parts that don't exist yet.
fn resolve(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path);
    let path = absolute.as_deref().unwrap_or(path);

    let mut resolved = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
            resolved = resolved.canonicalize().unwrap_or(resolved);
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::super::tests::{error, ok};
    use super::*;

    const DIRECTORY: &str = "--snapshot-dir=backups";

    #[test]
    fn snapshots_need_a_directory_and_are_daily_by_default() {
        assert_eq!(ok(&[]).snapshots, None);

        let SnapshotConfig {
            interval,
            retention,
            ..
        } = ok(&[DIRECTORY]).snapshots.unwrap();
        assert_eq!(
            (interval.as_secs(), retention),
            (86_400, NonZeroUsize::new(7))
        );
        assert_eq!(
            ok(&[DIRECTORY, "--snapshot-retention=0"])
                .snapshots
                .unwrap()
                .retention,
            None
        );

        assert!(
            error(&["--snapshot-interval=1h"])
                .to_string()
                .contains("needs --snapshot-dir")
        );
        for interval in ["0", "-1h", "1500ms"] {
            let refused = error(&[DIRECTORY, &format!("--snapshot-interval={interval}")]);
            assert!(
                refused.to_string().contains("whole number of seconds"),
                "{refused}"
            );
        }
    }

    #[test]
    fn the_directory_must_be_outside_of_the_data() {
        let folder = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(folder.path(), folder.path().join("link")).unwrap();
        let flag = |name: &str, path: &str| format!("--{name}={}/{path}", folder.path().display());
        for data in ["data-dir", "wal-dir"] {
            for inside in [
                "data",
                "data/backups",
                "link/data/backups",
                "missing/../data/backups",
            ] {
                let refused = error(&[&flag(data, "data"), &flag("snapshot-dir", inside)]);
                assert!(
                    refused.to_string().contains(&format!("inside --{data}")),
                    "{refused}"
                );
            }
            for outside in ["", "data.backups", "data/../backups"] {
                ok(&[&flag(data, "data"), &flag("snapshot-dir", outside)]);
            }
        }
    }
}
