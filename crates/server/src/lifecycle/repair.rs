//! Replaces the damaged data of a member, or says what its operator can do. See docs/design/integrity.md.

use std::path::PathBuf;
use std::time::Duration;

use stentor_conventions::layout;
use stentor_mvcc::LogPosition;
use stentor_node::{Damage, Dialer, JoinError, Joined, KeptLog, RejoinError, Remembered};
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use super::ServerFailure;
use super::wait::RepairWait;
use crate::config::Config;
use crate::data_dir::{DataDir, DataDirError, Ownership, quoted};

/// Maximum number of repairs whose folders are kept. A disk that keeps damaging data needs an operator.
const MAX_REPAIRS: usize = 3;

/// Maximum time for the threads of the stopped member to close its files.
pub(super) const CLOSE_TIME: Duration = Duration::from_secs(30);

/// Delay between two checks of whether the files are closed.
pub(super) const CLOSE_PAUSE: Duration = Duration::from_millis(20);

/// All advice begins with this step, which can do no harm.
const HARMLESS: &str = "First check that --data-dir and --wal-dir are correct and mounted, and start the member again, \
                        since a disk may fail only for a moment";

/// Reason why damaged data stays in place, with advice.
#[derive(Debug, thiserror::Error)]
enum Unrepaired {
    #[error(
        "no other member is known, and no file was moved. {HARMLESS}. \
         If this member belongs to a cluster, start it with the other members in --initial-cluster, and it \
         repairs itself. For a single node, either restore a backup into a new directory (`stentorctl snapshot restore \
         FILE --data-dir DIR`), or keep what is readable and accept the loss of the rest: `{salvage}`"
    )]
    Alone { salvage: String },
    #[error(
        "--force-new-cluster needs intact data, and no file was moved. {HARMLESS}. \
         If most other members are intact, start this one \
         without the flag, and it repairs itself. Otherwise use the flag on an intact member. If there is none, restore \
         a backup, or keep what is readable here: `{salvage}`"
    )]
    Forced { salvage: String },
    #[error(
        "no file was moved. {HARMLESS}. To get the data from the \
         other members, start this member without --auto-repair=false"
    )]
    TurnedOff,
    #[error(
        "this member was repaired {MAX_REPAIRS} times before, so check its disk and memory. To repair it again, delete \
         {} or move it elsewhere, and start the member",
        .oldest.display()
    )]
    TooOften { oldest: PathBuf },
    #[error(
        "{cause}, and no file was moved. {HARMLESS}. \
         If the damage stays and another member is intact, stop all members, start the intact member once with \
         --force-new-cluster, and add the others to it as new members, with new data directories. Otherwise restore a \
         backup, or keep what is readable here: `{salvage}`"
    )]
    NoMajority { cause: RejoinError, salvage: String },
    #[error(
        "{0}, and no file was moved. Compare the flags with `stentorctl member list`. If this member was removed, add it \
         again (`stentorctl member add --learner`), and start it as that command says, with a new data directory"
    )]
    NotAMember(RejoinError),
    #[error(
        "{0}, and no file was moved. Check --data-dir and --initial-cluster. To run this member with the data of the \
         other members, keep this directory, and start the member with a new --data-dir"
    )]
    Foreign(RejoinError),
}

/// Waits until the cluster lets this member rejoin, and then moves its files aside, unless it keeps its log. Returns
/// `None` if the caller should try to open the existing files again instead.
///
/// # Errors
/// Returns [`ServerFailure::Unrepaired`] if the operator must decide.
pub(super) async fn rejoin(wait: RepairWait<'_>) -> Result<Option<Joined>, ServerFailure> {
    let RepairWait {
        config,
        dialer,
        host,
        damage,
        ..
    } = wait;
    let directory = lock_when_closed(config).await?;
    // No member could replace the store. Their storage may have failed only briefly, so try this store again.
    if matches!(damage.finding(), Some(Damage::StoreNotReplaced)) {
        return Ok(None);
    }

    let member = directory.ownership()?;
    // Check the cluster first. The advice of a blocker, such as a salvage, would be wrong for a directory that belongs
    // to another cluster.
    if let Some(member) = &member {
        ensure_same_cluster(config, dialer, member).await?;
    }
    // Prefer the recorded members, since the flags may still list members that have left the cluster.
    let is_alone = match &member {
        Some(member) => member.others.is_empty(),
        None => config.node.initial_cluster.len() == 1 && host.sighted_urls.lock().is_empty(),
    };
    if let Some(blocker) = repair_blocker(config, is_alone, directory.earlier_repairs()?) {
        return Err(damage.unrepaired(blocker));
    }

    let remembered = member
        .map(|member| trusted_state(member, damage))
        .unwrap_or_default();
    error!(error = %damage, keeps_log = remembered.log.is_some(), "repairing this member: asking the others for their data");

    // Ask the cluster before moving any file. If no majority is intact, this damaged data may be the best that is left.
    // The log also holds this member's votes and acknowledgements, which Raft needs on stable storage (figure 2 of its
    // paper). They may be discarded only once the others have committed a new entry without this member.
    let admitted = wait
        .until_admitted(&remembered, &|| is_certainly_empty(&directory))
        .await?;
    let joined = match admitted {
        Ok(Some(joined)) => joined,
        Ok(None) => return Ok(None),
        Err(cause) => return Err(damage.unrepaired(advice_for_refusal(config, cause))),
    };

    prepare_for_new_data(&directory, &joined, damage)?;
    info!("starting again, to receive the data");
    Ok(Some(joined))
}

