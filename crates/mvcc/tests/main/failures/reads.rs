//! Reads that fail while a group is evaluated: the store must remain unchanged and continue.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use bytes::Bytes;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_mvcc::engine::{
    Batch, Blob, BlobWriter, DamageSignal, Durability, Engine, EngineError, Family, Read, Scan,
    Sizes,
};
use stentor_mvcc::history::{self, Precision};
use stentor_mvcc::internal::{cost, work};
use stentor_mvcc::snapshot::{RestoreOptions, restore};
use stentor_mvcc::{CompactionStep, Error, Gap, Hashed, Missed};
use stentor_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, KeyInterval, Revision};

use super::{content, everything, options, put};
use crate::application::{self, Applied, Entry, Op, Outcome, Store};

/// An engine in which a single read fails.
struct Faulty {
    engine: MemoryEngine,
    /// Number of reads until the failure; negative if there is none.
    left: AtomicI64,
    panics: bool,
    /// While this is set, no blob can be read, even if it is open already.
    are_blobs_failing: Arc<AtomicBool>,
    /// While this is set, no space can be reclaimed and no blob removed.
    is_cleanup_failing: AtomicBool,
    /// Bytes that history seems to take beyond its entries, until they are reclaimed.
    garbage: AtomicU64,
}

impl Faulty {
    fn new(panics: bool) -> Arc<Faulty> {
        let engine = MemoryEngine::default();
        Arc::new(Faulty {
            engine,
            left: AtomicI64::new(-1),
            panics,
            are_blobs_failing: Arc::default(),
            is_cleanup_failing: AtomicBool::default(),
            garbage: AtomicU64::default(),
        })
    }

    fn clean_up(&self) -> Result<(), EngineError> {
        if self.is_cleanup_failing.load(Ordering::SeqCst) {
            return Err(EngineError::Io("simulated, during a cleanup".to_owned()));
        }
        Ok(())
    }

    fn read(&self) -> Result<(), EngineError> {
        if self.left.fetch_sub(1, Ordering::SeqCst) != 0 {
            return Ok(());
        }
        assert!(!self.panics, "simulated panic");
        Err(EngineError::Io("simulated, during a read".to_owned()))
    }
}

impl Read for Faulty {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.read()?;
        self.engine.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Scan<'_>, EngineError> {
        self.read()?;
        let scan = self.engine.scan(family, from, to)?;
        Ok(Box::new(scan.map(|entry| self.read().and(entry))))
    }
}

impl Engine for Faulty {
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        self.engine.write(batch, durability)
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.engine.sync()
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.engine.flush()
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engine.get_persisted(family, key)
    }

    fn view(&self) -> Box<dyn Read + '_> {
        self.engine.view()
    }

    fn reclaim(&self, family: Family, to: Option<&[u8]>) -> Result<(), EngineError> {
        self.clean_up()?;
        self.garbage.store(0, Ordering::SeqCst);
        self.engine.reclaim(family, to)
    }

    fn save_blob(&self, name: &str, write: &mut BlobWriter<'_>) -> Result<(), EngineError> {
        self.engine.save_blob(name, write)
    }

    fn load_blob(&self, name: &str) -> Result<Option<Box<dyn Blob>>, EngineError> {
        let Some(blob) = self.engine.load_blob(name)? else {
            return Ok(None);
        };
        let is_failing = self.are_blobs_failing.clone();
        Ok(Some(Box::new(FaultyBlob { blob, is_failing })))
    }

    fn blob_names(&self) -> Result<Vec<String>, EngineError> {
        self.engine.blob_names()
    }

    fn remove_blob(&self, name: &str) -> Result<(), EngineError> {
        self.clean_up()?;
        self.engine.remove_blob(name)
    }

    fn damage(&self) -> &DamageSignal {
        self.engine.damage()
    }

    fn sizes(&self) -> Result<Sizes, EngineError> {
        self.engine.sizes()
    }

    fn uncompressed_history_bytes(&self) -> Result<u64, EngineError> {
        Ok(self.sizes()?.total + self.garbage.load(Ordering::SeqCst))
    }
}

struct FaultyBlob {
    blob: Box<dyn Blob>,
    is_failing: Arc<AtomicBool>,
}

