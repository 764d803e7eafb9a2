//! Entries that violate an invariant.

use stentor_conventions::invariants::planned;
use stentor_mvcc::LogPosition;
use stentor_mvcc::engine::memory::Disk;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::PutRequest;
use stentor_proto::storagepb::{LogEntry, log_entry::Op};

use crate::open;

fn puts(keys: &[&'static str]) -> Vec<LogEntry> {
    let put = |key: &&'static str| LogEntry {
        op: Some(Op::Put(PutRequest {
            key: (*key).into(),
            ..PutRequest::default()
        })),
        ..LogEntry::default()
    };
    keys.iter().map(put).collect()
}

#[test]
fn refused_entries_leave_no_trace_however_the_entries_are_grouped() {
    let entries = puts(&["a", "wrong 1", "b", "wrong 2", "wrong 3", "c"]);
    let without_them = open(&Disk::new());
    let last = LogPosition { term: 1, index: 6 };
    without_them.apply(&puts(&["a", "b", "c"]), last).unwrap();
    let expected = without_them.view();

    for group_size in 1..=entries.len() {
        let store = open(&Disk::new());
        let mut refusals = Vec::new();
        for group in entries.chunks(group_size) {
            let index = (refusals.len() + group.len()) as u64;
            let last = LogPosition { term: 1, index };
            let outcomes = planned::provoke("wrong", || store.apply(group, last)).unwrap();
            refusals.extend(outcomes.into_iter().map(Result::err));
        }

        let refused = Some(EtcdError::Internal);
        assert_eq!(refusals, [None, refused, None, refused, refused, None]);
        let view = store.view();
        assert_eq!(
            (view.revision(), view.checksum(), view.applied()),
            (expected.revision(), expected.checksum(), last)
        );
    }
}
