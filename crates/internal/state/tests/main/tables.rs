//! Compares leases and alarms with a model, over random entries, crashes and snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use stentor_harness::settings;
use stentor_mvcc::engine::Durability;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::{LogPosition, Options};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseCheckpoint, LeaseCheckpointRequest,
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
};
use stentor_proto::storagepb::{LogEntry, log_entry::Op};
use stentor_proto::{EtcdError, Revision};
use stentor_state::snapshot::{RestoreOptions, restore};
use stentor_state::{Alarm, AlarmKind, ApplyResponse, Lease, SMALL_OVERWRITE_BYTES, StateStore};

use crate::snapshots::snapshot;

#[derive(Clone, Debug, Default)]
struct Model {
    /// Number of revisions with changes.
    changes: i64,
    /// The lease of each key, or 0.
    keys: BTreeMap<Bytes, i64>,
    leases: BTreeMap<i64, Lease>,
    alarms: BTreeSet<Alarm>,
    is_compacted: bool,
}

impl Model {
    fn revision(&self) -> Revision {
        Revision::new(1 + self.changes).unwrap()
    }

    /// Applies an operation. Returns its response, unless that comes from `stentor-mvcc`.
    fn apply(&mut self, op: &Op) -> Result<Option<ApplyResponse>, EtcdError> {
        self.check_alarms(op)?;

        Ok(Some(match op {
            Op::Put(put) => return self.put(put).map(|()| None),
            Op::Txn(txn) => {
                for put in puts(&txn.success) {
                    self.put(put)?;
                }
                return Ok(None);
            }
            Op::DeleteRange(delete) => {
                self.changes += i64::from(self.keys.remove(&delete.key).is_some());
                return Ok(None);
            }
            Op::Compact(_) if self.is_compacted => return Err(EtcdError::Compacted),
            Op::Compact(_) => {
                self.is_compacted = true;
                ApplyResponse::Compact(self.revision())
            }
            Op::LeaseGrant(grant) if self.leases.contains_key(&grant.id) => {
                return Err(EtcdError::LeaseExist);
            }
            Op::LeaseGrant(grant) => {
                self.leases.insert(
                    grant.id,
                    Lease {
                        ttl_seconds: grant.ttl,
                        remaining_seconds: None,
                    },
                );
                ApplyResponse::LeaseGrant(self.revision())
            }
            Op::LeaseRevoke(revoke) => {
                self.leases
                    .remove(&revoke.id)
                    .ok_or(EtcdError::LeaseNotFound)?;
                let before = self.keys.len();
                self.keys.retain(|_, lease| *lease != revoke.id);
                let deleted = (before - self.keys.len()) as u64;
                self.changes += i64::from(deleted > 0);
                ApplyResponse::LeaseRevoke {
                    revision: self.revision(),
                    deleted,
                }
            }
            Op::LeaseCheckpoint(request) => {
                for checkpoint in &request.checkpoints {
                    if let Some(lease) = self.leases.get_mut(&checkpoint.id) {
                        lease.remaining_seconds =
                            Some(checkpoint.remaining_ttl).filter(|seconds| *seconds != 0);
                    }
                }
                ApplyResponse::LeaseCheckpoint
            }
            Op::Alarm(request) => ApplyResponse::Alarm(self.alarm(request)),
            _ => unreachable!("members, users and relays have tests of their own"),
        }))
    }

    fn check_alarms(&self, op: &Op) -> Result<(), EtcdError> {
        let is_raised = |kind| self.alarms.iter().any(|alarm| alarm.kind == kind);
        let is_small = |put: &PutRequest| {
            !put.ignore_value
                && put.key.len() + put.value.len() <= SMALL_OVERWRITE_BYTES
                && self.keys.contains_key(&put.key)
        };
        let needs_space = match op {
            Op::Alarm(_) | Op::LeaseCheckpoint(_) => return Ok(()),
            Op::Put(put) => !is_small(put),
            Op::Txn(txn) => !puts(&txn.success)
                .into_iter()
                .chain(puts(&txn.failure))
                .all(is_small),
            other => matches!(other, Op::LeaseGrant(_)),
        };
        if is_raised(AlarmKind::Corrupt) {
            Err(EtcdError::Corrupt)
        } else if is_raised(AlarmKind::NoSpace) && needs_space {
            Err(EtcdError::NoSpace)
        } else {
            Ok(())
        }
    }