impl FaultyBlob {
    fn check(&self) -> io::Result<()> {
        if self.is_failing.load(Ordering::SeqCst) {
            return Err(io::Error::other("simulated, during a read"));
        }
        Ok(())
    }
}

impl io::Read for FaultyBlob {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.check()?;
        self.blob.read(buffer)
    }
}

impl Blob for FaultyBlob {
    fn size(&self) -> io::Result<u64> {
        self.blob.size()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.check()?;
        self.blob.read_exact_at(buffer, offset)
    }
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// Returns a group in which every kind of operation reads from history, at least for its response.
fn group() -> Vec<Op> {
    let compare = Compare {
        key: "b".into(),
        range_end: "f".into(),
        target: 3,
        result: 0,
        target_union: Some(TargetUnion::Value("1".into())),
    };

    vec![
        Op::Put(put("z", "0")),
        Op::Grant(9),
        Op::Put(PutRequest {
            lease: 9,
            prev_kv: true,
            ..put("a", "2")
        }),
        Op::Put(PutRequest {
            key: "b".into(),
            ignore_value: true,
            lease: 8,
            ..Default::default()
        }),
        Op::DeleteRange(delete_with_prev_kv("c")),
        Op::Txn(TxnRequest {
            compare: vec![compare],
            success: vec![
                op(Request::RequestPut(put("d", "2"))),
                op(Request::RequestRange(everything())),
                op(Request::RequestDeleteRange(delete_with_prev_kv("e"))),
            ],
            failure: vec![],
        }),
        Op::Compact(3),
        Op::Revoke(8),
    ]
}

fn delete_with_prev_kv(key: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.into(),
        prev_kv: true,
        ..Default::default()
    }
}

/// Formats pairs as `key=value`, separated by spaces.
fn line(pairs: &[KeyValue]) -> String {
    let pairs = pairs
        .iter()
        .map(|pair| format!("{}={}", pair.key.escape_ascii(), pair.value.escape_ascii()));
    pairs.collect::<Vec<_>>().join(" ")
}

/// Applies operations as one group. The reads for their responses are still outstanding.
fn apply(store: &Store, ops: Vec<Op>) -> Result<Vec<Outcome>, Error> {
    application::apply(
        store,
        &ops.into_iter()
            .map(|op| Entry {
                time_unix_ms: 1,
                op,
            })
            .collect::<Vec<_>>(),
    )
}

fn read(outcomes: Vec<Outcome>) -> Result<Vec<Applied>, Error> {
    application::read(outcomes)?
        .into_iter()
        .map(|outcome| Ok(outcome?))
        .collect()
}

fn execute(store: &Store, op: Op) -> Result<Applied, Error> {
    Ok(read(apply(store, vec![op])?)?.remove(0))
}

fn filled(engine: &Arc<Faulty>) -> Store {
    let store = Store::open_with(engine.clone(), options()).unwrap();
    execute(&store, Op::Grant(8)).unwrap();
    for key in ["a", "b", "c", "d", "e"] {
        execute(
            &store,
            Op::Put(PutRequest {
                lease: if key < "c" { 8 } else { 0 },
                ..put(key, "1")
            }),
        )
        .unwrap();
    }
    store
}

/// Checks for each read that its failure has no effect on the store.
fn leaves_no_trace(panics: bool) {
    let well = Faulty::new(false);
    let expected = read(apply(&filled(&well), group()).unwrap()).unwrap();
    let mut failed = 0;
    loop {
        let engine = Faulty::new(panics);
        let store = filled(&engine);
        let before = content(&store);
        let leases = store.published().extension.clone();
        let revision = store.view().revision();
        let hash = store.view().hash(Hashed::History(None)).unwrap();

        engine.left.store(failed, Ordering::SeqCst);
        match catch_unwind(AssertUnwindSafe(|| apply(&store, group()))) {
            // Every read has failed once.
            Ok(Ok(_)) => break,
            Ok(Err(error)) => assert!(
                matches!(error, Error::Engine(EngineError::Io(_))),
                "{error}"
            ),
            Err(_) => assert!(panics),
        }
        engine.left.store(-1, Ordering::SeqCst);
        failed += 1;

        assert_eq!(content(&store), before);
        assert_eq!(
            (
                store.view().revision(),
                store.view().hash(Hashed::History(None)).unwrap()
            ),
            (revision, hash)
        );
        assert_eq!(store.published().extension, leases);
        let responses = read(apply(&store, group()).unwrap()).unwrap();
        assert_eq!(responses, expected, "after read {failed} had failed");
        assert_eq!(content(&store), "a=2 d=2 z=0");
    }
    assert!(failed >= 3, "only {failed} reads");
}

