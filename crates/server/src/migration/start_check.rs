//! Decides whether a server may start from a migration. `--check-config` asks too.

use super::note::{FinishNote, MigrationNote};
use super::{MigrationError, SealState, settings};
use crate::config::Config;

/// Checks that the migration was finished and not abandoned, and that the settings suit it. Changes nothing.
pub(crate) fn check_start<'a>(
    config: &Config,
    note: &'a MigrationNote,
    warnings: &mut Vec<String>,
) -> Result<&'a FinishNote, MigrationError> {
    let Some(finish) = &note.finish else {
        return Err(MigrationError::NotFinished(config.data_dir.clone()));
    };
    note.etcd.ensure_apart_from(config)?;

    let problems = settings::problems(config, note);
    if !problems.is_empty() {
        return Err(MigrationError::Settings(problems.join("; ")));
    }
    warnings.extend(settings::warnings(config, note));

    match check_etcd(note, finish) {
        // The server often runs as another user than etcd, or in another container. It then relies on the seal.
        Ok(()) | Err(MigrationError::EtcdFile { .. }) => Ok(finish),
        Err(error) => Err(error),
    }
}

/// Checks that nobody has removed the seal, or has run etcd in spite of it.
fn check_etcd(note: &MigrationNote, finish: &FinishNote) -> Result<(), MigrationError> {
    let etcd = &note.etcd;
    let has_run = match etcd.stamp() {
        Ok(stamp) => stamp != finish.stamp,
        Err(MigrationError::EtcdRuns(_)) => true,
        Err(MigrationError::EtcdFile { .. }) => false,
        Err(error) => return Err(error),
    };
    if has_run {
        return Err(MigrationError::EtcdChanged(etcd.data().to_owned()));
    }

    match etcd.state()? {
        SealState::Open | SealState::Broken => {
            Err(MigrationError::NotSealed(etcd.data().to_owned()))
        }
        SealState::Sealed => etcd.ensure_log_is_sealed(),
        SealState::Foreign | SealState::Empty => Ok(()),
    }
}
