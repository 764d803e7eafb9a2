//! Alarms: persistent error conditions that all members know of.

use std::collections::BTreeSet;

use stentor_mvcc::Error;
use stentor_mvcc::engine::Engine;
use stentor_mvcc::internal::txn;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType, PutRequest};
use stentor_proto::freezepb::FreezeAction;
use stentor_proto::storagepb::log_entry::Op;

use crate::ApplyResponse;
use crate::tables::{ApplyGroup, load_rows};

/// Prefix of the keys of alarm records.
pub(crate) const PREFIX: &[u8] = b"alarm/";

/// Maximum size in bytes of a put that may overwrite a key while the NOSPACE alarm is raised. Kubernetes has to write a
/// small key before it can compact.
pub const SMALL_OVERWRITE_BYTES: usize = 1024;

/// Returns whether a put is small enough to overwrite a key although the quota is exhausted.
pub fn is_small_put(put: &PutRequest) -> bool {
    // A put with `ignore_value` writes the existing value again, which may be large.
    !put.ignore_value && put.key.len() + put.value.len() <= SMALL_OVERWRITE_BYTES
}

/// Kind of an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    /// The space quota is exhausted. Requests that need more space are refused.
    NoSpace,
    /// The data of a member differs from the data of the other members.
    Corrupt,
}

/// An alarm raised by a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alarm {
    /// Id of the member that raised the alarm.
    pub member_id: u64,
    /// Kind of the alarm.
    pub kind: AlarmKind,
}

impl AlarmKind {
    fn of(alarm: i32) -> Option<AlarmKind> {
        match AlarmType::try_from(alarm) {
            Ok(AlarmType::Nospace) => Some(AlarmKind::NoSpace),
            Ok(AlarmType::Corrupt) => Some(AlarmKind::Corrupt),
            Ok(AlarmType::None) | Err(_) => None,
        }
    }

    /// Converts the kind to the protocol's type.
    pub fn to_wire(self) -> AlarmType {
        match self {
            AlarmKind::NoSpace => AlarmType::Nospace,
            AlarmKind::Corrupt => AlarmType::Corrupt,
        }
    }
}

impl From<Alarm> for AlarmMember {
    fn from(alarm: Alarm) -> AlarmMember {
        AlarmMember {
            member_id: alarm.member_id,
            alarm: alarm.kind.to_wire().into(),
        }
    }
}

/// The raised alarms.
#[derive(Clone, Debug, Default)]
pub(crate) struct Alarms(BTreeSet<Alarm>);

impl Alarms {
    pub(crate) fn iter(&self) -> impl Iterator<Item = Alarm> {
        self.0.iter().copied()
    }

    /// Returns the alarms selected by a request: one kind, or all if none is given; one member, or all if it is 0.
    pub(crate) fn select(&self, request: &AlarmRequest) -> Vec<Alarm> {
        let kind = AlarmKind::of(request.alarm);
        self.iter()
            .filter(|alarm| kind.is_none_or(|kind| kind == alarm.kind))
            .filter(|alarm| request.member_id == 0 || request.member_id == alarm.member_id)
            .collect()
    }

    fn is_raised(&self, kind: AlarmKind) -> bool {
        self.iter().any(|alarm| alarm.kind == kind)
    }

    /// Returns the error if an alarm blocks `op`. CORRUPT allows only alarm requests, membership changes, changes of
    /// users and roles, new lineages, freezes, and lease checkpoints, which renewals need. NOSPACE allows
    /// writes that free space, and small overwrites.
    pub(crate) fn refuse(&self, group: &ApplyGroup<'_>, op: &Op) -> Option<EtcdError> {
        if self.is_raised(AlarmKind::Corrupt) && !is_allowed_while_corrupt(op) {
            Some(EtcdError::Corrupt)
        } else if self.is_raised(AlarmKind::NoSpace) && needs_space(group, op) {
            Some(EtcdError::NoSpace)
        } else {
            None
        }
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.iter().map(|alarm| (alarm.to_key(), Vec::new()))
    }
}