#[test]
fn groups_with_a_failed_read_have_no_effect() {
    leaves_no_trace(false);
}

#[test]
fn groups_that_panic_have_no_effect() {
    leaves_no_trace(true);
}

/// Reading a large response must not delay other writes.
#[test]
fn reads_for_a_response_do_not_delay_the_writer() {
    let engine = Faulty::new(true);
    let store = filled(&engine);

    let sorted = RangeRequest {
        sort_order: 1,
        sort_target: 4,
        ..everything()
    };
    let txn = vec![
        op(Request::RequestPut(PutRequest {
            prev_kv: true,
            ..put("a", "2")
        })),
        op(Request::RequestRange(sorted)),
        op(Request::RequestDeleteRange(delete_with_prev_kv("b"))),
        op(Request::RequestRange(everything())),
    ];
    let ops = vec![
        Op::Txn(TxnRequest {
            success: txn,
            ..TxnRequest::default()
        }),
        Op::Put(PutRequest {
            prev_kv: true,
            ..put("a", "3")
        }),
        Op::DeleteRange(delete_with_prev_kv("c")),
    ];

    engine.left.store(0, Ordering::SeqCst);
    let outcomes = apply(&store, ops).unwrap();
    engine.left.store(-1, Ordering::SeqCst);
    assert_eq!(content(&store), "a=3 d=1 e=1");

    let responses = read(outcomes).unwrap();
    let [
        Applied::Txn(txn),
        Applied::Put(put),
        Applied::DeleteRange(delete),
    ] = &responses[..]
    else {
        panic!("{responses:?}")
    };
    let read: Vec<String> = txn
        .known()
        .responses
        .iter()
        .map(|op| match op.response.as_ref().unwrap() {
            Response::ResponsePut(put) => line(put.prev_kv.as_slice()),
            Response::ResponseRange(range) => line(&range.kvs),
            Response::ResponseDeleteRange(delete) => line(&delete.prev_kvs),
            Response::ResponseTxn(_) => unreachable!("there is none"),
        })
        .collect();

    // An operation sees the changes before it and none after it.
    assert_eq!(
        read,
        ["a=1", "b=1 c=1 d=1 e=1 a=2", "b=1", "a=2 c=1 d=1 e=1"]
    );
    assert_eq!(
        put.known().prev_kv.as_ref().map(|pair| &pair.value[..]),
        Some(&b"2"[..])
    );
    assert_eq!(line(&delete.known().prev_kvs), "c=1");
}

#[test]
fn compaction_keeps_records_of_unread_responses() {
    let engine = Faulty::new(false);
    let store = filled(&engine);
    let txn = TxnRequest {
        success: vec![
            op(Request::RequestRange(everything())),
            op(Request::RequestPut(put("a", "2"))),
        ],
        ..TxnRequest::default()
    };
    let outcomes = apply(&store, vec![Op::Txn(txn)]).unwrap();
    for key in ["a", "b", "c", "d", "e"] {
        execute(&store, Op::Put(put(key, "3"))).unwrap();
    }
    execute(&store, Op::Compact(store.view().revision().get())).unwrap();
    assert_eq!(store.compact_step(100).unwrap(), CompactionStep::Waiting);
    let Applied::Txn(response) = read(outcomes).unwrap().remove(0) else {
        panic!("it was a transaction")
    };
    let Some(Response::ResponseRange(range)) = &response.known().responses[0].response else {
        panic!("{response:?}")
    };
    assert!(
        range.kvs.len() == 5 && range.kvs.iter().all(|pair| pair.value == "1"),
        "{range:?}"
    );
    assert_ne!(store.compact_step(100).unwrap(), CompactionStep::Waiting);
}