    fn put(&mut self, put: &PutRequest) -> Result<(), EtcdError> {
        if put.lease != 0 && !self.leases.contains_key(&put.lease) {
            return Err(EtcdError::LeaseNotFound);
        } else if put.ignore_value && !self.keys.contains_key(&put.key) {
            return Err(EtcdError::KeyNotFound);
        }
        self.keys.insert(put.key.clone(), put.lease);
        self.changes += 1;
        Ok(())
    }

    fn alarm(&mut self, request: &AlarmRequest) -> Vec<Alarm> {
        let kind =
            [None, Some(AlarmKind::NoSpace), Some(AlarmKind::Corrupt)][request.alarm as usize];
        let is_selected = |alarm: &Alarm| {
            kind.is_none_or(|kind| kind == alarm.kind)
                && [0, alarm.member_id].contains(&request.member_id)
        };
        match (
            request.action,
            kind.map(|kind| Alarm {
                member_id: request.member_id,
                kind,
            }),
        ) {
            (0, _) => self.alarms.iter().copied().filter(is_selected).collect(),
            (_, None) => Vec::new(),
            (1, Some(alarm)) => {
                self.alarms.insert(alarm);
                vec![alarm]
            }
            (_, Some(alarm)) => self.alarms.take(&alarm).into_iter().collect(),
        }
    }

    fn assert_equals(&self, store: &StateStore, seed: u64) {
        let view = store.view();
        assert_eq!(
            (view.revision(), view.keys()),
            (self.revision(), self.keys.len() as u64),
            "seed {seed}"
        );

        let leases: BTreeMap<_, _> = view
            .leases()
            .iter()
            .map(|(id, lease)| (id.get(), *lease))
            .collect();
        assert_eq!(leases, self.leases, "seed {seed}");
        assert_eq!(
            view.all_alarms().collect::<BTreeSet<_>>(),
            self.alarms,
            "seed {seed}"
        );

        let attached: BTreeMap<_, _> = view
            .attachments()
            .iter()
            .map(|(key, id)| (key.clone(), id.get()))
            .collect();
        let expected = self
            .keys
            .clone()
            .into_iter()
            .filter(|(_, lease)| *lease != 0)
            .collect();
        assert_eq!(attached, expected, "seed {seed}");
    }
}

/// Returns the puts of a branch, including nested ones.
fn puts(branch: &[RequestOp]) -> Vec<&PutRequest> {
    let puts = branch.iter().flat_map(|op| match &op.request {
        Some(Request::RequestPut(put)) => vec![put],
        Some(Request::RequestTxn(nested)) => puts(&nested.success),
        _ => Vec::new(),
    });
    puts.collect()
}

fn key(rng: &mut StdRng) -> Bytes {
    Bytes::from(*["a", "b", "c"].choose(rng).unwrap())
}

fn put(rng: &mut StdRng) -> PutRequest {
    let ignore_value = rng.random_bool(0.1);
    let len = if ignore_value {
        0
    } else {
        *[1, SMALL_OVERWRITE_BYTES - 1, SMALL_OVERWRITE_BYTES]
            .choose(rng)
            .unwrap()
    };
    let lease = *[0, 0, 1, -3].choose(rng).unwrap();
    PutRequest {
        key: key(rng),
        value: vec![0; len].into(),
        lease,
        ignore_value,
        ..Default::default()
    }
}

/// Returns a branch with at most one put, which may be nested.
fn branch(rng: &mut StdRng) -> Vec<RequestOp> {
    let request = match rng.random_range(0..4) {
        0 => return Vec::new(),
        1 => Request::RequestTxn(TxnRequest {
            success: branch(rng),
            ..Default::default()
        }),
        _ => Request::RequestPut(put(rng)),
    };
    vec![RequestOp {
        request: Some(request),
    }]
}

fn op(rng: &mut StdRng) -> Op {
    let id = *[1, -3].choose(rng).unwrap();
    match rng.random_range(0..20) {
        0..=4 => Op::Put(put(rng)),
        5..=7 => Op::Txn(TxnRequest {
            success: branch(rng),
            failure: branch(rng),
            ..Default::default()
        }),
        8 => Op::DeleteRange(DeleteRangeRequest {
            key: key(rng),
            ..Default::default()
        }),
        9 => Op::Compact(CompactionRequest {
            revision: 1,
            physical: false,
        }),
        10..=12 => Op::LeaseGrant(LeaseGrantRequest {
            id,
            ttl: rng.random_range(1..100),
        }),
        13 => {
            let checkpoints = vec![LeaseCheckpoint {
                id,
                remaining_ttl: rng.random_range(0..3),
            }];
            Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })
        }
        14 | 15 => Op::LeaseRevoke(LeaseRevokeRequest { id }),
        _ => Op::Alarm(AlarmRequest {
            // Raised alarms prevent most later operations, so clear them more often.
            action: *[0, 1, 2, 2, 2].choose(rng).unwrap(),
            member_id: rng.random_range(0..2),
            alarm: *[1, 1, 1, 2, 0].choose(rng).unwrap(),
        }),
    }
}

