//! Imports random histories in steps. An exported store stands in for etcd's database.

use std::io::Cursor;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stentor_harness::settings::quick_or_ci;
use stentor_mvcc::Hashed;
use stentor_mvcc::engine::memory::MemoryEngine;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, PutRequest};
use stentor_proto::storagepb::log_entry::Op;

use super::*;
use crate::StateStore;
use crate::etcd_snapshot::tests::{
    Reached, add_users, change, export_to_vec, new_store, rows, save,
};
use crate::etcd_snapshot::{EtcdDatabase, EtcdSnapshot, ImportError};

/// The database of etcd at some moment.
struct EtcdFile {
    bytes: Vec<u8>,
    target: ImportTarget,
}

impl EtcdFile {
    fn of(etcd: &StateStore) -> EtcdFile {
        let bytes = export_to_vec(&save(etcd));
        let mut database = EtcdDatabase::open(Cursor::new(&bytes)).unwrap();
        let target = ImportTarget {
            id: 7,
            applied_index: etcd.view().applied().index,
            extent: database.extent().unwrap(),
            rows: database.rows().unwrap(),
            pair_sum: None,
        };
        EtcdFile { bytes, target }
    }

    fn load(&self) -> Import {
        let mut snapshot = EtcdSnapshot::open(Cursor::new(&self.bytes)).unwrap();
        let engine = Arc::new(MemoryEngine::default());
        Import::load(engine, &self.target, snapshot.records().unwrap()).unwrap()
    }

    /// Returns the records that [`Import::append`] needs.
    fn changes_for(&self, import: &Import) -> Vec<Result<Record, ImportError>> {
        let mut database = EtcdDatabase::open(Cursor::new(&self.bytes)).unwrap();
        let newest = import.history().unwrap().revision;
        database.changes_from(newest).unwrap().collect()
    }

    fn append_to(&self, import: &mut Import) -> Result<(), UpdateError<ImportError>> {
        import.append(&self.target, self.changes_for(import).into_iter())
    }
}

fn complete(import: Import, predecessor_id: Option<u64>) -> StateStore {
    let cluster = MigratedCluster {
        identity: Identity::default(),
        members: Vec::new(),
        log_start: LogPosition { term: 1, index: 1 },
        predecessor_id,
    };
    import.complete(&cluster).unwrap();
    StateStore::open_shared(import.engine, Options::default()).unwrap()
}

fn put(etcd: &StateStore, key: &'static str, value: &str, lease: i64) {
    let request = PutRequest {
        key: key.into(),
        value: value.to_owned().into(),
        lease,
        ..PutRequest::default()
    };
    etcd.execute(Op::Put(request)).unwrap();
}

fn etcd_with(pairs: &[(&'static str, &str)]) -> StateStore {
    let etcd = new_store();
    for (key, value) in pairs {
        put(&etcd, key, value, 0);
    }
    etcd
}

fn history_hash(store: &StateStore) -> u32 {
    store.view().hash(Hashed::History(None)).unwrap().hash
}

#[test]
fn members_are_equal_whenever_they_were_prepared() {
    let mut compacted_meanwhile = 0;
    for seed in 0..quick_or_ci(20, 60) {
        let mut rng = StdRng::seed_from_u64(seed);
        let etcd = new_store();
        let mut imports = Vec::new();
        for _ in 0..3 {
            imports.push(EtcdFile::of(&etcd).load());
            for _ in 0..rng.random_range(0..100) {
                change(&etcd, &mut rng, &mut Reached::default());
            }
        }
        add_users(&etcd);
        etcd.finish_compactions().unwrap();

        let mut last = EtcdFile::of(&etcd);
        let whole = last.load();
        last.target.pair_sum = Some(whole.state().pair_sum);
        let whole = complete(whole, Some(1));
        imports.retain(|import| {
            last.target
                .extent
                .continues(import.history().unwrap().revision)
        });

        for mut import in imports {
            compacted_meanwhile +=
                u32::from(import.history().unwrap().compacted != last.target.extent.compacted);
            last.append_to(&mut import).unwrap();

            let member = complete(import, Some(1));
            assert!(member.index_checkpoint().is_some(), "seed {seed}");
            assert_eq!(
                member.view().checksum(),
                whole.view().checksum(),
                "seed {seed}"
            );
            assert_eq!(rows(&save(&member)), rows(&save(&whole)), "seed {seed}");
            assert_eq!(history_hash(&member), history_hash(&etcd), "seed {seed}");

            member.finish_compactions().unwrap();
            assert_eq!(history_hash(&member), history_hash(&etcd), "seed {seed}");
            assert_eq!(
                member.view().logical_bytes(),
                etcd.view().logical_bytes(),
                "seed {seed}"
            );
        }
    }
    assert!(compacted_meanwhile > 0);
}

#[test]
fn an_interrupted_update_can_be_repeated() {
    let etcd = etcd_with(&[("a", "1")]);
    let mut import = EtcdFile::of(&etcd).load();
    let prepared = import.state();
    put(&etcd, "a", &"x".repeat(BATCH_BYTES as usize), 0);
    put(&etcd, "a", "2", 0);
    let last = EtcdFile::of(&etcd);

    let mut changes = last.changes_for(&import);
    changes.push(Err(ImportError::Damaged("for the test".to_owned())));
    import
        .append(&last.target, changes.into_iter())
        .unwrap_err();
    let mut import = Import::open(import.engine).unwrap().unwrap();
    assert!(import.is_interrupted().unwrap());
    assert_eq!(import.state(), prepared);

    last.append_to(&mut import).unwrap();
    assert_eq!(import.state(), last.load().state());
}

#[test]
fn another_history_is_refused() {
    let own = EtcdFile::of(&etcd_with(&[("a", "1"), ("b", "1")]));

    // The last common revision shows the first difference, and only the sums show the others.
    let mut others = [
        &[("a", "1"), ("b", "2"), ("b", "3")][..],
        &[("a", "2"), ("b", "1")],
        &[("a", "2"), ("b", "1"), ("c", "1")],
    ]
    .map(|pairs| EtcdFile::of(&etcd_with(pairs)));
    for other in &mut others {
        other.target.pair_sum = Some(other.load().state().pair_sum);
        let outcome = other.append_to(&mut own.load());
        assert!(matches!(outcome, Err(UpdateError::Diverged)), "{outcome:?}");
    }
}

#[test]
fn a_key_that_outlives_its_lease_needs_a_new_import() {
    let etcd = new_store();
    etcd.execute(Op::LeaseGrant(LeaseGrantRequest { id: 5, ttl: 60 }))
        .unwrap();
    put(&etcd, "a", "1", 5);
    let mut file = EtcdFile::of(&etcd);
    let mut import = file.load();

    file.target.rows.leases.clear();
    let outcome = file.append_to(&mut import);
    assert!(matches!(outcome, Err(UpdateError::KeysWithoutLease)));
}

#[test]
fn only_a_migration_with_all_voters_continues_etcd() {
    let file = EtcdFile::of(&etcd_with(&[("a", "1")]));
    assert!(StateStore::open_shared(file.load().engine, Options::default()).is_err());

    let view = complete(file.load(), Some(9)).view();
    let predecessor = view.predecessor().unwrap();
    assert_eq!((predecessor.cluster_id, predecessor.revision), (9, 2));
    assert!(!view.awaits_lineage());

    let view = complete(file.load(), None).view();
    assert!(view.predecessor().is_none() && view.awaits_lineage() && view.lineage().needs_bump);
}