/// Evaluating a transaction delays other writes, so the amount of data that it may read is limited.
#[test]
fn reads_to_evaluate_a_transaction_are_bounded() {
    const BYTES: usize = 4 << 20;
    let store = filled(&Faulty::new(false));
    let keys: Vec<String> = (0..17).map(|n| format!("large/{n:02}")).collect();
    for key in &keys {
        let value = vec![b'v'; BYTES].into();
        execute(
            &store,
            Op::Put(PutRequest {
                key: key.clone().into(),
                value,
                ..PutRequest::default()
            }),
        )
        .unwrap();
    }

    let compared = store.write(|group| group.txn(&compare_values("large/15", 1)));
    assert!(compared.unwrap().known().succeeded);
    store
        .write(|group| group.txn(&keep_values(&keys[..16])))
        .unwrap();

    let revision = store.view().revision();
    for refused in [
        compare_values("large0", 1),
        compare_values("large/08", 3),
        keep_values(&keys),
    ] {
        assert!(matches!(
            store.write(|group| group.txn(&refused)),
            Err(Error::Refused(EtcdError::TooManyOps))
        ));
    }
    assert_eq!(
        store.view().revision(),
        revision,
        "a refused transaction must have no effect"
    );
}

/// Returns a transaction that compares the values from `large/` to `end`, this many times.
fn compare_values(end: &'static str, times: usize) -> TxnRequest {
    let compare = Compare {
        key: "large/".into(),
        range_end: end.into(),
        target: CompareTarget::Value.into(),
        result: CompareResult::NotEqual.into(),
        target_union: Some(TargetUnion::Value("other".into())),
    };
    TxnRequest {
        compare: vec![compare; times],
        ..TxnRequest::default()
    }
}

/// Returns a transaction that puts the keys again with their old values.
fn keep_values(keys: &[String]) -> TxnRequest {
    let mut txn = TxnRequest::default();
    for key in keys {
        let keep = PutRequest {
            key: key.clone().into(),
            ignore_value: true,
            ..PutRequest::default()
        };
        txn.success.push(op(Request::RequestPut(keep)));
    }
    txn
}

#[test]
fn reclaiming_space_continues_after_a_failed_read() {
    let engine = Faulty::new(false);
    let store = filled(&engine);
    for value in ["2", "3"] {
        execute(&store, Op::Put(put("a", value))).unwrap();
    }
    execute(&store, Op::Compact(store.view().revision().get())).unwrap();
    let hash = store.view().hash(Hashed::History(None)).unwrap();
    let mut failed = 0;
    loop {
        // Fail the next read of the step each time.
        engine.left.store(failed, Ordering::SeqCst);
        match store.compact_step(2) {
            Ok(CompactionStep::Idle) => break,
            Ok(_) => {}
            Err(error) => assert!(
                matches!(error, Error::Engine(EngineError::Io(_))),
                "{error}"
            ),
        }
        failed += 1;
        assert!(failed < 100, "the operation never succeeds");
    }
    engine.left.store(-1, Ordering::SeqCst);
    assert_eq!(store.view().hash(Hashed::History(None)).unwrap(), hash);
    assert_eq!(content(&store), "a=3 b=1 c=1 d=1 e=1");
}

#[test]
fn failed_reads_affect_no_other_reads() {
    let engine = Faulty::new(false);
    let store = filled(&engine);
    let view = store.view();
    let all = |range: &dyn Fn() -> Result<(), Error>| {
        for read in 0..2 {
            engine.left.store(read, Ordering::SeqCst);
            assert!(
                matches!(range(), Err(Error::Engine(EngineError::Io(_)))),
                "read {read}"
            );
            range().unwrap();
        }
    };
    all(&|| view.range(&everything()).map(drop));
    all(&|| view.hash(Hashed::History(None)).map(drop));
    all(&|| view.hash(Hashed::Pairs(None)).map(drop));
    all(&|| {
        view.history(Revision::FIRST, view.revision())?
            .collect::<Result<Vec<_>, _>>()
            .map(drop)
    });
    all(&|| Store::open_with(engine.clone(), options()).map(drop));
    execute(&store, Op::Put(put("f", "1"))).unwrap();
}

