//! Converts random stores to etcd's format and back, and reads databases that no version of etcd would write.

use std::io::Cursor;
use std::panic::catch_unwind;

use prost::Message;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use stentor_harness::settings::quick_or_ci;
use stentor_mvcc::Hashed;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::internal::{SnapshotContents, SnapshotItem};
use stentor_proto::Revision;
use stentor_proto::authpb::{Permission, User, UserAddOptions};
use stentor_proto::etcdserverpb::{
    AlarmMember, AlarmType, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest,
    AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest, DeleteRangeRequest,
    LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RequestOp, TxnRequest, request_op,
};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::storagepb::auth_change::Change;
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::storagepb::{AuthChange, AuthRecord, LeaseRecord, TableRows};

use crate::etcd_snapshot::bbolt::BboltWriter;
use crate::etcd_snapshot::schema::{
    ALARM, AUTH, AUTH_ENABLED, AUTH_REVISION, AUTH_USERS, CLUSTER, CLUSTER_VERSION, ChangeKey, KEY,
    LEASE, META, SCHEDULED_COMPACTION,
};
use crate::etcd_snapshot::{EtcdSnapshot, ImportError, KineKeys, Warning, export};
use crate::snapshot::{RestoreOptions, restore};
use crate::{ApplyResponse, StateStore, table_rows};

pub(crate) fn new_store() -> StateStore {
    StateStore::open(
        MemoryEngine::open(&Disk::new()).unwrap(),
        Default::default(),
    )
    .unwrap()
}

pub(crate) fn save(store: &StateStore) -> Vec<u8> {
    let mut snapshot = store.snapshot("test").unwrap();
    let mut bytes = Vec::new();
    while let Some(chunk) = snapshot.next_chunk(1 << 20).unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    bytes
}

fn load(snapshot: &[u8], options: &RestoreOptions) -> StateStore {
    let engine = MemoryEngine::open(&Disk::new()).unwrap();
    restore(&mut &*snapshot, &engine, options).unwrap();
    StateStore::open(engine, Default::default()).unwrap()
}

pub(crate) fn export_to_vec(snapshot: &[u8]) -> Vec<u8> {
    let mut database = Cursor::new(Vec::new());
    export(snapshot, &mut database).unwrap();
    database.into_inner()
}

/// Returns the leases, users and roles of a snapshot, without revisions that etcd doesn't store.
pub(crate) fn rows(snapshot: &[u8]) -> TableRows {
    let mut rows = TableRows::default();
    for content in SnapshotContents::open(snapshot).unwrap() {
        if let SnapshotItem::ExtensionRecord { key, value } = content.unwrap() {
            table_rows::add_record(&mut rows, &key, value).unwrap();
        }
    }
    rows.leases.sort_by_key(|lease| lease.id);
    for user in &mut rows.users {
        user.credentials_revision = 0;
        user.created_revision = 0;
    }
    rows.users
        .sort_by_key(|user| user.user.as_ref().map(|user| user.name.clone()));
    rows.auth = rows.auth.map(|auth| AuthRecord {
        enabled_at_revision: 0,
        ..auth
    });
    rows
}

/// Numbers of operations that had an effect.
#[derive(Debug, Default)]
pub(crate) struct Reached {
    deletes: u32,
    compactions: u32,
    checkpoints: u32,
    revoked: u32,
    with_users: u32,
    large_values: u32,
}

/// Applies a random operation.
pub(crate) fn change(store: &StateStore, rng: &mut StdRng, reached: &mut Reached) {
    let id = rng.random_range(1..6);
    let op = random_op(store, rng, id);

    reached.large_values += u32::from(matches!(&op, Op::Put(put) if put.value.len() > 10_000));
    let has_lease = store
        .view()
        .leases()
        .iter()
        .any(|(lease, _)| lease.get() == id);
    reached.checkpoints += u32::from(has_lease && matches!(op, Op::LeaseCheckpoint(_)));

    match store.execute(op) {
        Ok(ApplyResponse::DeleteRange(_)) => reached.deletes += 1,
        Ok(ApplyResponse::Compact(_)) => reached.compactions += 1,
        Ok(ApplyResponse::LeaseRevoke { .. }) => reached.revoked += 1,
        // Leases that exist or not, and compacted revisions.
        Ok(_) | Err(_) => {}
    }

    if rng.random_ratio(1, 20) {
        store.mvcc().compact_step(10).unwrap();
    }
}

