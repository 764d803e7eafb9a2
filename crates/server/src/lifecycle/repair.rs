//! Replaces the damaged data of a member, or says what its operator can do. See docs/design/integrity.md.

use std::path::PathBuf;
use std::time::Duration;

use stentor_mvcc::LogPosition;
use stentor_node::{Damage, Dialer, JoinError, Joined, KeptLog, RejoinError, Remembered};
use stentor_proto::layout;
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use super::Failure;
use super::wait::Wait;
use crate::config::{Config, InitialClusterState};
use crate::data_dir::{DataDir, DataDirError, Ownership, quoted};

/// Maximum number of repairs whose folders are kept. A disk that keeps damaging data needs an operator.
const MAX_REPAIRS: usize = 3;

/// Maximum time for the threads of the stopped member to close its files.
pub(super) const CLOSE_TIME: Duration = Duration::from_secs(30);

/// Delay before checking again whether they have.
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
         other members, start this one without --auto-repair=false"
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
         If the damage stays and another member is intact, stop all members, start that one once with \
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
         others, keep this directory, and start it with a new --data-dir"
    )]
    Foreign(RejoinError),
}

/// Waits until the cluster lets this member rejoin, and then moves its files aside, unless it keeps its log. Returns
/// `None` if the files should be read again instead.
///
/// # Errors
/// Returns [`Failure::Unrepaired`] if the operator must decide.
pub(super) async fn rejoin(wait: Wait<'_>) -> Result<Option<Joined>, Failure> {
    let Wait {
        config,
        dialer,
        damage,
        ..
    } = wait;
    let directory = lock_when_closed(config).await?;
    // No member could replace the store. The storage of all of them may have failed for a moment, so read it again.
    if matches!(damage.finding(), Some(Damage::StoreNotReplaced)) {
        return Ok(None);
    }
    let member = directory.ownership()?;
    // This precedes the check for blockers: their advice, such as a salvage, is wrong for the directory of another
    // cluster.
    if let Some(member) = &member {
        ensure_same_cluster(config, dialer, member).await?;
    }
    if let Some(blocker) = blocker(config, member.as_ref(), directory.earlier_repairs()?) {
        return Err(damage.unrepaired(blocker));
    }
    let remembered = member
        .map(|member| remembered(member, damage))
        .unwrap_or_default();
    error!(error = %damage, keeps_log = remembered.log.is_some(), "repairing this member: asking the others for their data");
    if config.initial_cluster_state == InitialClusterState::New && directory.contents()?.is_new() {
        // Otherwise a start at which no other member responds would take this member for a new one.
        directory.note_damage(damage)?;
    }

    // Ask before moving any file. If no majority is intact, this damaged copy may be the best one that is left. The log
    // also holds this member's votes and acknowledgements, which Raft needs on stable storage (figure 2 of its paper).
    // They may be forgotten only once the others have committed a floor without this member.
    let is_empty = || {
        directory
            .contents()
            .is_ok_and(|contents| contents.is_empty())
    };
    let joined = wait.until_admitted(&remembered, &is_empty).await?;
    let Some(joined) = joined.map_err(|cause| damage.unrepaired(refusal(config, cause)))? else {
        return Ok(None);
    };
    // A member that keeps its log also keeps its damaged store, until it has a new one.
    if let Some(KeptLog { floor, .. }) = joined.kept_log {
        directory.note_floor((floor.term, floor.index))?;
    } else if matches!(damage.finding(), Some(Damage::Conflict { .. })) {
        directory.note_lost_writes()?;
        directory.set_aside(&joined)?;
    } else if let Some(folder) = directory.set_aside(&joined)? {
        warn!(folder = %folder.display(), "moved the damaged data aside. Keep it until you have found the cause: if other members have lost data \
             too, it may have writes that the cluster lacks");
    }
    info!("starting again, to receive the data");
    Ok(Some(joined))
}

/// Locks the data directory once the member has closed its files. RocksDB writes to the path of a store until then.
async fn lock_when_closed(config: &Config) -> Result<DataDir, DataDirError> {
    let deadline = Instant::now() + CLOSE_TIME;
    loop {
        let locked =
            DataDir::lock(&config.data_dir, &config.wal_dir).and_then(|directory| match directory
                .is_open()?
            {
                true => Err(DataDirError::InUse {
                    path: config.data_dir.clone(),
                }),
                false => Ok(directory),
            });
        match locked {
            Err(DataDirError::InUse { .. }) if Instant::now() < deadline => {
                sleep(CLOSE_PAUSE).await
            }
            locked => return locked,
        }
    }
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

/// Returns the reason not to ask the other members, if there is one.
fn blocker(
    config: &Config,
    member: Option<&Ownership>,
    earlier: Vec<PathBuf>,
) -> Option<Unrepaired> {
    // The flags may still name the members that a node has left behind.
    let is_alone = member.map_or(config.node.initial_cluster.len() == 1, |member| {
        member.others.is_empty()
    });
    if is_alone {
        Some(Unrepaired::Alone {
            salvage: salvage(config),
        })
    } else if config.node.force_new_cluster {
        Some(Unrepaired::Forced {
            salvage: salvage(config),
        })
    } else if !config.auto_repair {
        Some(Unrepaired::TurnedOff)
    } else {
        earlier
            .into_iter()
            .rev()
            .nth(MAX_REPAIRS - 1)
            .map(|oldest| Unrepaired::TooOften { oldest })
    }
}

fn refusal(config: &Config, cause: RejoinError) -> Unrepaired {
    match cause {
        RejoinError::Alone => Unrepaired::Alone {
            salvage: salvage(config),
        },
        RejoinError::TooFewVoters { .. } => Unrepaired::NoMajority {
            cause,
            salvage: salvage(config),
        },
        RejoinError::NotAMember => Unrepaired::NotAMember(cause),
        _ => Unrepaired::Foreign(cause),
    }
}

fn remembered(member: Ownership, damage: &Failure) -> Remembered {
    let (term, index) = member.floor.unwrap_or_default();
    let kept = |id| KeptLog {
        id,
        lineage_id: member.lineage.map_or(0, |id| id.0),
        floor: LogPosition { term, index },
    };
    Remembered {
        log: member
            .log_id
            .filter(|_| damage.leaves_log_intact())
            .map(|id| kept(id.0)),
        cluster_id: Some(member.cluster_id.0),
        lineage_id: member.lineage.map(|id| id.0),
        member_id: Some(member.id.0),
        peer_urls: member.others,
    }
}

/// Returns the command that keeps what is readable in this member's directories.
fn salvage(config: &Config) -> String {
    let mut command = format!("stentor salvage --data-dir {}", quoted(&config.data_dir));
    if config.wal_dir != layout::default_log(&config.data_dir) {
        command += &format!(" --wal-dir {}", quoted(&config.wal_dir));
    }
    command
}
