//! A store that copies another one must equal it at every revision from its first list on, after any restart.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_mvcc::engine::memory::Disk;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
};
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::mvccpb::{Event, KeyValue};
use stentor_proto::storagepb::{Relayed, log_entry::Op};
use stentor_proto::{EtcdError, Revision};
use stentor_state::{ApplyResponse, StateStore, StateView};

use crate::{open, read_all, restored};

fn revision(n: i64) -> Revision {
    Revision::new(n).unwrap()
}

fn key(random: &mut StdRng) -> Vec<u8> {
    vec![b'a' + random.random_range(0..12)]
}

/// Changes the source in a random way.
fn change(source: &StateStore, random: &mut StdRng) {
    let lease = if random.random_bool(0.3) {
        random.random_range(1..4)
    } else {
        0
    };
    let put = PutRequest {
        key: key(random).into(),
        value: random.random::<u32>().to_string().into(),
        lease,
        ..PutRequest::default()
    };
    let delete = DeleteRangeRequest {
        key: key(random).into(),
        range_end: key(random).into(),
        ..DeleteRangeRequest::default()
    };

    let op = match random.random_range(0..10) {
        0..6 => Op::Put(put),
        6 => Op::DeleteRange(delete),
        7 => {
            let other = PutRequest {
                key: [&put.key[..], b"/2"].concat().into(),
                ..put.clone()
            };
            let puts = [other, put].map(|put| RequestOp {
                request: Some(Request::RequestPut(put)),
            });
            Op::Txn(TxnRequest {
                success: puts.into(),
                ..TxnRequest::default()
            })
        }
        8 => Op::DeleteRange(DeleteRangeRequest {
            key: put.key,
            ..DeleteRangeRequest::default()
        }),
        _ => {
            let id = random.random_range(1..4);
            source
                .execute(Op::LeaseRevoke(LeaseRevokeRequest { id }))
                .unwrap();
            Op::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })
        }
    };
    source.execute(op).unwrap();
}

fn pairs(view: &StateView, at: i64) -> Vec<KeyValue> {
    let all = RangeRequest {
        key: b"\0".as_ref().into(),
        range_end: b"\0".as_ref().into(),
        revision: at,
        ..Default::default()
    };
    view.range(&all).unwrap().kvs
}

/// Returns the changes of revisions `from` to `to` as a watcher gets them, with previous pairs.
fn events(view: &StateView, from: i64, to: i64) -> Vec<Event> {
    let history = view.history(revision(from), revision(to)).unwrap();
    let event = |record: stentor_mvcc::Record| {
        let pair = record.pair().unwrap();
        // A created key has no previous pair, and its last tombstone may be compacted.
        let is_new = pair.create_revision == pair.mod_revision;
        Event {
            r#type: if record.is_delete() {
                EventType::Delete
            } else {
                EventType::Put
            }
            .into(),
            kv: Some(pair),
            prev_kv: if is_new {
                None
            } else {
                view.pair_before(&record).unwrap()
            },
        }
    };
    history.map(|record| event(record.unwrap())).collect()
}

fn copy(relay: &StateStore, events: Vec<Event>, revision: i64, compacted: i64) {
    let events = events
        .into_iter()
        .map(|event| Event {
            prev_kv: None,
            ..event
        })
        .collect();
    let response = relay
        .execute(Op::Relayed(Relayed {
            revision,
            events,
            compacted,
            epochs: None,
        }))
        .unwrap();
    assert_eq!(response, ApplyResponse::Relayed(relay.view().revision()));
}