/// Draws an operation. If it concerns a lease, that is the one with this id.
fn random_op(store: &StateStore, rng: &mut StdRng, id: i64) -> Op {
    match rng.random_range(0..20) {
        0 => Op::LeaseGrant(LeaseGrantRequest {
            id,
            ttl: rng.random_range(1..1000),
        }),
        1 if rng.random_ratio(1, 4) => Op::LeaseRevoke(LeaseRevokeRequest { id }),
        2 => {
            let checkpoints = vec![LeaseCheckpoint {
                id,
                remaining_ttl: 5,
            }];
            Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })
        }
        3 if rng.random_ratio(1, 5) => Op::Compact(CompactionRequest {
            revision: rng.random_range(1..=store.view().revision().get()),
            ..Default::default()
        }),
        4..7 => Op::DeleteRange(DeleteRangeRequest {
            key: random_key(rng).into(),
            ..Default::default()
        }),
        7 => {
            let mut txn = TxnRequest::default();
            for key in ["first", "second"] {
                let put = PutRequest {
                    key: key.into(),
                    ..random_put(store, rng)
                };
                let request = Some(request_op::Request::RequestPut(put));
                txn.success.push(RequestOp { request });
            }
            Op::Txn(txn)
        }
        _ => Op::Put(random_put(store, rng)),
    }
}

fn random_put(store: &StateStore, rng: &mut StdRng) -> PutRequest {
    let view = store.view();
    let leases: Vec<i64> = view.leases().iter().map(|(id, _)| id.get()).collect();
    let lease = match leases.choose(rng) {
        Some(lease) if rng.random_ratio(1, 3) => *lease,
        _ => 0,
    };

    let len = if rng.random_ratio(1, 50) {
        20_000
    } else {
        rng.random_range(0..100)
    };
    PutRequest {
        key: random_key(rng).into(),
        value: vec![rng.random(); len].into(),
        lease,
        ..Default::default()
    }
}

fn random_key(rng: &mut StdRng) -> String {
    format!("key {}", rng.random_range(0..30))
}

pub(crate) fn add_users(store: &StateStore) {
    let user = |name: &str, no_password| AuthUserAddRequest {
        name: name.to_owned(),
        hashed_password: if no_password {
            String::new()
        } else {
            "$2b$04$hash".to_owned()
        },
        options: Some(UserAddOptions { no_password }),
        ..Default::default()
    };
    let grant = |user: &str, role: &str| AuthUserGrantRoleRequest {
        user: user.to_owned(),
        role: role.to_owned(),
    };
    let perm = |key: &'static str| Permission {
        key: key.into(),
        range_end: "z".into(),
        perm_type: 2,
    };
    let allow = |key| AuthRoleGrantPermissionRequest {
        name: "reader".to_owned(),
        perm: Some(perm(key)),
    };

    for change in [
        Change::UserAdd(user("root", false)),
        Change::UserAdd(user("certificate", true)),
        Change::RoleAdd(AuthRoleAddRequest {
            name: "reader".to_owned(),
        }),
        Change::RoleGrantPermission(allow("b")),
        Change::RoleGrantPermission(allow("a")),
        Change::UserGrantRole(grant("root", "root")),
        Change::UserGrantRole(grant("root", "reader")),
        Change::UserGrantRole(grant("certificate", "reader")),
        Change::Enable(AuthEnableRequest {}),
    ] {
        store
            .execute(Op::Auth(AuthChange {
                change: Some(change),
            }))
            .unwrap();
    }
}