fn is_certainly_empty(directory: &DataDir) -> bool {
    directory
        .contents()
        .is_ok_and(|contents| contents.is_empty())
}

/// Prepares the directory to receive the cluster's data, after the member was allowed to rejoin.
fn prepare_for_new_data(
    directory: &DataDir,
    joined: &Joined,
    damage: &ServerFailure,
) -> Result<(), DataDirError> {
    // A member that keeps its log also keeps its damaged store, until it has a new one.
    if let Some(kept) = joined.kept_log {
        return directory.note_min_vote_position(kept.min_vote_position);
    }

    if matches!(damage.finding(), Some(Damage::Conflict { .. })) {
        directory.note_lost_writes()?;
        directory.set_aside(joined)?;
    } else if let Some(folder) = directory.set_aside(joined)? {
        warn!(
            folder = %folder.display(),
            "moved the damaged data aside. Keep it until you have found the cause: if other members have lost data \
             too, it may have writes that the cluster lacks"
        );
    }
    Ok(())
}

/// Locks the data directory once the previous run has closed its files. RocksDB writes to a store's directory until it
/// is closed.
pub(super) async fn lock_when_closed(config: &Config) -> Result<DataDir, DataDirError> {
    let deadline = Instant::now() + CLOSE_TIME;
    loop {
        match lock_if_closed(config) {
            Err(DataDirError::InUse { .. }) if Instant::now() < deadline => {
                sleep(CLOSE_PAUSE).await
            }
            locked => return locked,
        }
    }
}

fn lock_if_closed(config: &Config) -> Result<DataDir, DataDirError> {
    let directory = DataDir::lock(&config.data_dir, &config.wal_dir)?;
    if directory.is_open()? {
        return Err(DataDirError::InUse {
            path: config.data_dir.clone(),
        });
    }
    Ok(directory)
}

/// Refuses to start if the data and the flags describe different clusters. Only the operator knows which is wanted.
pub(super) async fn ensure_same_cluster(
    config: &Config,
    dialer: &Dialer,
    member: &Ownership,
) -> Result<(), JoinError> {
    let mut advertised = config.node.initial_advertise_peer_urls.iter();
    let has_same_url = advertised.any(|url| member.peer_urls.iter().any(|own| own == url.as_str()));
    let is_unexpectedly_alone = member.others.is_empty() && config.node.initial_cluster.len() > 1;

    // Usually the flags match the data, and the start needn't wait for other members.
    if config.node.force_new_cluster || (has_same_url && !is_unexpectedly_alone) {
        return Ok(());
    }
    stentor_node::ensure_cluster(&config.node, dialer, member.cluster_id.0).await
}

/// Returns the reason why no automatic repair may be attempted, if there is one.
fn repair_blocker(
    config: &Config,
    is_alone: bool,
    earlier_repairs: Vec<PathBuf>,
) -> Option<Unrepaired> {
    if is_alone {
        Some(Unrepaired::Alone {
            salvage: salvage_command(config),
        })
    } else if config.node.force_new_cluster {
        Some(Unrepaired::Forced {
            salvage: salvage_command(config),
        })
    } else if !config.auto_repair {
        Some(Unrepaired::TurnedOff)
    } else {
        // This is `None` if there are fewer than `MAX_REPAIRS` folders.
        let oldest = earlier_repairs.into_iter().nth_back(MAX_REPAIRS - 1)?;
        Some(Unrepaired::TooOften { oldest })
    }
}

fn advice_for_refusal(config: &Config, cause: RejoinError) -> Unrepaired {
    match cause {
        RejoinError::Alone => Unrepaired::Alone {
            salvage: salvage_command(config),
        },
        RejoinError::TooFewVoters { .. } => Unrepaired::NoMajority {
            cause,
            salvage: salvage_command(config),
        },
        RejoinError::NotAMember => Unrepaired::NotAMember(cause),
        _ => Unrepaired::Foreign(cause),
    }
}

/// Returns the member's ids and peers for its request to rejoin, and its log if the damage doesn't affect the log.
fn trusted_state(member: Ownership, damage: &ServerFailure) -> Remembered {
    let (term, index) = member.min_vote_position.unwrap_or_default();
    let log = match member.log_id {
        Some(log_id) if damage.leaves_log_intact() => Some(KeptLog {
            id: log_id.0,
            lineage_id: member.lineage.map_or(0, |id| id.0),
            min_vote_position: LogPosition { term, index },
        }),
        _ => None,
    };

    Remembered {
        log,
        cluster_id: Some(member.cluster_id.0),
        lineage_id: member.lineage.map(|id| id.0),
        member_id: Some(member.id.0),
        peer_urls: member.others,
    }
}

/// Returns the `stentor salvage` command for this member's directories.
fn salvage_command(config: &Config) -> String {
    let mut command = format!("stentor salvage --data-dir {}", quoted(&config.data_dir));
    if config.wal_dir != layout::default_log(&config.data_dir) {
        command += &format!(" --wal-dir {}", quoted(&config.wal_dir));
    }
    command
}