#[test]
fn a_relay_equals_its_source() {
    let mut deletes = 0;
    let mut leased = 0;
    let mut repeated = 0;
    let mut restarts = 0;
    let mut compactions = 0;

    for seed in 0..60 {
        let random = &mut StdRng::seed_from_u64(seed);
        let source = open(&Disk::new());
        for id in 1..4 {
            source
                .execute(Op::LeaseGrant(LeaseGrantRequest { id, ttl: 60 }))
                .unwrap();
        }
        for _ in 0..random.random_range(0..60) {
            change(&source, random);
        }

        let disk = Disk::new();
        let mut relay = open(&disk);
        let listed_at = copy_list(&source, &relay, random);

        for _ in 0..30 {
            for _ in 0..random.random_range(0..8) {
                change(&source, random);
            }
            let known = relay.view().revision().get();
            let newest = source.view().revision().get();

            // Sometimes entries are proposed again, which must not change anything.
            let repeats = random.random_bool(0.2);
            let from = if repeats {
                (known - 3).max(listed_at + 1)
            } else {
                known + 1
            };
            repeated += u32::from(repeats);
            if from <= newest {
                copy(&relay, events(&source.view(), from, newest), newest, 0);
            }

            if random.random_bool(0.2) {
                if random.random_bool(0.5) {
                    relay.checkpoint_index().unwrap();
                }
                drop(relay);
                relay = open(&disk);
                restarts += 1;
            }

            let view = relay.view();
            let oldest = view.compacted().unwrap().get();
            assert_eq!(view.revision().get(), newest, "seed {seed}");
            for at in oldest..=newest {
                assert_eq!(
                    pairs(&view, at),
                    pairs(&source.view(), at),
                    "seed {seed}, revision {at}"
                );
            }

            let ours = events(&view, oldest + 1, newest);
            let theirs = events(&source.view(), oldest + 1, newest);
            assert_eq!(ours, theirs, "seed {seed}");
            deletes += ours
                .iter()
                .filter(|event| event.r#type() == EventType::Delete)
                .count();
            leased += ours
                .iter()
                .filter(|event| event.kv.as_ref().unwrap().lease != 0)
                .count();

            if random.random_bool(0.1) && newest > oldest {
                relay
                    .compact(revision(random.random_range(oldest + 1..=newest)))
                    .unwrap();
                drop(view);
                relay.finish_compactions().unwrap();
                compactions += 1;
            }
        }
    }

    let reached = [deletes, leased, repeated as usize, restarts, compactions];
    assert!(reached.iter().all(|count| *count > 0), "{reached:?}");
}

/// Copies a list of the source's pairs to an empty relay, in several entries. Returns the list's revision.
fn copy_list(source: &StateStore, relay: &StateStore, random: &mut StdRng) -> i64 {
    let listed_at = source.view().revision().get();
    let mut list = pairs(&source.view(), 0);
    list.sort_by_key(|pair| pair.mod_revision);

    let mut revisions = list
        .chunk_by(|a, b| a.mod_revision == b.mod_revision)
        .peekable();
    while revisions.peek().is_some() {
        let count = random.random_range(1..5);
        let part: Vec<_> = revisions.by_ref().take(count).flatten().cloned().collect();
        let last = part.last().unwrap().mod_revision;
        let events = part.into_iter().map(|kv| Event {
            kv: Some(kv),
            ..Event::default()
        });
        copy(relay, events.collect(), last, 0);
    }

    copy(relay, Vec::new(), listed_at, listed_at);
    listed_at
}

#[test]
fn a_relay_refuses_changes_of_its_own() {
    let relay = open(&Disk::new());
    let pair = KeyValue {
        key: "k".into(),
        create_revision: 5,
        mod_revision: 9,
        version: 3,
        lease: 7,
        ..Default::default()
    };
    copy(
        &relay,
        vec![Event {
            kv: Some(pair),
            ..Event::default()
        }],
        9,
        0,
    );

    let put = PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    };
    let compact = Op::Compact(CompactionRequest {
        revision: 9,
        ..CompactionRequest::default()
    });
    // A compaction would mark an incomplete copy as complete.
    assert!(matches!(
        relay.execute(compact.clone()),
        Err(stentor_mvcc::Error::Refused(EtcdError::NotLeader))
    ));

    copy(&relay, Vec::new(), 10, 9);
    assert!(matches!(
        relay.execute(compact),
        Err(stentor_mvcc::Error::Refused(EtcdError::Compacted))
    ));

    for op in [
        Op::Put(put),
        Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 }),
    ] {
        let refused = relay.execute(op).unwrap_err();
        assert!(
            matches!(refused, stentor_mvcc::Error::Refused(EtcdError::NotLeader)),
            "{refused}"
        );
    }
    assert!(relay.view().is_relay());

    // A snapshot contains the keys of unknown leases, and remains a relay.
    let restored = restored(&read_all(relay.snapshot("test").unwrap())).view();
    assert!(restored.is_relay());
    assert_eq!(pairs(&restored, 0), pairs(&relay.view(), 0));
}

#[test]
fn a_store_with_keys_of_its_own_does_not_become_a_relay() {
    let store = open(&Disk::new());
    let put = PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    };
    store.execute(Op::Put(put)).unwrap();

    let relayed = Relayed {
        revision: 9,
        ..Relayed::default()
    };
    assert!(matches!(
        store.execute(Op::Relayed(relayed)),
        Err(stentor_mvcc::Error::Refused(EtcdError::Corrupt))
    ));
    assert!(!store.view().is_relay());
    assert_eq!(store.view().revision(), revision(2));
}
