//! Members of the cluster. They are part of the state, so that every member has the same list at the same log position,
//! and snapshots that are sent to members include it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;
use stentor_conventions::bug;
use stentor_mvcc::Error;
use stentor_mvcc::engine::{Batch, Engine, Family};
use stentor_proto::EtcdError;
use stentor_proto::storagepb::member_change::Change;
use stentor_proto::storagepb::{MemberChange, MemberRecord};

use crate::tables::{ApplyGroup, load_rows};
use crate::{ApplyResponse, StateStore, Tables, alarm, lineage, version};

/// Prefix of the keys of member records.
pub(crate) const PREFIX: &[u8] = b"member/";

/// Prefix of the keys of records for removed members, which have no value.
pub(crate) const REMOVED_PREFIX: &[u8] = b"removed_member/";

pub(crate) fn key(id: u64) -> Vec<u8> {
    [PREFIX, &id.to_be_bytes()].concat()
}

fn removed_key(id: u64) -> Vec<u8> {
    [REMOVED_PREFIX, &id.to_be_bytes()].concat()
}

/// The members of a cluster, and the ids of removed ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Members {
    by_id: BTreeMap<u64, MemberRecord>,
    removed: BTreeSet<u64>,
}

/// The effect of a change on one member, which determines the records to write.
enum MemberUpdate<'a> {
    /// The member was added or modified.
    Stored(&'a MemberRecord),
    /// The member was removed, and its id must never be used again.
    Removed(u64),
    /// The member left a cluster that runs on a [journal](crate::journal). Its id isn't recorded as removed, since such
    /// a member gets a new id at each start.
    Departed(u64),
}

impl Members {
    /// Returns whether the membership was never set.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns a member.
    pub fn get(&self, id: u64) -> Option<&MemberRecord> {
        self.by_id.get(&id)
    }

    /// Iterates over all members, by id.
    pub fn iter(&self) -> impl Iterator<Item = &MemberRecord> {
        self.by_id.values()
    }

    /// Iterates over the ids of the voters, in order.
    pub fn voters(&self) -> impl Iterator<Item = u64> {
        self.iter()
            .filter(|member| !member.is_learner)
            .map(|member| member.id)
    }

    /// Iterates over the ids of the learners, in order.
    pub fn learners(&self) -> impl Iterator<Item = u64> {
        self.iter()
            .filter(|member| member.is_learner)
            .map(|member| member.id)
    }

    /// Returns whether the id belongs to a removed member.
    pub fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// Iterates over the ids of removed members, in order.
    pub fn removed(&self) -> impl Iterator<Item = u64> {
        self.removed.iter().copied()
    }

    /// Returns the highest cluster version that all members support, or 0 if a member has not published its version
    /// yet.
    pub fn common_version(&self) -> u32 {
        self.iter().map(|member| member.version).min().unwrap_or(0)
    }

    /// Checks whether a change is possible.
    ///
    /// # Errors
    /// Returns etcd's errors: `MemberExist`, `PeerURLExist`, `TooManyLearners`, `MemberNotFound`, `MemberNotLearner`,
    /// or `MemberNotEnoughStarted` when removing the last voter. Returns `Unhealthy` if the voters have changed since
    /// the change was found to be safe. The caller must then check its safety again.
    pub fn check(&self, change: &MemberChange) -> Result<(), EtcdError> {
        let checked_with = &change.checked_with;
        if !checked_with.is_empty() && !self.voters().eq(checked_with.iter().copied()) {
            return Err(EtcdError::Unhealthy);
        }

        match &change.change {
            Some(Change::Add(member)) => self.check_addition(member, change.max_learners as usize),
            Some(Change::Remove(id)) => self.check_removal(*id),
            Some(Change::Promote(id)) => self.check_promotion(*id),
            Some(Change::UpdatePeerUrls(member)) => {
                self.find(member.id)?;
                self.check_urls(member)
            }
            Some(Change::Publish(member)) => self.find(member.id).map(drop),
            Some(Change::Arrive(_) | Change::Depart(_)) | None => Ok(()),
        }
    }

    fn check_addition(&self, member: &MemberRecord, max_learners: usize) -> Result<(), EtcdError> {
        if member.id == 0 || self.by_id.contains_key(&member.id) || self.is_removed(member.id) {
            return Err(EtcdError::MemberExist);
        }
        self.check_urls(member)?;

        if member.is_learner && self.learners().count() >= max_learners {
            return Err(EtcdError::TooManyLearners);
        }
        Ok(())
    }

