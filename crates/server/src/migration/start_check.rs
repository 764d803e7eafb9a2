//! Decides whether a server may start from a migration. `--check-config` asks too.

use super::note::{FinishNote, MigrationNote};
use super::{MigrationError, settings};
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

    match note.etcd.stamp() {
        Ok(stamp) if stamp == finish.stamp => {}
        Ok(_) | Err(MigrationError::EtcdRuns(_)) => {
            return Err(MigrationError::EtcdChanged(note.etcd.data.clone()));
        }
        // The server often runs as another user than etcd, or in another container.
        Err(error @ MigrationError::EtcdFile { .. }) => warnings.push(format!(
            "can't check whether etcd has run since `stentor migrate finish` ({error}). If it has, stop Stentor on all \
             machines at once, because it lacks the writes since then"
        )),
        Err(error) => return Err(error),
    }
    Ok(finish)
}
