//! Consistency of store and log: which entries are applied again after a crash, and which combinations are refused.

use std::sync::Arc;
use std::time::Duration;
use stentor_state::StateStore;

use bytes::Bytes;
use parking_lot::Mutex;
use stentor_harness::disk::FaultyDisk;
use stentor_harness::in_process::Disks;
use stentor_mvcc::check::MAX_NESTED_TXNS;
use stentor_mvcc::engine::memory::{self, MemoryEngine};
use stentor_mvcc::engine::{Engine, EngineError};
use stentor_mvcc::{Hashed, KvHash, LogPosition, Options};
use stentor_node::{Damage, Halt, Received, StartError, Storage};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{AlarmRequest, AlarmType, DeleteRangeRequest, TxnRequest};
use stentor_proto::log_entry::LogEntryError;
use stentor_proto::storagepb::log_entry::Op;
use stentor_proto::storagepb::{Identity, MemberRecord};
use stentor_raft::log::{self, Durability, EntryKind, HardState, Log, RaftLogEntry, ReadOnlyLog};
use stentor_server::config::Config;
use stentor_server::member::Member;
use tokio::time::Instant;

use crate::harness::{Setup, TestMember, compact_at, put, put_with_lease, refused, txn_of, until};

fn start(storage: Storage) -> Result<Member, StartError> {
    Member::new(
        storage,
        &Config::from_flags(&[]).unwrap(),
        Setup::new(&[]).environment(),
    )
}

/// Returns the error of a member that doesn't start on these disks.
fn refusal(disks: &Disks) -> StartError {
    match start(disks.storage().unwrap()) {
        Ok(_) => panic!("it starts"),
        Err(error) => error,
    }
}

fn hash_of(server: &TestMember) -> KvHash {
    server.node.view().hash(Hashed::History(None)).unwrap()
}

/// The disk of the store has lost everything. All entries are applied again, with the same result.
#[tokio::test(start_paused = true)]
async fn a_lost_store_is_rebuilt_from_the_log() {
    let server = TestMember::start(&[]).await;
    for n in 0..50 {
        server.put(&format!("k{n:02}"), format!("{n}")).await;
    }
    let range = DeleteRangeRequest {
        key: "k10".into(),
        range_end: "k20".into(),
        prev_kv: false,
    };
    server.kv().delete_range(range).await.unwrap();

    server.grant(7, 100).await;
    server
        .kv()
        .put(put_with_lease("leased", "v", 7))
        .await
        .unwrap();
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 3,
        alarm: AlarmType::Corrupt.into(),
    };
    server.maintenance().alarm(alarm).await.unwrap();

    let before = server.node.view();
    let hash = hash_of(&server);
    let applied = before.applied();
    let persisted = server.node.store().persisted_position().unwrap();
    assert_eq!(
        persisted,
        LogPosition { term: 1, index: 1 },
        "nothing of it is on disk yet"
    );
    let term = server.node.leadership.term();

    let server = server.crash().await;
    let after = server.node.view();
    assert_eq!(
        (after.revision(), after.keys()),
        (before.revision(), before.keys())
    );
    assert_eq!(hash_of(&server), hash);
    assert_eq!(after.leases().iter().count(), 1);
    assert_eq!(after.all_alarms().count(), 1);
    // The election has added its own entry, and that of the epoch.
    assert_eq!(
        after.applied(),
        LogPosition {
            term: term + 1,
            index: applied.index + 2
        }
    );
    assert_eq!(server.node.leadership.term(), term + 1);
}

