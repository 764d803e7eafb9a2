use stentor_proto::Revision;

use super::past::{OlderChanges, Packed, newest_at};
use super::{FoundPut, Generation, KeyChange, Newest};
use crate::ChangeId;

/// The newest change of a key. Earlier ones are stored by the leaf.
#[derive(Clone, Copy, Debug)]
pub(super) struct Head {
    revision: Revision,
    sub: u32,
    /// End of the key's earlier changes in `Leaf::recent`.
    pub(super) recent_end: u32,
    /// Start of the generation; meaningless for a tombstone.
    create: Revision,
    /// 0 for a tombstone, as in the protocol.
    version: i64,
}

/// Effect of a change on a key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Edit {
    /// Creates the key or its next version.
    Put,
    /// Sets the generation regardless of the previous state; `None` is a tombstone.
    Set(Option<Generation>),
}

/// Effect of a compaction on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Compaction {
    Nothing,
    /// Removes all changes below this one.
    Trim(ChangeId),
    /// Removes the key.
    Remove,
}

impl Head {
    pub(super) fn new(at: ChangeId, generation: Option<Generation>, recent_end: u32) -> Head {
        let (create, version) =
            generation.map_or((Revision::ZERO, 0), |life| (life.create, life.version));
        Head {
            revision: at.revision,
            sub: at.sub,
            recent_end,
            create,
            version,
        }
    }

    pub(super) fn is_live(&self) -> bool {
        self.version != 0
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn generation(&self) -> Option<Generation> {
        self.is_live().then_some(Generation {
            create: self.create,
            version: self.version,
        })
    }

    /// Returns this change if the key exists.
    pub(super) fn live(&self) -> Option<Newest> {
        let Generation { create, version } = self.generation()?;
        Some(Newest {
            change: self.change().id,
            create,
            version,
        })
    }

    pub(super) fn change(&self) -> KeyChange {
        KeyChange {
            id: ChangeId {
                revision: self.revision,
                sub: self.sub,
            },
            tombstone: !self.is_live(),
        }
    }
}

impl Edit {
    /// Returns the generation after a change at `at` of a key with generation `current`.
    pub(super) fn apply(self, current: Option<Generation>, at: ChangeId) -> Option<Generation> {
        match (self, current) {
            (Edit::Set(generation), _) => generation,
            (Edit::Put, Some(current)) => Some(Generation {
                version: current.version + 1,
                ..current
            }),
            (Edit::Put, None) => Some(Generation {
                create: at.revision,
                version: 1,
            }),
        }
    }
}

/// Complete list of a key's changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyHistory<'a> {
    pub(super) head: &'a Head,
    /// Changes before the head, oldest first.
    pub(super) recent: &'a [Packed],
    /// Changes before the recent ones.
    pub(super) past: Option<&'a OlderChanges>,
}

impl<'a> KeyHistory<'a> {
    /// Returns the oldest change.
    pub(super) fn oldest(self) -> ChangeId {
        if let Some(oldest) = self.past.and_then(OlderChanges::oldest) {
            oldest
        } else if let Some(first) = self.recent.first() {
            first.id()
        } else {
            self.head.change().id
        }
    }

    /// Returns the newest change at or below `at`.
    pub(super) fn change_at(self, at: Revision) -> Option<KeyChange> {
        if self.head.revision <= at {
            return Some(self.head.change());
        }
        newest_at(self.recent, at).or_else(|| self.past?.newest_at(at))
    }

    /// Returns what a read at `at` finds.
    pub(super) fn find(self, at: Revision) -> Option<FoundPut> {
        if self.head.revision <= at {
            let newest = self.head.generation()?;
            return Some(FoundPut {
                change: self.head.change().id,
                newest: Some(newest),
            });
        }

        let change = self.change_at(at).filter(|change| !change.tombstone)?.id;
        Some(FoundPut {
            change,
            newest: None,
        })
    }

    /// Returns what a read finds just before a change, which may be in the middle of a revision.
    pub(super) fn find_before(self, id: ChangeId) -> Option<FoundPut> {
        if self.change_at(id.revision)?.id < id {
            return self.find(id.revision);
        }

        let change = self.changes().find(|change| change.id < id)?;
        (!change.tombstone).then_some(FoundPut {
            change: change.id,
            newest: None,
        })
    }

    /// Iterates over all changes, newest first.
    pub(super) fn changes(self) -> impl Iterator<Item = KeyChange> + use<'a> {
        let recent = self.recent.iter().rev().map(|change| change.unpack());
        let past = self.past.into_iter().flat_map(OlderChanges::iter);
        std::iter::once(self.head.change())
            .chain(recent)
            .chain(past)
    }

    /// Determines the effect of a compaction at `compact`. The remaining changes are always the newest ones, so a
    /// single bound is sufficient.
    pub(super) fn compaction(self, compact: Revision) -> Compaction {
        let Some(bound) = oldest_needed(compact, |at| self.change_at(at)) else {
            return Compaction::Nothing;
        };

        if self.head.change().id < bound {
            Compaction::Remove
        } else if self.oldest() < bound {
            Compaction::Trim(bound)
        } else {
            Compaction::Nothing
        }
    }
}

/// Returns those changes of a key, given from newest to oldest, that remain after a compaction at `compact`.
pub(crate) fn needed_changes(changes: &[KeyChange], compact: Revision) -> &[KeyChange] {
    let bound = oldest_needed(compact, |at| {
        changes
            .iter()
            .copied()
            .find(|change| change.id.revision <= at)
    });

    match bound {
        Some(bound) => &changes[..changes.partition_point(|change| change.id >= bound)],
        None => changes,
    }
}

/// Returns the id below which a compaction at `compact` removes the changes of a key, or `None` if all changes are
/// newer. `change_at` must return the key's newest change at or below a revision.
fn oldest_needed(
    compact: Revision,
    change_at: impl Fn(Revision) -> Option<KeyChange>,
) -> Option<ChangeId> {
    Some(match change_at(compact)? {
        // A watch from `compact` delivers the changes of that revision and the values they replaced.
        last if last.id.revision == compact => match change_at(compact.previous()) {
            Some(before) if !before.tombstone && compact > Revision::ZERO => before.id,
            _ => compact.into(),
        },
        last if last.tombstone => compact.into(),
        last => last.id,
    })
}