#[test]
fn stores_are_equal_after_moving_to_etcd_and_back() {
    let mut reached = Reached::default();
    for seed in 0..quick_or_ci(30, 60) {
        let mut rng = StdRng::seed_from_u64(seed);
        let store = new_store();
        if rng.random_ratio(1, 3) {
            add_users(&store);
            reached.with_users += 1;
        }
        for _ in 0..rng.random_range(0..400) {
            change(&store, &mut rng, &mut reached);
        }

        let original = save(&store);
        let etcd = EtcdSnapshot::open(Cursor::new(export_to_vec(&original))).unwrap();
        assert_eq!(etcd.warnings(), []);
        let converted = etcd.convert(Vec::new()).unwrap();
        let mut without_checkpoints = rows(&original);
        for lease in &mut without_checkpoints.leases {
            lease.remaining_seconds = 0;
        }
        assert_eq!(rows(&converted), without_checkpoints, "seed {seed}");

        let moved = load(&converted, &RestoreOptions::default());
        let old = store.view();
        let new = moved.view();
        assert_eq!(
            (old.revision(), old.compacted(), old.keys()),
            (new.revision(), new.compacted(), new.keys())
        );
        assert_eq!(
            old.hash(Hashed::History(None)).unwrap(),
            new.hash(Hashed::History(None)).unwrap(),
            "seed {seed}"
        );

        let mut at = old.compacted().unwrap_or(Revision::FIRST);
        while at <= old.revision() {
            assert_eq!(
                old.hash(Hashed::Pairs(Some(at))).unwrap(),
                new.hash(Hashed::Pairs(Some(at))).unwrap(),
                "seed {seed}, revision {at}"
            );
            at = at.next();
        }

        // Reclaiming the space of obsolete changes leaves the same history.
        drop((old, new));
        moved.mvcc().finish_compactions().unwrap();
        store.mvcc().finish_compactions().unwrap();
        assert_eq!(
            store.view().hash(Hashed::History(None)).unwrap(),
            moved.view().hash(Hashed::History(None)).unwrap(),
            "seed {seed}"
        );
        assert_eq!(
            store.view().logical_bytes(),
            moved.view().logical_bytes(),
            "seed {seed}"
        );
    }

    let Reached {
        deletes,
        compactions,
        checkpoints,
        revoked,
        with_users,
        large_values,
    } = reached;
    let all = [
        deletes,
        compactions,
        checkpoints,
        revoked,
        with_users,
        large_values,
    ];
    assert!(all.iter().all(|count| *count > 5), "{reached:?}");
}

#[test]
fn a_raised_revision_survives() {
    let store = new_store();
    store
        .execute(Op::Put(PutRequest {
            key: "k".into(),
            ..Default::default()
        }))
        .unwrap();
    for mark_compacted in [false, true] {
        let options = RestoreOptions {
            bump_revision: 1000,
            mark_compacted,
            ..Default::default()
        };
        let raised = load(&save(&store), &options);
        let etcd = EtcdSnapshot::open(Cursor::new(export_to_vec(&save(&raised)))).unwrap();
        let moved = load(
            &etcd.convert(Vec::new()).unwrap(),
            &RestoreOptions::default(),
        )
        .view();
        assert_eq!((moved.revision().get(), moved.keys()), (1002, 1));
        assert_eq!(moved.compacted(), raised.view().compacted());
    }
}

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

fn database(buckets: &[(&str, Pairs)]) -> Vec<u8> {
    let mut writer = BboltWriter::new(Cursor::new(Vec::new())).unwrap();
    for (name, pairs) in buckets {
        let mut bucket = writer.bucket(name).unwrap();
        pairs
            .iter()
            .for_each(|(key, value)| bucket.put(key, value).unwrap());
        bucket.finish().unwrap();
    }
    writer.finish().unwrap().into_inner()
}

fn open(buckets: &[(&str, Pairs)]) -> Result<EtcdSnapshot<Cursor<Vec<u8>>>, ImportError> {
    EtcdSnapshot::open(Cursor::new(database(buckets)))
}

fn change_key(revision: i64) -> Vec<u8> {
    ChangeKey {
        id: Revision::new(revision).unwrap().into(),
        is_delete: false,
    }
    .encode()
}

fn put_entry(revision: i64, lease: i64) -> (Vec<u8>, Vec<u8>) {
    let pair = KeyValue {
        key: format!("key {revision}").into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease,
        ..Default::default()
    };
    (change_key(revision), pair.encode_to_vec())
}