    fn check_removal(&self, id: u64) -> Result<(), EtcdError> {
        self.find(id)?;

        // The last voter stays, since a cluster without voters can't commit anything.
        if self.voters().eq([id]) {
            return Err(EtcdError::MemberNotEnoughStarted);
        }
        Ok(())
    }

    fn check_promotion(&self, id: u64) -> Result<(), EtcdError> {
        if self.find(id)?.is_learner {
            Ok(())
        } else {
            Err(EtcdError::MemberNotLearner)
        }
    }

    fn find(&self, id: u64) -> Result<&MemberRecord, EtcdError> {
        self.get(id).ok_or(EtcdError::MemberNotFound)
    }

    fn check_urls(&self, member: &MemberRecord) -> Result<(), EtcdError> {
        let others = self.iter().filter(|other| other.id != member.id);
        let mut taken_urls = others.flat_map(|other| &other.peer_urls);
        if taken_urls.any(|url| member.peer_urls.contains(url)) {
            Err(EtcdError::PeerURLExist)
        } else {
            Ok(())
        }
    }

    /// Applies a checked change.
    fn apply(&mut self, change: &Change) -> Result<MemberUpdate<'_>, Error> {
        let member = match change {
            Change::Add(new) | Change::Arrive(new) => {
                self.by_id.entry(new.id).or_insert(new.clone())
            }
            Change::Remove(id) => {
                self.checked_member_mut(*id)?;
                self.by_id.remove(id);
                self.removed.insert(*id);
                return Ok(MemberUpdate::Removed(*id));
            }
            Change::Depart(id) => {
                self.by_id.remove(id);
                return Ok(MemberUpdate::Departed(*id));
            }
            Change::Promote(id) => {
                let member = self.checked_member_mut(*id)?;
                member.is_learner = false;
                member
            }
            Change::UpdatePeerUrls(new) => {
                let member = self.checked_member_mut(new.id)?;
                member.peer_urls.clone_from(&new.peer_urls);
                member
            }
            Change::Publish(new) => {
                let member = self.checked_member_mut(new.id)?;
                member.name.clone_from(&new.name);
                member.client_urls.clone_from(&new.client_urls);
                member.version = new.version;
                // Proposals may overtake each other, and other members would read a decrease as a sign of diverged
                // histories.
                member.durable_index = member.durable_index.max(new.durable_index);
                member
            }
        };

        Ok(MemberUpdate::Stored(member))
    }

    /// Returns a member that [`Members::check`] has found.
    fn checked_member_mut(&mut self, id: u64) -> Result<&mut MemberRecord, Error> {
        self.by_id.get_mut(&id).ok_or_else(|| {
            Error::bug_in_request(bug!(
                "the membership change of {id:x} was checked, but there is no such member"
            ))
        })
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let members = self
            .iter()
            .map(|member| (key(member.id), member.encode_to_vec()));
        members.chain(self.removed().map(|id| (removed_key(id), Vec::new())))
    }
}

/// Returns the members of the cluster according to the store in an engine.
///
/// # Errors
/// Fails if the storage engine fails, or if a record can't be read.
pub fn members(engine: &dyn Engine) -> Result<Members, Error> {
    let mut members = Members::default();
    load_rows(engine, PREFIX, "member", |_, value| {
        let member = MemberRecord::decode(value).ok()?;
        members.by_id.insert(member.id, member);
        Some(())
    })?;

    load_rows(engine, REMOVED_PREFIX, "member", |id, _| {
        let id = u64::from_be_bytes(id.try_into().ok()?);
        members.removed.insert(id);
        Some(())
    })?;
    Ok(members)
}

impl StateStore {
    /// Sets the members before the first log entry, or replaces them in a recovery. Members that are missing from the
    /// new list count as removed.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn set_members(&self, members: &[MemberRecord]) -> Result<(), Error> {
        self.change_extension(|tables, batch| replace(tables, batch, members))
    }
}

/// Replaces all members; see [`StateStore::set_members`].
pub(crate) fn replace(tables: &mut Tables, batch: &mut Batch, members: &[MemberRecord]) {
    let by_id: BTreeMap<u64, MemberRecord> = members
        .iter()
        .map(|member| (member.id, member.clone()))
        .collect();

    let mut removed = tables.members.removed.clone();
    for id in tables.members.by_id.keys() {
        if by_id.contains_key(id) {
            continue;
        }
        batch.delete(Family::Meta, key(*id));
        batch.put(Family::Meta, removed_key(*id), &[][..]);
        removed.insert(*id);
    }

    for (id, member) in &by_id {
        // A listed member exists, even if it was removed before.
        if removed.remove(id) {
            batch.delete(Family::Meta, removed_key(*id));
        }
        batch.put(Family::Meta, key(*id), member.encode_to_vec());
    }

    tables.members = Arc::new(Members { by_id, removed });
}

