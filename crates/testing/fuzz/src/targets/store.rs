//! A small store that contains every kind of data.

use stentor_mvcc::engine::Durability;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::{Error, Hashed, Options};
use stentor_proto::etcdserverpb::{
    AlarmRequest, AlarmType, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest, alarm_request, request_op,
};
use stentor_proto::storagepb::{Identity, MemberRecord, log_entry::Op};
use stentor_proto::{KeyInterval, Revision};
use stentor_state::StateStore;

/// Opens the store on a disk.
pub(crate) fn open(disk: &Disk) -> Result<StateStore, Error> {
    let mut options = Options::default();
    options.durability = Durability::Synced;
    options.wall_clock = || 1_790_000_000_000;
    StateStore::open(MemoryEngine::open(disk)?, options)
}

/// Writes puts, a delete, a transaction, a lease and a compaction: revisions 2 to 6.
pub(crate) fn fill(store: &StateStore) -> Result<(), Error> {
    store.set_members(&[MemberRecord {
        id: 2,
        ..MemberRecord::default()
    }])?;
    store.set_identity(&Identity {
        cluster_id: 1,
        member_id: 2,
        ..Identity::default()
    })?;

    store.execute(Op::LeaseGrant(LeaseGrantRequest { id: 77, ttl: 60 }))?;
    store.execute(Op::Put(put("a", "1", 0)))?;
    store.execute(Op::Put(put("a", "2", 77)))?;
    store.execute(Op::Put(put("b", "3", 0)))?;
    store.execute(Op::DeleteRange(DeleteRangeRequest {
        key: "b".into(),
        ..Default::default()
    }))?;

    let two = ["c", "d"].map(|key| RequestOp {
        request: Some(request_op::Request::RequestPut(put(key, "4", 77))),
    });
    store.execute(Op::Txn(TxnRequest {
        success: two.to_vec(),
        ..Default::default()
    }))?;

    store.compact(Revision::new(3).unwrap_or(Revision::FIRST))?;
    Ok(())
}

/// Reads every key, all of history, and the hash.
pub(crate) fn read_everything(store: &StateStore) -> Result<(), Error> {
    let view = store.view();
    let (key, range_end) = KeyInterval::all().to_wire();
    view.range(&RangeRequest {
        key,
        range_end,
        ..Default::default()
    })?;
    for record in view.history(view.compacted().unwrap_or(Revision::FIRST), view.revision())? {
        let record = record?;
        record.pair()?;
    }
    view.hash(Hashed::Pairs(None)).map(drop)
}

/// The operation that raises the NOSPACE alarm.
pub(crate) fn alarm() -> Op {
    let action = alarm_request::AlarmAction::Activate.into();
    Op::Alarm(AlarmRequest {
        action,
        member_id: 2,
        alarm: AlarmType::Nospace.into(),
    })
}

/// Creates a put request.
pub(crate) fn put(key: &'static str, value: &'static str, lease: i64) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        ..Default::default()
    }
}
