//! The backups that a member takes by itself: [scheduled snapshots](schedule), and [the one at `member/snap/db`](db).

mod db;
mod db_folder;
mod files;
mod schedule;
mod writer;

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::Duration;

use stentor_mvcc::snapshot::RestoreError;
use stentor_node::{Halt, Stopping};

pub(crate) use self::db::DbBackup;
use self::files::RESERVED_BYTES;
pub(crate) use self::files::exist;
pub(crate) use self::schedule::Scheduler;

/// Time after which an attempt fails if a write to its file hasn't finished.
const STALL_TIME: Duration = Duration::from_secs(30);

/// Reason why an attempt has failed.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "this member can't confirm that its data is current: check that it reaches a majority of its cluster"
    )]
    NotCurrent,
    #[error("the members have different data, and no majority shows which is right")]
    Disputed,
    #[error("the cluster has a CORRUPT alarm, so its data may be damaged or outdated")]
    Alarm,
    #[error("the store is a copy of another cluster, without its leases and users")]
    Copy,
    #[error(transparent)]
    Halted(#[from] Halt),
    #[error("can't read the store: {0}")]
    Store(#[from] stentor_mvcc::Error),
    #[error("can't {action} {}: {cause}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    #[error("{missing} more bytes must be free: delete old snapshots, or choose a larger disk")]
    NoSpace { missing: u64 },
    #[error(
        "{missing} more bytes must be free, so that {} MiB are left for the member's data on the same file system: \
         delete old snapshots, or choose another disk",
        RESERVED_BYTES >> 20
    )]
    NoSpaceBesideData { missing: u64 },
    #[error("the disk is nearly full")]
    DiskNearlyFull,
    #[error(
        "another database was put there, and the next start will refuse it: move it away. To restore it, use \
         `stentorctl snapshot restore`"
    )]
    ForeignDatabase,
    #[error("the folder `member` was moved or deleted while in use: restart the server")]
    FolderMoved,
    #[error("the member is stopping, and the backup would take too long")]
    NoTimeAtStop,
    #[error("a write took more than {STALL_TIME:?}: check the disk")]
    Stalled,
    #[error("the file differs from what was written, so check the disk: {0}")]
    Unverified(#[source] RestoreError),
    #[error(transparent)]
    Stopping(#[from] Stopping),
}

impl Error {
    fn is_lack_of_room(&self) -> bool {
        match self {
            Error::NoSpace { .. } | Error::NoSpaceBesideData { .. } | Error::DiskNearlyFull => true,
            Error::File { cause, .. } => matches!(
                cause.kind(),
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge
            ),
            _ => false,
        }
    }
}
