//! What snapshots contain besides the keys, and the bytes of everything that is stored.

use std::io::Read;

use stentor_mvcc::Options;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::snapshot::RestoreError;
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::{
    AlarmRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest,
};
use stentor_proto::storagepb::{BeginLineage, Identity, log_entry::Op};
use stentor_state::snapshot::{RestoreOptions, restore};
use stentor_state::{StateStore, set_identity};

use crate::{read_all, restored};

fn engine() -> MemoryEngine {
    MemoryEngine::open(&Disk::new()).unwrap()
}

fn filled() -> StateStore {
    let mut options = Options::default();
    options.wall_clock = || 1_800_000_000_000;
    let store = StateStore::open(engine(), options).unwrap();
    let identity = Identity {
        cluster_id: 1,
        member_id: 2,
        ..Identity::default()
    };
    store.set_identity(&identity).unwrap();

    store
        .execute(Op::LeaseGrant(LeaseGrantRequest { id: -9, ttl: 60 }))
        .unwrap();
    for (key, lease) in [("a", 0), ("b", 0), ("a", -9), ("c", 0)] {
        store
            .execute(Op::Put(PutRequest {
                key: key.into(),
                value: "v".into(),
                lease,
                ..Default::default()
            }))
            .unwrap();
    }

    store
        .execute(Op::DeleteRange(DeleteRangeRequest {
            key: "b".into(),
            ..Default::default()
        }))
        .unwrap();
    store.compact(Revision::new(4).unwrap()).unwrap();

    store
        .execute(Op::Alarm(AlarmRequest {
            action: 1,
            member_id: 2,
            alarm: 1,
        }))
        .unwrap();
    store
}

pub(crate) fn snapshot(store: &StateStore) -> Vec<u8> {
    read_all(store.snapshot("0.1.0").unwrap())
}

#[test]
fn the_identity_is_not_part_of_a_snapshot() {
    let snapshot = snapshot(&filled());
    for own in [
        None,
        Some(Identity {
            cluster_id: 7,
            member_id: 8,
            ..Identity::default()
        }),
    ] {
        let engine = engine();
        own.iter()
            .for_each(|own| set_identity(&engine, own).unwrap());
        restore(&mut &snapshot[..], &engine, &RestoreOptions::default()).unwrap();
        let again = restore(&mut &snapshot[..], &engine, &RestoreOptions::default()).unwrap_err();
        assert!(matches!(again, RestoreError::NotEmpty), "{again}");
        assert_eq!(
            StateStore::open(engine, Options::default())
                .unwrap()
                .identity()
                .unwrap(),
            own
        );
    }
}

#[test]
fn only_snapshots_between_members_have_the_lineage() {
    let store = filled();
    let begin = |id| {
        store
            .execute(Op::BeginLineage(BeginLineage {
                id,
                bump_unix_ms: Some(1),
                is_fork: false,
                parent: 0,
            }))
            .unwrap()
    };
    assert_eq!(begin(5), begin(6), "the first one wins");
    assert_eq!(store.view().revision().get(), 1_000_000_006);
    store.require_new_lineage().unwrap();
    let for_member = read_all(store.member_snapshot("0.1.0").unwrap().1);
    for (snapshot, id) in [(snapshot(&store), 0), (for_member, 5)] {
        let view = restored(&snapshot).view();
        assert_eq!((view.lineage().id, view.fork()), (id, None));
    }
}

#[test]
fn restores_can_drop_alarms() {
    let engine = engine();
    let options = RestoreOptions {
        drop_alarms: true,
        ..RestoreOptions::default()
    };
    restore(&mut &snapshot(&filled())[..], &engine, &options).unwrap();
    let view = StateStore::open(engine, Options::default()).unwrap().view();
    assert_eq!((view.all_alarms().count(), view.leases().len()), (0, 1));
}

/// A snapshot has the records as they are on disk. If this test fails, existing data may have become unreadable: raise
/// the version of the format that has changed.
#[test]
fn stored_formats_do_not_change_by_accident() {
    let store = filled();
    store.checkpoint_index().unwrap();
    let mut checkpoint = Vec::new();
    store
        .engine()
        .load_blob("index")
        .unwrap()
        .unwrap()
        .read_to_end(&mut checkpoint)
        .unwrap();
    // Not a CRC, which is constant over data that is followed by its own CRC.
    let sha256 = |bytes: &[u8]| {
        let mut trailer = stentor_mvcc::snapshot::Trailer::default();
        trailer.update(bytes);
        trailer.finish()[..8]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    assert_eq!(
        [sha256(&snapshot(&store)), sha256(&checkpoint)],
        ["6ef65d619e1f8a9d", "3db4d5d27e479403"]
    );
}

#[test]
fn the_origin_outlasts_any_number_of_restores() {
    let mut store = filled();
    for cluster_id in 2..=20 {
        store = restored(&snapshot(&store));
        store
            .set_identity(&Identity {
                cluster_id,
                ..Identity::default()
            })
            .unwrap();
    }
    assert_eq!(store.view().origin(20), 1);
    let member = restored(&read_all(store.member_snapshot("0.1.0").unwrap().1));
    assert_eq!(member.view().origin(20), 1);
}

#[test]
fn new_members_inherit_the_predecessor_but_restores_do_not() {
    let store = filled();
    let predecessor = stentor_proto::storagepb::Predecessor {
        cluster_id: 7,
        revision: 2,
    };
    store.set_predecessor(predecessor).unwrap();

    let member = restored(&read_all(store.member_snapshot("0.1.0").unwrap().1));
    assert_eq!(member.view().predecessor(), Some(predecessor));
    assert_eq!(restored(&snapshot(&store)).view().predecessor(), None);
}