fn open(disk: &Disk) -> StateStore {
    let mut options = Options::default();
    options.durability = Durability::Buffered;
    StateStore::open(MemoryEngine::open(disk).unwrap(), options).unwrap()
}

/// Runs a case, and notes the situations that it reaches.
fn run(seed: u64, reached: &mut BTreeSet<String>) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut disk = Disk::new();
    let mut store = open(&disk);
    // The model after each entry.
    let mut past = vec![Model::default()];

    for _ in 0..40 {
        match rng.random_range(0..20) {
            0 => disk.write_back(),
            1 => {
                disk.crash();
                drop(store);
                store = open(&disk);
                let kept = store.view().applied().index as usize + 1;
                if kept < past.len() {
                    reached.insert("crash lost entries".to_owned());
                }
                past.truncate(kept);
            }
            2 => {
                disk = Disk::new();
                let engine = MemoryEngine::open(&disk).unwrap();
                restore(
                    &mut &snapshot(&store)[..],
                    &engine,
                    &RestoreOptions::default(),
                )
                .unwrap();
                store.replace(Arc::new(engine)).unwrap();
            }
            _ => {
                let ops: Vec<Op> = (0..rng.random_range(1..=3)).map(|_| op(rng)).collect();
                apply_group(&store, &ops, &mut past, reached, seed);
            }
        }

        past.last().unwrap().assert_equals(&store, seed);
    }
}

/// Applies operations to the store and to the model, and compares their outcomes.
fn apply_group(
    store: &StateStore,
    ops: &[Op],
    past: &mut Vec<Model>,
    reached: &mut BTreeSet<String>,
    seed: u64,
) {
    let entries: Vec<_> = ops
        .iter()
        .map(|op| LogEntry {
            op: Some(op.clone()),
            ..LogEntry::default()
        })
        .collect();
    let last = LogPosition {
        term: 1,
        index: (past.len() - 1 + ops.len()) as u64,
    };
    let outcomes = store.apply(&entries, last).unwrap();
    assert_eq!(outcomes.len(), ops.len());

    for (op, outcome) in ops.iter().zip(outcomes) {
        let mut model = past.last().unwrap().clone();
        let is_of_keys = matches!(op, Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_));
        let outcome = outcome.map(|response| (!is_of_keys).then_some(response));
        assert_eq!(outcome, model.apply(op), "seed {seed}: {op:?}");

        reached.insert(match outcome {
            Err(refusal) => format!("{refusal:?}"),
            Ok(Some(ApplyResponse::LeaseRevoke { deleted: 1.., .. })) => {
                "revoke with keys".to_owned()
            }
            Ok(Some(ApplyResponse::LeaseCheckpoint))
                if model.leases != past.last().unwrap().leases =>
            {
                "lease checkpointed".to_owned()
            }
            Ok(_) if matches!(op, Op::Put(_)) && !model.alarms.is_empty() => {
                "small overwrite".to_owned()
            }
            Ok(_) => "other".to_owned(),
        });
        past.push(model);
    }
}

#[test]
fn leases_and_alarms_agree_with_the_model() {
    let cases = settings::count("STENTOR_CASES", 300);
    let mut reached = BTreeSet::new();
    (settings::seed(1)..)
        .take(cases)
        .for_each(|seed| run(seed, &mut reached));
    let refusals = ["Corrupt", "NoSpace", "LeaseExist", "LeaseNotFound"];
    let effects = [
        "revoke with keys",
        "lease checkpointed",
        "small overwrite",
        "crash lost entries",
    ];
    let missing: Vec<_> = refusals
        .into_iter()
        .chain(effects)
        .filter(|name| !reached.contains(*name))
        .collect();
    assert!(
        cases < 200 || missing.is_empty(),
        "{cases} cases never reached {missing:?}"
    );
}
