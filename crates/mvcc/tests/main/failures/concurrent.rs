//! Concurrent writes without an outer log, which share batches.

use std::sync::Barrier;

use stentor_mvcc::engine::memory::{Disk, Fault};
use stentor_proto::etcdserverpb::PutRequest;

use super::{content, open};

#[test]
fn concurrent_writers_get_correct_results() {
    for round in 0..50 {
        let disk = Disk::new();
        let store = open(&disk).unwrap();
        let threads = 4;
        let start = Barrier::new(threads + 1);
        let keys: Vec<String> = (0..threads).map(|n| format!("k{n}")).collect();

        let acknowledged: Vec<i64> = std::thread::scope(|scope| {
            let writers: Vec<_> = keys
                .iter()
                .map(|key| {
                    let (store, start) = (&store, &start);
                    scope.spawn(move || {
                        start.wait();
                        write_until_failure(store, key)
                    })
                })
                .collect();

            start.wait();
            if round % 2 == 0 {
                disk.fail_next_sync(Fault::Io)
            } else {
                disk.fail_next_write(Fault::Full)
            }

            writers
                .into_iter()
                .map(|writer| writer.join().unwrap())
                .collect()
        });

        drop(store);
        disk.crash();
        let found = content(&open(&disk).unwrap());

        let expected: Vec<String> = keys
            .iter()
            .zip(&acknowledged)
            .filter(|(_, n)| **n > 0)
            .map(|(key, n)| format!("{key}={n}"))
            .collect();
        assert_eq!(found, expected.join(" "));
    }
}

/// Puts the values 1 to 20, and returns the number of acknowledged writes.
fn write_until_failure(store: &stentor_mvcc::Store, key: &str) -> i64 {
    let mut acknowledged = 0;
    for n in 1..=20 {
        let request = PutRequest {
            key: key.to_owned().into(),
            value: n.to_string().into(),
            ..PutRequest::default()
        };
        if store.put(request).is_err() {
            break;
        }
        acknowledged = n;
    }
    acknowledged
}
