//! Keeps a server from returning to the data from before a restore: `--data-generation`.
//!
//! The data directories of all generations have one parent, and a file there says which of them has served last. The
//! file isn't in the old directory, since the operator may delete that, and an empty one must not serve either.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stentor_conventions::durable;

use super::DataDirError;
use super::error::InDirectory as _;
use crate::config::GenerationConfig;
use crate::os::files;

/// Name of the file beside the data directories.
const FILE: &str = "generations.json";

/// The generations that have served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ServedGenerations {
    last: u64,
    /// Differs from `last` after the operator has gone back. The generations in between are superseded too.
    highest: u64,
}

/// Fails if another generation has served in place of this one, unless the operator discards that. Changes nothing.
pub(crate) fn check(data_dir: &Path, generation: GenerationConfig) -> Result<(), DataDirError> {
    let served = read(data_dir)?;
    let is_superseded = generation.number != served.last && generation.number <= served.highest;

    if is_superseded && generation.discarded != Some(served.last) {
        return Err(DataDirError::Superseded {
            own: generation.number,
            successor: served.last,
            unused: served.highest.saturating_add(1),
        });
    }
    Ok(())
}

/// Returns the generation that has served last, unless that is this one or none has.
pub(super) fn served_instead(
    data_dir: &Path,
    generation: GenerationConfig,
) -> Result<Option<u64>, DataDirError> {
    let last = read(data_dir)?.last;
    Ok((last != 0 && last != generation.number).then_some(last))
}

/// Records durably that this generation is about to serve.
pub(crate) fn record(data_dir: &Path, generation: GenerationConfig) -> Result<(), DataDirError> {
    let before = read(data_dir)?;
    let served = ServedGenerations {
        last: generation.number,
        highest: before.highest.max(generation.number),
    };
    if served == before {
        return Ok(());
    }

    let write = || durable::replace(&path(data_dir), &serde_json::to_vec(&served)?, 0o600);
    write().in_directory(durable::parent(data_dir))
}

fn path(data_dir: &Path) -> PathBuf {
    durable::parent(data_dir).join(FILE)
}

fn read(data_dir: &Path) -> Result<ServedGenerations, DataDirError> {
    let parent = durable::parent(data_dir);
    let Some(json) = files::unless_missing(fs::read(path(data_dir))).in_directory(parent)? else {
        return Ok(ServedGenerations::default());
    };

    serde_json::from_slice(&json).map_err(|cause| {
        let message = format!(
            "its file {FILE} is damaged ({cause}): check that --data-generation is the one that has served last, and \
             delete the file"
        );
        DataDirError::io(parent, io::Error::new(ErrorKind::InvalidData, message))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A volume with the directories of several generations.
    struct Volume(tempfile::TempDir);

    impl Volume {
        fn after_serving(numbers: &[u64]) -> Volume {
            let volume = Volume(tempfile::tempdir().unwrap());
            for &number in numbers {
                let generation = GenerationConfig {
                    number,
                    discarded: None,
                };
                record(&volume.data_dir(number), generation).unwrap();
            }
            volume
        }

        fn data_dir(&self, number: u64) -> PathBuf {
            self.0.path().join(format!("data-{number}"))
        }

        /// Returns which of the generations 1 to 4 may start.
        fn allowed(&self, discarded: Option<u64>) -> Vec<u64> {
            let may_start = |&number: &u64| {
                let generation = GenerationConfig { number, discarded };
                check(&self.data_dir(number), generation).is_ok()
            };
            (1..=4).filter(may_start).collect()
        }
    }

    #[test]
    fn only_the_last_generation_or_a_new_one_starts() {
        for (served, allowed) in [
            (&[][..], &[1, 2, 3, 4][..]),
            (&[1], &[1, 2, 3, 4]),
            (&[1, 2], &[2, 3, 4]),
            // The volume is younger than the cluster.
            (&[3], &[3, 4]),
            // The operator has gone back, so the restored data is outdated too.
            (&[1, 3, 1], &[1, 4]),
        ] {
            let volume = Volume::after_serving(served);
            assert_eq!(volume.allowed(None), allowed, "after {served:?}");
        }
    }

    #[test]
    fn a_forgotten_consent_does_not_cover_the_next_restore() {
        assert_eq!(
            Volume::after_serving(&[1, 2]).allowed(Some(2)),
            [1, 2, 3, 4]
        );
        assert_eq!(
            Volume::after_serving(&[1, 2, 1, 3]).allowed(Some(2)),
            [3, 4]
        );
    }

    #[test]
    fn a_damaged_file_allows_nothing() {
        let volume = Volume::after_serving(&[2]);
        fs::write(volume.0.path().join(FILE), "").unwrap();
        assert_eq!(volume.allowed(None), [0; 0]);
    }
}