#[test]
fn keys_of_missing_leases_never_expire() {
    let lease = LeaseRecord {
        id: 7,
        ttl_seconds: 60,
        ..LeaseRecord::default()
    };
    let leases = vec![(7_i64.to_be_bytes().to_vec(), lease.encode_to_vec())];
    let history = vec![put_entry(2, 7), put_entry(3, -8), put_entry(4, 0)];
    let etcd = open(&[(KEY, history), (META, vec![]), (LEASE, leases)]).unwrap();
    assert_eq!(etcd.warnings(), [Warning::KeysWithoutLease(1)]);
    let view = load(
        &etcd.convert(Vec::new()).unwrap(),
        &RestoreOptions::default(),
    )
    .view();
    let lease_of = |key: &[u8]| view.pair_at(key, view.revision()).unwrap().unwrap().lease;
    assert_eq!(
        [lease_of(b"key 2"), lease_of(b"key 3"), lease_of(b"key 4")],
        [7, 0, 0]
    );
}

/// etcd has scheduled a compaction, but not deleted anything yet.
#[test]
fn scheduled_compactions_are_completed() {
    let history = vec![put_entry(2, 0), (change_key(9), vec![])];
    let etcd = open(&[
        (KEY, history),
        (META, vec![(SCHEDULED_COMPACTION.to_vec(), change_key(10))]),
    ])
    .unwrap();
    assert_eq!(
        (
            etcd.header().revision,
            etcd.header().compacted_revision,
            etcd.header().total_keys
        ),
        (10, 10, 1)
    );
}

#[test]
fn authentication_stays_on_whatever_its_revision_is() {
    for revision in [None, Some(0_u64), Some(1), Some(9)] {
        let mut auth = vec![(AUTH_ENABLED.to_vec(), vec![1])];
        auth.extend(revision.map(|n| (AUTH_REVISION.to_vec(), n.to_be_bytes().to_vec())));
        let etcd = open(&[(AUTH, auth), (KEY, vec![]), (META, vec![])]).unwrap();

        let options = RestoreOptions::default();
        let restored = load(&etcd.convert(Vec::new()).unwrap(), &options);
        let restored_again = load(&save(&restored), &options);
        assert!(restored_again.view().auth().is_enabled(), "{revision:?}");
    }
}

#[test]
fn a_role_root_that_etcd_may_overlook_is_left_out() {
    for (stored, imported) in [
        (["a", "b", "root"], &["a", "b", "root"][..]),
        (["root", "b", "a"], &["a", "b"]),
    ] {
        let user = User {
            name: "alice".into(),
            roles: stored.map(str::to_owned).into(),
            ..User::default()
        };
        let users = vec![(b"alice".to_vec(), user.encode_to_vec())];
        let etcd = open(&[(AUTH_USERS, users), (KEY, vec![]), (META, vec![])]).unwrap();
        assert_eq!(etcd.warnings().len(), stored.len() - imported.len());

        let snapshot = etcd.convert(Vec::new()).unwrap();
        let view = load(&snapshot, &RestoreOptions::default()).view();
        assert_eq!(view.auth().user("alice").unwrap().roles(), imported);
    }
}

#[test]
fn a_role_that_a_user_has_twice_is_imported_once() {
    let user = User {
        name: "alice".into(),
        roles: ["a", "b", "a"].map(str::to_owned).into(),
        ..User::default()
    };
    let users = vec![(b"alice".to_vec(), user.encode_to_vec())];
    let etcd = open(&[(AUTH_USERS, users), (KEY, vec![]), (META, vec![])]).unwrap();

    let snapshot = etcd.convert(Vec::new()).unwrap();
    let view = load(&snapshot, &RestoreOptions::default()).view();
    assert_eq!(view.auth().user("alice").unwrap().roles(), ["a", "b"]);
}