/// Regardless of what was on disk when the power failed, each entry is applied once.
#[tokio::test(start_paused = true)]
async fn the_log_is_replayed_from_the_stores_position() {
    let mut server = TestMember::start(&[]).await;
    for round in 0..8 {
        for n in 0..round * 3 {
            server.put(&format!("{n}"), format!("{round}")).await;
            if n % 4 == round % 4 {
                server.node.store().flush().unwrap();
            }
        }
        let revision = server.revision();
        let hash = hash_of(&server);
        server = server.crash().await;
        assert_eq!(
            (server.revision(), hash_of(&server)),
            (revision, hash),
            "round {round}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_whose_log_is_missing_is_not_served() {
    let server = TestMember::start(&[]).await;
    server.put("k", "v").await;
    let disks = server.disks().clone();
    server.stop().await;
    disks.engine().write_back();
    let without = Disks::of(disks.engine(), Default::default());
    let error = refusal(&without);
    assert!(
        matches!(error, StartError::Damaged(Damage::LogMissing)),
        "{error}"
    );
}

/// The log is older than the store, so it lacks acknowledged entries and must not be continued.
#[tokio::test(start_paused = true)]
async fn a_log_that_ends_before_the_store_is_refused() {
    let server = TestMember::start(&[]).await;
    server.put("k", "1").await;
    let disks = server.disks().clone();
    let old = disks.log.copy();
    server.put("k", "2").await;
    server.node.store().flush().unwrap();
    server.stop().await;
    disks.engine().write_back();
    let error = refusal(&Disks::of(disks.engine(), old));
    assert!(
        matches!(&error, StartError::Damaged(Damage::StoreOutsideLog { .. })),
        "{error}"
    );
}

/// The first attempt must not leave a store behind that makes the second one look like a first start.
#[tokio::test(start_paused = true)]
async fn a_log_whose_store_is_missing_is_refused() {
    let server = TestMember::start(&[]).await;
    let without = Disks::of(memory::Disk::new(), server.log().clone());
    server.stop().await;
    for _ in 0..2 {
        let error = refusal(&without);
        assert!(
            matches!(error, StartError::Damaged(Damage::StoreMissing)),
            "{error}"
        );
    }
}

/// A restored store would otherwise apply all entries after the backup again, including the ones it was restored to
/// undo.
#[tokio::test(start_paused = true)]
async fn a_log_that_does_not_belong_to_the_store_is_refused() {
    let server = TestMember::start(&[]).await;
    server.put("k", "1").await;
    let log = server.disks().log.clone();

    let restored = Disks::new();
    let store = StateStore::open(
        MemoryEngine::open(&restored.engine()).unwrap(),
        Options::default(),
    )
    .unwrap();
    let applied = server.node.view().applied();
    store.apply(&[], applied).unwrap();
    drop(store);

    server.put("k", "2").await;
    server.stop().await;
    restored.engine().write_back();

    let error = refusal(&Disks::of(restored.engine(), log));
    assert!(
        matches!(error, StartError::Damaged(Damage::ForeignLog)),
        "{error}"
    );
}

/// The log may extend from the position of the store to later entries.
#[tokio::test(start_paused = true)]
async fn the_log_of_another_member_is_refused() {
    let server = TestMember::start(&[]).await;
    let other = TestMember::start(&[]).await;
    let disks = server.disks().clone();
    let log = other.disks().log.clone();
    for server in [server, other] {
        server.put("k", "v").await;
        server.stop().await;
    }
    disks.engine().write_back();
    let exchanged = Disks::of(disks.engine(), log);
    let error = refusal(&exchanged);
    assert!(
        matches!(error, StartError::Damaged(Damage::ForeignLog)),
        "{error}"
    );
}

/// Received stores. `find` returns the last one first.
struct Several(Mutex<Vec<memory::Disk>>);

impl Received for Several {
    fn begin(&self) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(MemoryEngine::open(&memory::Disk::new())?))
    }

    fn find(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        let found = self.0.lock().last().map(MemoryEngine::open).transpose()?;
        Ok(found.map(|engine| Arc::new(engine) as Arc<dyn Engine>))
    }

    fn adopt(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn reject(&self) {
        self.0.lock().pop();
    }

    fn tidy(&self) {}
}

/// Returns a disk with a store that has applied the log up to this index.
fn received_store(members: &[MemberRecord], identity: &Identity, index: u64) -> memory::Disk {
    let disk = memory::Disk::new();
    let store = StateStore::open(MemoryEngine::open(&disk).unwrap(), Options::default()).unwrap();
    store.set_members(members).unwrap();
    store.set_identity(identity).unwrap();
    store.apply(&[], LogPosition { term: 2, index }).unwrap();
    disk.write_back();
    disk
}

/// The member has ended after the log was reset to a received store, and before this store became the current one.
#[tokio::test(start_paused = true)]
async fn the_received_store_that_matches_the_log_is_used() {
    let server = TestMember::start(&[]).await;
    let disks = server.disks().clone();
    let identity = *server.node.identity();
    let members: Vec<_> = server.node.view().members().iter().cloned().collect();
    server.stop().await;
    disks.engine().write_back();

    let mut log = Log::open(Arc::new(disks.log.clone()), Default::default())
        .unwrap()
        .unwrap();
    let hard_state = HardState {
        commit: 1_000,
        ..log.hard_state()
    };
    log.reset(
        LogPosition {
            term: 2,
            index: 1_000,
        },
        hard_state,
    )
    .unwrap();
    drop(log);

    let stores = [300, 1_000, 500].map(|index| received_store(&members, &identity, index));
    let several = Several(Mutex::new(stores.into()));
    let server = start(Storage {
        received: Arc::new(several),
        ..disks.storage().unwrap()
    })
    .unwrap();
    assert_eq!(
        server.node.view().applied().index,
        1_003,
        "the entries of the election, the version and the epoch"
    );
}

/// Returns a transaction with a put inside this number of nested transactions.
fn nested(levels: usize) -> TxnRequest {
    let mut txn = txn_of(Request::RequestPut(put("k", "v")));
    for _ in 0..levels {
        txn = txn_of(Request::RequestTxn(txn));
    }
    txn
}

/// Checks that members can decode any accepted request from the log, also after a restart.
#[tokio::test(start_paused = true)]
async fn the_most_deeply_nested_transaction_is_applied_from_the_log() {
    let server = TestMember::start(&[]).await;

    refused(
        server.kv().txn(nested(MAX_NESTED_TXNS + 1)).await,
        EtcdError::TooManyOps,
    );
    server.kv().txn(nested(MAX_NESTED_TXNS)).await.unwrap();

    let server = server.crash().await;
    assert_eq!(server.list("k").await.kvs.len(), 1);
}

/// A restored store has no log, so the member creates one.
#[tokio::test(start_paused = true)]
async fn a_store_without_a_log_gets_one() {
    let disks = Disks::new();
    let store = StateStore::open(
        MemoryEngine::open(&disks.engine()).unwrap(),
        Options::default(),
    )
    .unwrap();
    store
        .set_members(&[MemberRecord {
            id: 6,
            ..MemberRecord::default()
        }])
        .unwrap();
    store
        .set_identity(&Identity {
            cluster_id: 5,
            member_id: 6,
            ..Identity::default()
        })
        .unwrap();

    for n in 0..10 {
        store.execute(Op::Put(put(&format!("{n}"), "v"))).unwrap();
    }
    let revision = store.view().revision();
    let position = store.view().applied();
    drop(store);
    disks.engine().write_back();

    let server = Setup::on_disks(disks, &[]).start().await;
    assert_eq!(server.revision(), revision.get());
    assert_eq!(
        (
            server.node.identity().cluster_id,
            server.node.identity().member_id
        ),
        (5, 6)
    );
    assert_eq!(
        server.node.view().applied().index,
        position.index + 3,
        "the entries of the election, the version and the epoch"
    );

    server.put("more", "v").await;
    let server = server.crash().await;
    assert_eq!(
        (server.node.view().keys(), server.revision()),
        (11, revision.get() + 1)
    );
}

/// An entry of a later version stops the member. If it skipped the entry, its data would differ from other members.
#[tokio::test(start_paused = true)]
async fn unreadable_log_entries_are_never_skipped() {
    let server = TestMember::start(&[]).await;
    server.put("k", "v").await;
    let disks = server.disks().clone();
    server.stop().await;
    disks.engine().write_back();

    let mut log = Log::open(Arc::new(disks.log.clone()), Default::default())
        .unwrap()
        .unwrap();
    let last = log.last();
    let position = LogPosition {
        index: last.index + 1,
        ..last
    };
    let data = Bytes::from_static(&[9, 1, 2, 3]);
    let entry = RaftLogEntry {
        position,
        kind: EntryKind::Normal,
        context: Bytes::new(),
        data,
    };
    log.append(None, &[entry], Durability::Synced).unwrap();
    drop(log);

    for _ in 0..2 {
        let error = refusal(&disks);
        assert!(
            matches!(
                &error,
                StartError::Halted(Halt::Entry(LogEntryError::TooNew(9)))
            ),
            "{error}"
        );
        assert!(error.to_string().contains("run a newer version"), "{error}");
    }
}

const WRITES: u64 = 1_000;

/// Creates the disk of a log after several writes, when all but the newest entries were deleted.
async fn log_after_writes(flags: &[&str]) -> FaultyDisk {
    let flags = [
        &["--snapshot-count=100", "--snapshot-catchup-entries=50"][..],
        flags,
    ]
    .concat();
    let server = TestMember::start(&flags).await;

    let begun = Instant::now();
    let mut kv = server.kv();
    for n in 0..WRITES {
        kv.put(put("k", format!("{n}"))).await.unwrap();
    }
    until(|| server.node.leadership.log_start() + 150 >= WRITES).await;
    assert!(
        begun.elapsed() < Duration::from_millis(500),
        "it waits for a timer: {:?}",
        begun.elapsed()
    );

    let log = server.log().copy();
    let server = server.crash().await;
    assert_eq!(server.revision(), 1 + WRITES as i64);
    log
}

#[tokio::test(start_paused = true)]
async fn log_entries_are_deleted_as_soon_as_enough_are_applied() {
    let log = Log::open(Arc::new(log_after_writes(&[]).await), Default::default())
        .unwrap()
        .unwrap();
    assert!(log.start().index + 150 >= WRITES, "{:?}", log.start());
}

/// The entries of a follower contain up to a megabyte of changes each, so their number says little about their size.
#[tokio::test(start_paused = true)]
async fn a_log_in_memory_does_not_keep_a_second_copy_of_the_data() {
    let server = TestMember::start(&["relay", "--source=source:1"]).await;
    for n in 0..20 {
        server.put(&format!("{n}"), vec![b'v'; 1 << 20]).await;
    }
    until(|| file_bytes(server.log()) < 8 << 20).await;
}

fn file_bytes(log: &dyn log::LogDisk) -> u64 {
    log.list()
        .unwrap()
        .iter()
        .map(|name| log.open(name).unwrap().bytes().unwrap())
        .sum()
}

#[tokio::test(start_paused = true)]
async fn the_log_shrinks_with_the_store_even_if_nothing_more_is_written() {
    let mut setup = Setup::new(&[]);
    // A member in memory has small log segments.
    setup.config.node.is_in_memory = true;
    let server = setup.start().await;
    for _ in 0..20 {
        server.put("k", vec![b'v'; 1 << 20]).await;
    }

    // The reader delays the compaction until after the last flush.
    let reader = server.node.view();
    server
        .kv()
        .compact(compact_at(server.revision()))
        .await
        .unwrap();
    until(|| server.node.store().persisted_position().unwrap() == server.node.view().applied())
        .await;
    assert!(file_bytes(server.log()) > 20 << 20);

    drop(reader);
    until(|| file_bytes(server.log()) < 8 << 20).await;
}

#[tokio::test(start_paused = true)]
async fn keep_log_preserves_the_files_of_deleted_entries() {
    let log = ReadOnlyLog::open(Arc::new(log_after_writes(&["--keep-log"]).await))
        .unwrap()
        .unwrap();
    // The initial membership counts as the first entry.
    let spans: Vec<_> = log
        .spans()
        .iter()
        .map(|span| (span.first(), span.last() > WRITES))
        .collect();
    assert_eq!(spans, [(2, true)]);
}
