//! The command `stentor init`, which allows an empty cluster in place of an earlier one.

use super::output::CommandResult;
use crate::config::Config;
use crate::data_dir::{Contents, traces};
use crate::os::permissions;

/// Lets the next start create an empty cluster. Fails if the member has data, which this command never touches.
pub(super) fn run(config: &Config) -> CommandResult {
    permissions::set_umask();

    let path = config.data_dir.display();
    if !Contents::of(&config.data_dir, &config.wal_dir)?.is_new() {
        return Err(format!(
            "{path} has the data of a member, and nothing was changed. To begin an empty cluster, stop all members, \
             move their data directories away, and run this command again"
        )
        .into());
    }

    let warning = match traces::remembered(&config.data_dir)? {
        Some(sighting) => format!(
            "Warning: {sighting}. If that cluster still runs, the two will both serve, and neither will stop.\n"
        ),
        None => String::new(),
    };
    let note = traces::allow_empty_cluster(&config.data_dir)?;
    Ok(format!(
        "{warning}The member in {path} may now create an empty cluster. Do the same for the other members in \
         --initial-cluster, and then start or restart them all. To take this back, delete {}.\n",
        note.display()
    ))
}