#[test]
fn a_replica_knows_that_it_lacks_the_tombstones_that_could_not_be_sent() {
    for (is_failing, expected) in [(false, Missed::LastChanges), (true, Missed::Unknown)] {
        let engine = Faulty::new(false);
        let store = filled(&engine);
        execute(&store, Op::DeleteRange(delete_with_prev_kv("c"))).unwrap();
        let deleted = store.view().revision();
        for value in ["2", "3"] {
            execute(&store, Op::Put(put("d", value))).unwrap();
        }
        let compacted = store.view().revision();
        execute(&store, Op::Compact(compacted.get())).unwrap();
        store.finish_compactions().unwrap();

        engine.are_blobs_failing.store(is_failing, Ordering::SeqCst);
        let snapshot = store.replica_snapshot("test", &store.view(), Vec::new());
        let mut snapshot = snapshot.unwrap();
        let mut bytes = Vec::new();
        while let Some(chunk) = snapshot.next_chunk(1 << 20).unwrap() {
            bytes.extend(chunk);
        }

        let target = MemoryEngine::default();
        restore(&mut &bytes[..], &target, &RestoreOptions::default()).unwrap();
        let replica = stentor_mvcc::Store::open(target, options()).unwrap();
        assert_eq!(content(&replica), content(&store));

        let mut gap = Gap::new(KeyInterval::key("c"), deleted..compacted);
        let missed = replica.view().survey(&mut gap, usize::MAX).unwrap();
        assert_eq!(missed, Some(expected));
    }
}

#[test]
fn a_failed_rewrite_of_the_files_is_repeated_by_the_next_call() {
    let engine = Faulty::new(false);
    let store = filled(&engine);
    engine.garbage.store(1 << 30, Ordering::SeqCst);

    engine.is_cleanup_failing.store(true, Ordering::SeqCst);
    let failed = store.shrink_files();
    assert!(
        matches!(failed, Err(Error::Engine(EngineError::Io(_)))),
        "{failed:?}"
    );

    engine.is_cleanup_failing.store(false, Ordering::SeqCst);
    store.shrink_files().unwrap();
    assert_eq!(engine.garbage.load(Ordering::SeqCst), 0);
}

#[test]
fn a_file_of_tombstones_that_cannot_be_removed_is_left_to_the_next_compaction() {
    const UNUSED: &str = "tombstones-unused";

    let engine = Faulty::new(false);
    let store = filled(&engine);
    engine.save_blob(UNUSED, &mut |_| Ok(())).unwrap();

    for (key, is_failing) in [("c", true), ("d", false)] {
        engine
            .is_cleanup_failing
            .store(is_failing, Ordering::SeqCst);
        execute(&store, Op::DeleteRange(delete_with_prev_kv(key))).unwrap();
        execute(&store, Op::Put(put("e", "2"))).unwrap();
        let compacted = store.view().revision();
        execute(&store, Op::Compact(compacted.get())).unwrap();
        store.finish_compactions().unwrap();

        assert_eq!(store.compaction_finished(), compacted);
        assert_eq!(engine.load_blob(UNUSED).unwrap().is_some(), is_failing);
    }
}

#[test]
fn usage_fails_if_any_of_its_reads_fails() {
    let engine = Faulty::new(false);
    let store = filled(&engine);
    let view = store.view();

    for read in 0.. {
        engine.left.store(read, Ordering::SeqCst);
        let result = history::usage(&view, b"", Precision::Exact, 0, &[], &[]);
        if engine.left.load(Ordering::SeqCst) >= 0 {
            assert!(read > 0 && result.is_ok(), "read {read}: {result:?}");
            break;
        }

        assert!(
            matches!(
                result,
                Err(history::Error::Store(Error::Engine(EngineError::Io(_))))
            ),
            "read {read}: {result:?}"
        );
    }
}

#[test]
fn the_cost_of_a_write_assumes_that_unread_values_are_large() {
    let engine = Faulty::new(false);
    let store = filled(&engine);
    let view = store.view();
    let compare = Compare {
        key: "a".into(),
        range_end: "z".into(),
        target: CompareTarget::Value as i32,
        ..Default::default()
    };
    let txn = TxnRequest {
        compare: vec![compare],
        ..Default::default()
    };
    let known = cost::of_txn(&view, &txn);

    let beyond_limit = work::within(0, || cost::of_txn(&view, &txn));
    assert!(beyond_limit > 10 * known, "{beyond_limit}, {known}");

    engine.left.store(0, Ordering::SeqCst);
    let unreadable = cost::of_txn(&view, &txn);
    assert!(unreadable > 10 * known, "{unreadable}, {known}");
}