fn is_allowed_while_corrupt(op: &Op) -> bool {
    // Members whose data differs would export different files.
    if let Op::Freeze(change) = op {
        return change.action() != FreezeAction::MarkExported;
    }

    matches!(
        op,
        Op::Alarm(_)
            | Op::Member(_)
            | Op::Auth(_)
            | Op::LeaseCheckpoint(_)
            | Op::BeginLineage(_)
            | Op::BeginEpoch(_)
            | Op::ClockJump(_)
            | Op::JournalCursor(_)
    )
}

fn needs_space(group: &ApplyGroup<'_>, op: &Op) -> bool {
    match op {
        Op::Put(put) => !is_small_overwrite(group, put),
        Op::Txn(txn) => txn::any_put(txn, &|put| !is_small_overwrite(group, put)),
        Op::LeaseGrant(_) => true,
        _ => false,
    }
}

fn is_small_overwrite(group: &ApplyGroup<'_>, put: &PutRequest) -> bool {
    is_small_put(put) && group.contains(&put.key)
}

impl Alarm {
    /// Returns the key of the alarm's record, which has no value.
    fn to_key(self) -> Vec<u8> {
        [
            PREFIX,
            &self.member_id.to_be_bytes(),
            &[self.kind.to_wire() as u8],
        ]
        .concat()
    }
}

pub(crate) fn load(engine: &dyn Engine) -> Result<Alarms, Error> {
    let mut alarms = Alarms::default();
    load_rows(engine, PREFIX, "alarm", |key, _| {
        let (member_id, &[kind]) = key.split_first_chunk()? else {
            return None;
        };
        alarms.0.insert(Alarm {
            member_id: u64::from_be_bytes(*member_id),
            kind: AlarmKind::of(kind.into())?,
        });
        Some(())
    })?;
    Ok(alarms)
}

/// Moves the NOSPACE alarms of departed members to a running member, because a member only clears its own alarms
/// automatically. Members depart only in a cluster that runs on a [journal](crate::journal).
pub(crate) fn reassign(group: &mut ApplyGroup<'_>) {
    let members = &group.extension.members;
    let Some(successor) = members.voters().next() else {
        return;
    };

    let alarms = group.extension.alarms.iter();
    let orphaned: Vec<Alarm> = alarms
        .filter(|alarm| alarm.kind == AlarmKind::NoSpace && members.get(alarm.member_id).is_none())
        .collect();

    for mut alarm in orphaned {
        clear(group, alarm);
        alarm.member_id = successor;
        raise(group, alarm);
    }
}

/// Raises, clears or lists alarms. Returns the affected ones.
pub(crate) fn change(group: &mut ApplyGroup<'_>, request: &AlarmRequest) -> ApplyResponse {
    let alarms = &group.extension.alarms;
    let alarm = AlarmKind::of(request.alarm).map(|kind| Alarm {
        member_id: request.member_id,
        kind,
    });

    let affected = match (request.action(), alarm) {
        (AlarmAction::Get, _) => alarms.select(request),
        (AlarmAction::Activate, Some(alarm)) => {
            raise(group, alarm);
            vec![alarm]
        }
        (AlarmAction::Deactivate, Some(alarm)) if alarms.0.contains(&alarm) => {
            clear(group, alarm);
            vec![alarm]
        }
        // The request has no kind, or its alarm wasn't raised.
        _ => Vec::new(),
    };
    ApplyResponse::Alarm(affected)
}

fn raise(group: &mut ApplyGroup<'_>, alarm: Alarm) {
    if group.extension.alarms.0.insert(alarm) {
        group.put_record(alarm.to_key(), &[][..]);
    }
}

fn clear(group: &mut ApplyGroup<'_>, alarm: Alarm) {
    if group.extension.alarms.0.remove(&alarm) {
        group.delete_record(alarm.to_key());
    }
}