/// Changes the membership and returns all members.
pub(crate) fn change(
    group: &mut ApplyGroup<'_>,
    request: &MemberChange,
) -> Result<ApplyResponse, Error> {
    let mut members = group.extension.members.clone();
    members.check(request)?;

    if let Some(change) = &request.change {
        match Arc::make_mut(&mut members).apply(change)? {
            MemberUpdate::Stored(member) => {
                group.put_record(key(member.id), member.encode_to_vec())
            }
            MemberUpdate::Removed(id) => {
                group.delete_record(key(id));
                group.put_record(removed_key(id), &[][..]);
            }
            MemberUpdate::Departed(id) => group.delete_record(key(id)),
        }
    }
    let member_list = members.iter().cloned().collect();
    group.extension.members = members;

    if matches!(request.change, Some(Change::Arrive(_) | Change::Depart(_))) {
        alarm::reassign(group);
    }
    lineage::begin_first(group, request.lineage_id);

    // Don't raise the cluster version when a member departs. It may only be restarting, and must be able to come back
    // with the same release.
    if !matches!(request.change, Some(Change::Depart(_))) {
        version::raise(group);
    }
    Ok(ApplyResponse::Members(member_list))
}

#[cfg(test)]
mod tests {
    use stentor_mvcc::LogPosition;
    use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
    use stentor_proto::storagepb::{LogEntry, log_entry::Op};

    use super::*;
    use crate::snapshot::{RestoreOptions, restore};

    fn member(id: u64, url: &str, is_learner: bool) -> MemberRecord {
        MemberRecord {
            id,
            peer_urls: vec![url.to_owned()],
            is_learner,
            ..MemberRecord::default()
        }
    }

    fn apply(store: &StateStore, change: Change) -> Result<usize, EtcdError> {
        apply_checked(store, change, &[])
    }

    fn apply_checked(
        store: &StateStore,
        change: Change,
        checked_with: &[u64],
    ) -> Result<usize, EtcdError> {
        let checked_with = checked_with.to_vec();
        let op = Op::Member(MemberChange {
            change: Some(change),
            max_learners: 1,
            checked_with,
            ..Default::default()
        });
        let index = store.view().applied().index + 1;
        let entry = LogEntry {
            op: Some(op),
            ..LogEntry::default()
        };

        let outcome = store
            .apply(&[entry], LogPosition { term: 1, index })
            .unwrap()
            .remove(0);
        outcome.map(|response| {
            if let ApplyResponse::Members(members) = response {
                members.len()
            } else {
                0
            }
        })
    }

    fn open(disk: &Disk) -> StateStore {
        StateStore::open(MemoryEngine::open(disk).unwrap(), Default::default()).unwrap()
    }