#[test]
fn corrupt_clusters_cause_a_warning() {
    let alarm = AlarmMember {
        member_id: 1,
        alarm: AlarmType::Corrupt.into(),
    };
    let alarms = vec![(alarm.encode_to_vec(), vec![])];
    let etcd = open(&[(KEY, vec![]), (META, vec![]), (ALARM, alarms)]).unwrap();
    assert_eq!(etcd.warnings(), [Warning::Corrupt]);
}

#[test]
fn foreign_databases_and_newer_versions_are_refused() {
    let version = |version: &str| {
        let cluster = vec![(CLUSTER_VERSION.to_vec(), version.as_bytes().to_vec())];
        open(&[(KEY, vec![]), (META, vec![]), (CLUSTER, cluster)])
            .map(|etcd| etcd.header().server_version.clone())
    };
    assert_eq!(version("3.4.0").unwrap(), "etcd 3.4.0");
    assert!(matches!(version("3.8.0"), Err(ImportError::TooNew(found)) if found == "3.8.0"));
    assert!(matches!(version("4.0.0"), Err(ImportError::TooNew(_))));
    assert!(matches!(version("new"), Err(ImportError::Damaged(_))));
    assert!(matches!(
        open(&[("logs", vec![])]),
        Err(ImportError::NotOfEtcd(KEY))
    ));
}

#[test]
fn damaged_databases_never_cause_a_panic() {
    let store = new_store();
    add_users(&store);
    let mut rng = StdRng::seed_from_u64(1);
    let mut reached = Reached::default();
    for _ in 0..100 {
        change(&store, &mut rng, &mut reached);
    }
    let database = export_to_vec(&save(&store));

    let mut accepted = 0;
    let mut refused = 0;
    let step = quick_or_ci(7, 1);
    for at in (0..database.len())
        .filter(|at| at % 4096 < 300 || at % 64 == 0)
        .step_by(step)
    {
        let mut damaged = database.clone();
        damaged[at] ^= 1 << (at % 8);
        match catch_unwind(|| import_and_use(damaged)) {
            Ok(Ok(())) => accepted += 1,
            Ok(Err(_)) => refused += 1,
            Err(_) => panic!("a change of byte {at} causes a panic"),
        }
    }

    assert!(
        accepted > 300 / step && refused > 300 / step,
        "{accepted} {refused}"
    );
}

/// Imports a database of etcd. If that succeeds, the result must be a usable store.
fn import_and_use(database: Vec<u8>) -> Result<(), ImportError> {
    let converted = EtcdSnapshot::open(Cursor::new(database))?.convert(Vec::new())?;

    let engine = MemoryEngine::open(&Disk::new()).unwrap();
    restore(&mut &converted[..], &engine, &RestoreOptions::default()).unwrap();
    let store = StateStore::open(engine, Default::default()).unwrap();
    store.view().hash(Hashed::History(None)).unwrap();
    Ok(())
}

#[test]
fn keys_of_kine_keep_their_revisions_and_ttls() {
    let pair = |key: &'static str, mod_revision, lease| KeyValue {
        key: key.into(),
        create_revision: 2,
        mod_revision,
        lease,
        ..KeyValue::default()
    };
    let keys = || {
        let mut keys = KineKeys::default();
        keys.add(vec![pair("a", 7, 60), pair("b", 3, 0)]);
        keys.add(vec![
            pair("b", 3, 0),
            pair("c", 5, 60),
            pair("compact_rev_key", 1, 0),
        ]);
        keys
    };

    assert_eq!(keys().count(), 4);
    assert!(
        keys().write(6, Vec::new()).is_err(),
        "a pair is newer than the list"
    );

    let snapshot = keys().write(7, Vec::new()).unwrap();
    assert_eq!(
        rows(&snapshot).leases,
        [LeaseRecord {
            id: 60,
            ttl_seconds: 60,
            ..LeaseRecord::default()
        }]
    );

    let store = load(&snapshot, &RestoreOptions::default());
    assert_eq!(store.view().revision().get(), 8);
    let header = EtcdSnapshot::open(Cursor::new(export_to_vec(&save(&store))))
        .unwrap()
        .header()
        .clone();
    assert_eq!(
        (
            header.revision,
            header.compacted_revision,
            header.total_keys
        ),
        (8, 8, 3)
    );
}
