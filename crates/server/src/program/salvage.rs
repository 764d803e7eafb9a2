//! The command `stentor salvage`, which accepts the loss of damaged data.

use stentor_mvcc::internal::Losses;

use super::output::CommandResult;
use crate::config::{AuthState, Config};
use crate::data_dir::quoted;
use crate::data_dir::salvage::{SalvageError, Salvaged, salvage};
use crate::os::{fd_limit, permissions};

const NEXT_STEPS: &str = "Start the server with its usual flags. It will be the only member of its cluster, and \
                    continue at a much higher revision with all history compacted, so that watchers list \
                    their keys again.";

const UNKNOWN_BEGINNING: &str = "May be lost: all keys, leases and users that the cluster began with. They are not in \
                                 the log, and nothing shows whether there were any. If the cluster began empty, there \
                                 were none. If it was moved from etcd, restore a backup instead.";

/// Salvages the data directory of a stopped member. Succeeds if the member can be started afterwards.
/// `is_forced` allows this for a member of a cluster with other voters. If changes of users may be lost, the result
/// must have the `accepted` state.
pub(super) fn run(config: &Config, is_forced: bool, accepted: Option<AuthState>) -> CommandResult {
    permissions::set_umask();
    fd_limit::raise_limit();

    let path = config.data_dir.display();
    match salvage(config, is_forced, accepted) {
        Ok(None) => Ok(format!("The data in {path} is intact. Nothing was changed.\n")),
        Ok(Some(salvaged)) => Ok(format!("{}\n{NEXT_STEPS}\n", report(&salvaged, "Saved"))),
        Err(ref error @ SalvageError::NotAccepted(ref result)) => Err(format!(
            "nothing was changed in {path}, because {error}.\n{}\nTo accept this, run the command again with {}",
            report(result, "Would save"),
            result.auth.flag()
        )
        .into()),
        Err(error @ SalvageError::NothingLeft(_)) => {
            Err(format!("can't salvage {path}: {error}{}", how_to_restore(config)).into())
        }
        Err(error) => Err(format!("can't salvage {path}: {error}").into()),
    }
}

/// Describes the result of a salvage. `verb` is "Saved", or "Would save" if nothing was changed.
fn report(salvaged: &Salvaged, verb: &str) -> String {
    let mut lines: Vec<_> = salvaged
        .damage
        .iter()
        .map(|damage| format!("Found: {damage}"))
        .collect();
    lines.extend(list_losses(salvaged));
    if salvaged.skipped_entries > 0 {
        lines.push(format!(
            "Lost: {} entries of the log, in a gap and after it. The readable ones may depend on the others.",
            salvaged.skipped_entries
        ));
    }

    if salvaged.may_lack_beginning {
        lines.push(UNKNOWN_BEGINNING.to_owned());
    }

    lines.push(describe_saved(salvaged, verb));
    if let Some(aside) = &salvaged.aside {
        lines.push(format!("The old files are in {}.", aside.display()));
    }

    if salvaged.may_change_access() {
        lines.extend(describe_access(salvaged));
    }
    lines.join("\n")
}

fn describe_saved(salvaged: &Salvaged, verb: &str) -> String {
    let has_losses = salvaged.may_lack_beginning || salvaged.losses != Losses::default();
    let saved = if has_losses {
        "everything else"
    } else {
        "everything"
    };
    let later_writes = if !salvaged.is_complete {
        "Any later writes are lost, even acknowledged ones."
    } else if has_losses {
        "There were no later writes."
    } else {
        "No write was lost."
    };

    let Salvaged { revision, keys, .. } = salvaged;
    format!("{verb} {saved} up to revision {revision}, with {keys} keys. {later_writes}")
}

/// Describes who can use the salvaged store.
fn describe_access(salvaged: &Salvaged) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, roles) in &salvaged.users {
        lines.push(format!("User {name:?} has the roles {roles:?}."));
    }

    let state = match salvaged.auth {
        AuthState::On => {
            "on, but deleted users, old passwords and revoked permissions may work again"
        }
        AuthState::Off => "OFF, so every client can read and change all keys",
    };
    lines.push(format!(
        "Authentication will be {state}. Keep clients out until you have checked that."
    ));
    lines
}

/// Describes the data lost from a damaged store. The keys come first, since there may be millions, which would push the
/// summary off the screen.
fn list_losses(salvaged: &Salvaged) -> Vec<String> {
    let Losses {
        revisions,
        changes,
        stale,
        unknown_until,
        doubtful,
        has_lost_records,
    } = &salvaged.losses;

    let mut lines = Vec::new();
    for key in doubtful {
        lines.push(format!("May be stale: {}", key.escape_ascii()));
    }
    for (id, key) in changes {
        lines.push(format!(
            "Lost: revision {} of {}",
            id.revision,
            key.escape_ascii()
        ));
    }
    for key in stale {
        lines.push(format!("Stale or missing: {}", key.escape_ascii()));
    }

    for lost in revisions {
        lines.push(format!(
            "Lost: changes in revisions {} to {}",
            lost.start(),
            lost.end()
        ));
    }
    match unknown_until {
        Some(until) => lines.push(format!(
            "Not all keys of these changes are known. The {} keys that were last written by revision {until} may be \
             stale or deleted, and keys that were created in those revisions may be missing.",
            doubtful.len()
        )),
        None if revisions.is_empty() => {}
        None => lines.push(format!("All keys of these changes are known, and {} are stale or missing.", stale.len())),
    }

    let replayed_after = salvaged.replayed_after;
    if (*has_lost_records || !revisions.is_empty()) && replayed_after < salvaged.revision {
        lines.push(format!(
            "The writes after revision {replayed_after} were repeated from the log. If one depended on a lost value, it \
             and later ones may have had other results than their clients were told."
        ));
    }
    if *has_lost_records {
        lines.push("Leases, users and roles may be missing or outdated: check them.".to_owned());
    }
    lines
}

fn how_to_restore(config: &Config) -> String {
    let mut directories = vec![&config.data_dir];
    if !config.wal_dir.starts_with(&config.data_dir) {
        directories.push(&config.wal_dir);
    }

    let moves = directories.iter().map(|path| {
        // A final slash is removed, so that the suffix names a sibling.
        let path = quoted(path.components().as_path());
        format!("  mv {path} {path}.damaged\n")
    });

    format!(
        "\nNothing was changed. Restore a backup, then start the server with its usual flags:\n{}  stentorctl snapshot \
         restore BACKUP --data-dir {}",
        moves.collect::<String>(),
        quoted(&config.data_dir)
    )
}
