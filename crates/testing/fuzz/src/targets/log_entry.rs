//! Log entries with any write that a client can send.

use bytes::Bytes;
use stentor_mvcc::engine::memory::Disk;
use stentor_mvcc::{Error, Hashed, KvHash, LeaseId, LogPosition, check};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, Compare, DeleteRangeRequest, LeaseCheckpoint,
    LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, RequestOp,
    TxnRequest, compare, request_op,
};
use stentor_proto::log_entry::{self, ProposalId};
use stentor_proto::storagepb::{LogEntry, Relayed, log_entry::Op};
use stentor_state::{Alarm, StateView};

use super::store;
use crate::{Outcome, Target};

/// Input: an encoded log entry.
pub const LOG_ENTRY: Target = Target {
    name: "log_entry",
    decode,
    samples,
    refuses: true,
    cost: 1,
};

fn decode(bytes: &[u8]) -> Outcome {
    let Ok((id, rest)) = log_entry::split(Bytes::copy_from_slice(bytes)) else {
        return Outcome::Refused;
    };
    let Ok(entry) = log_entry::decode(rest) else {
        return Outcome::Refused;
    };

    let again = log_entry::split(log_entry::encode(id, &entry))
        .map(|(id, rest)| (id, log_entry::decode(rest)));
    assert_eq!(again, Ok((id, Ok(entry.clone()))));

    if !passes(&entry) {
        return Outcome::Refused;
    }
    match applied_and_read_back(&entry) {
        Ok(()) => Outcome::Accepted,
        Err(e) => unreachable!("the store fails on a valid entry: {e}: {entry:?}"),
    }
}

/// Runs the checks that a server makes before it proposes an entry.
fn passes(entry: &LogEntry) -> bool {
    match &entry.op {
        Some(Op::Put(put)) => check::put(put).is_ok(),
        Some(Op::DeleteRange(delete)) => check::delete_range(delete).is_ok(),
        Some(Op::Txn(txn)) => check::txn(txn, check::MAX_TXN_OPS).is_ok(),
        // The server has chosen an id and raised the TTL.
        Some(Op::LeaseGrant(grant)) => grant.id != 0 && grant.ttl > 0,
        // These skip revisions.
        Some(Op::BeginEpoch(begin)) => !begin.skips,
        Some(Op::BeginLineage(begin)) => begin.bump_unix_ms.is_none(),
        _ => true,
    }
}

/// Applies the entry, simulates a crash, and reopens the store. The content must be the same.
fn applied_and_read_back(entry: &LogEntry) -> Result<(), Error> {
    let disk = Disk::new();
    let store = store::open(&disk)?;
    store::fill(&store)?;
    let before = store.view();

    let index = before.applied().index + 1;
    let outcomes = store.apply(std::slice::from_ref(entry), LogPosition { term: 1, index })?;
    let after = VisibleStoreContent::of(&store.view())?;

    assert!(
        [0, 1].contains(&(after.revision.get() - before.revision().get())),
        "an entry creates at most one revision"
    );
    if outcomes.iter().any(Result::is_err) {
        assert_eq!(
            after.revision,
            before.revision(),
            "a refused entry has no effect"
        );
    }

    disk.crash();
    assert_eq!(VisibleStoreContent::of(&store::open(&disk)?.view())?, after);
    Ok(())
}

/// Visible content of a store.
#[derive(Debug, PartialEq)]
struct VisibleStoreContent {
    revision: Revision,
    compacted: Option<Revision>,
    applied: LogPosition,
    keys: u64,
    logical_bytes: u64,
    hash: KvHash,
    leases: Vec<(LeaseId, i64, Option<i64>)>,
    attached: Vec<(Bytes, LeaseId)>,
    alarms: Vec<Alarm>,
}

impl VisibleStoreContent {
    fn of(view: &StateView) -> Result<VisibleStoreContent, Error> {
        let attached = view
            .attachments()
            .iter()
            .map(|(key, lease)| (key.clone(), lease));
        Ok(VisibleStoreContent {
            revision: view.revision(),
            compacted: view.compacted(),
            applied: view.applied(),
            keys: view.keys(),
            logical_bytes: view.logical_bytes(),
            hash: view.hash(Hashed::History(None))?,
            leases: sorted(
                view.leases()
                    .iter()
                    .map(|(id, lease)| (id, lease.ttl_seconds, lease.remaining_seconds)),
            ),
            attached: sorted(attached),
            alarms: view.all_alarms().collect(),
        })
    }
}

fn sorted<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut items: Vec<T> = items.collect();
    items.sort();
    items
}

fn operation(request: request_op::Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// Returns a transaction with a compare and every kind of operation.
fn sample_txn() -> TxnRequest {
    use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};

    let range = RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        ..Default::default()
    };
    let nested = TxnRequest {
        success: vec![operation(RequestPut(store::put("n", "6", 77)))],
        ..Default::default()
    };
    let delete = DeleteRangeRequest {
        key: "c".into(),
        ..Default::default()
    };

    TxnRequest {
        compare: vec![Compare {
            key: "a".into(),
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Value.into(),
            target_union: Some(compare::TargetUnion::Value("2".into())),
            ..Default::default()
        }],
        success: vec![
            operation(RequestRange(range)),
            operation(RequestTxn(nested)),
        ],
        failure: vec![operation(RequestDeleteRange(delete))],
    }
}

fn samples() -> Vec<Vec<u8>> {
    let delete = DeleteRangeRequest {
        key: "a".into(),
        range_end: "d".into(),
        prev_kv: true,
    };

    let ops = [
        Op::Put(store::put("a", "5", 0)),
        Op::Put(store::put("new", "5", 77)),
        Op::Put(store::put("new", "5", 78)),
        Op::DeleteRange(delete),
        Op::Txn(sample_txn()),
        Op::Compact(CompactionRequest {
            revision: 5,
            physical: true,
        }),
        Op::LeaseGrant(LeaseGrantRequest { id: 5, ttl: 10 }),
        Op::LeaseRevoke(LeaseRevokeRequest { id: 77 }),
        Op::LeaseCheckpoint(LeaseCheckpointRequest {
            checkpoints: vec![LeaseCheckpoint {
                id: 77,
                remaining_ttl: 30,
            }],
        }),
        Op::Relayed(Relayed {
            revision: 100,
            ..Relayed::default()
        }),
        store::alarm(),
        Op::Alarm(AlarmRequest {
            action: 2,
            member_id: 2,
            alarm: 1,
        }),
    ];
    ops.into_iter().map(encoded_entry).collect()
}

fn encoded_entry(op: Op) -> Vec<u8> {
    let id = ProposalId {
        member_id: 1,
        number: 2,
    };
    let entry = LogEntry {
        time_unix_ms: 1_790_000_000_001,
        user: "root".into(),
        op: Some(op),
        ..LogEntry::default()
    };
    log_entry::encode(id, &entry).to_vec()
}
