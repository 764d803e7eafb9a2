//! Damage to the disks of a member, by hardware or by an operator.

use stentor_checks::random::Random;
use stentor_harness::disk::FaultyDisk;
use stentor_harness::in_process::Disks;
use stentor_mvcc::engine::memory;
use stentor_mvcc::engine::{Family, Read as _};
use stentor_raft::log::{END_MARKER, LogDisk as _, LogOptions};

use crate::reached::Reached;

/// Size of a block of the file system in bytes.
const BLOCK: u64 = 4 << 10;

/// Kinds of damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harm {
    /// Flips a bit, mostly in the last frame of the log.
    FlipLog,
    /// Shortens the last segment. If that cuts a frame for which the file was extended, it looks like a torn write.
    CutLog,
    /// Shortens the last segment below its first length, which its first frame has recorded.
    CutLogShort,
    /// Overwrites the end of the log with zeros.
    ZeroLog,
    /// Deletes a segment, the log's end marker, or all of them.
    DeleteLog,
    /// Makes a record of the store unreadable. The member may be running.
    DamageStore,
    EmptyStore,
    /// The operator updates the flags of the member, which has a new disk.
    LoseDisk,
    /// The member keeps the flags of its first start, although the cluster has grown since.
    EmptyDirectory,
    /// Puts back an older copy.
    Older(CopiedFiles),
    /// Copies from another member.
    Foreign(CopiedFiles),
    /// Restores a backup, although the cluster is alive.
    Restore,
}

/// The files that are copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopiedFiles {
    Store,
    Log,
    Directory,
}

impl Harm {
    pub(crate) fn draw(random: &mut Random) -> Harm {
        let part = match random.below(4) {
            0 => CopiedFiles::Store,
            1 => CopiedFiles::Log,
            _ => CopiedFiles::Directory,
        };
        match random.below(20) {
            0..=2 => Harm::FlipLog,
            3 => Harm::CutLog,
            4 => Harm::CutLogShort,
            5 => Harm::ZeroLog,
            6 => Harm::DeleteLog,
            7..=8 => Harm::DamageStore,
            9..=10 => Harm::EmptyStore,
            11..=12 => Harm::LoseDisk,
            13..=15 => Harm::Older(part),
            16..=17 => Harm::Foreign(part),
            _ => Harm::Restore,
        }
    }

    /// Returns whether only the log's end marker reveals this. The marker may lag after a power failure.
    pub(crate) fn needs_end_marker(self) -> bool {
        matches!(
            self,
            Harm::CutLog | Harm::ZeroLog | Harm::Older(CopiedFiles::Log)
        )
    }

    pub(crate) fn counter(self, reached: &mut Reached) -> &mut u64 {
        match self {
            Harm::FlipLog => &mut reached.logs_flipped,
            Harm::CutLog | Harm::CutLogShort => &mut reached.logs_cut,
            Harm::ZeroLog => &mut reached.logs_zeroed,
            Harm::DeleteLog => &mut reached.logs_deleted,
            Harm::DamageStore => &mut reached.stores_damaged,
            Harm::EmptyStore => &mut reached.stores_emptied,
            Harm::LoseDisk => &mut reached.disks_lost,
            Harm::EmptyDirectory => &mut reached.grown_directories_emptied,
            Harm::Older(CopiedFiles::Directory) => &mut reached.older_directories,
            Harm::Older(_) => &mut reached.older_parts,
            Harm::Foreign(CopiedFiles::Directory) => &mut reached.foreign_directories,
            Harm::Foreign(_) => &mut reached.foreign_parts,
            Harm::Restore => &mut reached.lone_restores,
        }
    }

    /// Damages disks. `other` has the older copy, the other member's data, or the restored backup.
    pub(crate) fn inflict(self, disks: &mut Disks, other: &Disks, random: &mut Random) {
        let log = disks.log.clone();
        if self != Harm::DamageStore {
            // RocksDB loses what it has not flushed even if only the process dies. A store that is ahead of the log
            // would reveal the damage.
            disks.engine().crash();
        }

        match self {
            Harm::FlipLog => {
                let (segment, end) = last_segment(&log);
                let reach = if random.one_in(4) { end } else { end.min(40) };
                log.flip(&segment, end - random.below(reach), 1 << random.below(8));
            }
            Harm::CutLog | Harm::CutLogShort => {
                let (segment, mut end) = last_segment(&log);
                if self == Harm::CutLogShort {
                    end = end.min(LogOptions::default().preallocation_bytes - 1);
                }
                let length = if random.one_in(2) {
                    end - end % BLOCK
                } else {
                    random.below(end)
                };
                log.cut(&segment, length);
            }
            Harm::ZeroLog => {
                let (segment, end) = last_segment(&log);
                log.zero(&segment, end - random.below(end.min(BLOCK))..end + 1);
            }
            Harm::DeleteLog => match random.below(3) {
                0 => _ = log.delete(&last_segment(&log).0),
                1 => _ = log.delete(END_MARKER),
                _ => log.clear(),
            },
            Harm::DamageStore => _ = disks.engine().damage_any(random.next()),
            Harm::EmptyStore => *disks = Disks::of(memory::Disk::new(), log),
            Harm::LoseDisk | Harm::EmptyDirectory => *disks = Disks::new(),
            Harm::Older(CopiedFiles::Store) | Harm::Foreign(CopiedFiles::Store) => {
                *disks = Disks::of(other.engine().copy(), log)
            }
            Harm::Older(CopiedFiles::Log) | Harm::Foreign(CopiedFiles::Log) => {
                log.replace_directory(&other.log)
            }
            Harm::Older(CopiedFiles::Directory)
            | Harm::Foreign(CopiedFiles::Directory)
            | Harm::Restore => *disks = copy(other),
        }
    }
}

/// Copies a data directory at one moment, as a snapshot of the file system does.
pub(crate) fn copy(disks: &Disks) -> Disks {
    Disks::of(disks.engine().copy(), disks.log.copy())
}

/// Returns whether all records of the store can be read, without letting its member notice.
pub(crate) fn is_readable(disks: &Disks) -> bool {
    let Ok(engine) = memory::MemoryEngine::open(&disks.engine().copy()) else {
        return false;
    };
    let can_read = |family| {
        engine
            .scan(family, &[], None)
            .is_ok_and(|mut scan| scan.all(|record| record.is_ok()))
    };
    can_read(Family::Meta) && can_read(Family::History)
}

/// Returns the name of the newest segment, and the offset of its last byte that is not zero.
fn last_segment(log: &FaultyDisk) -> (String, u64) {
    let names = log.list().unwrap_or_default();
    let name = names
        .into_iter()
        .filter(|name| name.ends_with(".log"))
        .max()
        .unwrap_or_default();
    let end = log
        .contents(&name)
        .and_then(|bytes| bytes.iter().rposition(|byte| *byte != 0));
    (name, end.unwrap_or_default() as u64)
}