    #[test]
    fn member_ids_are_never_reused() {
        let disk = Disk::new();
        let store = open(&disk);
        store.set_members(&[member(1, "a", false)]).unwrap();

        assert_eq!(
            apply(&store, Change::Add(member(1, "b", false))),
            Err(EtcdError::MemberExist)
        );
        assert_eq!(
            apply(&store, Change::Add(member(0, "b", false))),
            Err(EtcdError::MemberExist)
        );
        assert_eq!(
            apply(&store, Change::Add(member(2, "a", false))),
            Err(EtcdError::PeerURLExist)
        );
        assert_eq!(
            apply(&store, Change::Remove(1)),
            Err(EtcdError::MemberNotEnoughStarted)
        );

        assert_eq!(apply(&store, Change::Add(member(2, "b", true))), Ok(2));
        assert_eq!(
            apply(&store, Change::Add(member(3, "c", true))),
            Err(EtcdError::TooManyLearners)
        );
        assert_eq!(
            apply(&store, Change::Remove(1)),
            Err(EtcdError::MemberNotEnoughStarted),
            "a learner decides nothing"
        );

        assert_eq!(
            apply(&store, Change::Promote(1)),
            Err(EtcdError::MemberNotLearner)
        );
        assert_eq!(
            apply(&store, Change::Promote(9)),
            Err(EtcdError::MemberNotFound)
        );
        assert_eq!(apply(&store, Change::Promote(2)), Ok(2));

        assert_eq!(
            apply(&store, Change::UpdatePeerUrls(member(2, "a", false))),
            Err(EtcdError::PeerURLExist)
        );
        assert_eq!(
            apply(&store, Change::UpdatePeerUrls(member(2, "d", true))),
            Ok(2)
        );

        let named = MemberRecord {
            name: "two".into(),
            client_urls: vec!["u".into()],
            ..member(2, "ignored", true)
        };
        assert_eq!(apply(&store, Change::Publish(named)), Ok(2));
        assert_eq!(
            apply(&store, Change::Publish(member(9, "z", false))),
            Err(EtcdError::MemberNotFound)
        );

        assert_eq!(apply(&store, Change::Remove(1)), Ok(1));
        assert_eq!(
            apply(&store, Change::Add(member(1, "a", false))),
            Err(EtcdError::MemberExist)
        );

        let members = store.view().members().clone();
        assert!(members.is_removed(1));
        let two = MemberRecord {
            name: "two".into(),
            client_urls: vec!["u".into()],
            ..member(2, "d", false)
        };
        assert_eq!(members.iter().collect::<Vec<_>>(), [&two]);
        assert!(members.removed().eq([1]));

        drop(store);
        let store = open(&disk);
        assert_eq!(store.view().members(), &members, "it is on disk");

        // A recovery can bring back a removed member, and replace all others.
        store.set_members(&[member(1, "a", false)]).unwrap();
        let alone = store.view().members().clone();
        assert!(alone.voters().eq([1]) && alone.removed().eq([2]));
        drop(store);
        assert_eq!(open(&disk).view().members(), &alone);
    }

    #[test]
    fn members_of_a_journal_leave_no_trace_but_their_space_alarm() {
        let disk = Disk::new();
        let store = open(&disk);
        assert_eq!(apply(&store, Change::Arrive(member(1, "a", false))), Ok(1));
        let alarm = stentor_proto::etcdserverpb::AlarmRequest {
            action: 1,
            member_id: 1,
            alarm: 1,
        };
        store.execute(Op::Alarm(alarm)).unwrap();

        assert_eq!(
            [1, 1].map(|id| apply(&store, Change::Depart(id))),
            [Ok(0); 2]
        );
        assert_eq!(
            [2, 2].map(|id| apply(&store, Change::Arrive(member(id, "a", false)))),
            [Ok(1); 2]
        );

        drop(store);
        let view = open(&disk).view();
        assert!(view.members().voters().eq([2]) && view.members().removed().eq([0; 0]));
        assert!(view.all_alarms().map(|alarm| alarm.member_id).eq([2]));
    }

    #[test]
    fn membership_changes_checked_with_other_voters_are_refused() {
        let store = open(&Disk::new());
        store
            .set_members(&[
                member(1, "a", false),
                member(2, "b", false),
                member(3, "c", true),
            ])
            .unwrap();

        let add = || Change::Add(member(4, "d", false));
        assert_eq!(
            apply_checked(&store, add(), &[1, 2, 3]),
            Err(EtcdError::Unhealthy)
        );
        assert_eq!(
            apply_checked(&store, add(), &[1]),
            Err(EtcdError::Unhealthy)
        );
        assert_eq!(apply_checked(&store, add(), &[1, 2]), Ok(4));
        assert_eq!(
            apply_checked(&store, Change::Remove(1), &[1, 2]),
            Err(EtcdError::Unhealthy)
        );
        assert_eq!(apply_checked(&store, Change::Remove(3), &[1, 2, 4]), Ok(3));
    }

    #[test]
    fn only_member_snapshots_contain_the_members() {
        let store = open(&Disk::new());
        store
            .set_members(&[member(1, "a", false), member(2, "b", true)])
            .unwrap();
        store.set_members(&[member(1, "a", false)]).unwrap();

        for of_member in [false, true] {
            let mut reader = if of_member {
                store.member_snapshot("t").unwrap().1
            } else {
                store.snapshot("t").unwrap()
            };
            let mut bytes = Vec::new();
            while let Some(chunk) = reader.next_chunk(1 << 20).unwrap() {
                bytes.extend_from_slice(&chunk);
            }

            let disk = Disk::new();
            let engine = MemoryEngine::open(&disk).unwrap();
            restore(&mut &bytes[..], &engine, &RestoreOptions::default()).unwrap();
            let found = StateStore::open(engine, Default::default()).unwrap().view();

            let all = store.view();
            let none = Members::default();
            assert_eq!(
                found.members(),
                if of_member { all.members() } else { &none }
            );
        }
    }
}
