//! A full disk and corrupt files on a real file system.

use std::path::{Path, PathBuf};
use std::process::Command;

use stentor_mvcc::engine::EngineError;
use stentor_mvcc::engine::rocksdb::{Options as EngineOptions, RocksDbEngine};
use stentor_mvcc::{Error, Store};
use stentor_proto::etcdserverpb::{PutRequest, RangeRequest};

use super::{content, options, put};

const DIRECTORY: &str = "STENTOR_STORE_DIRECTORY";

fn open(path: &Path) -> Result<Store, Error> {
    Store::open(
        RocksDbEngine::open(path, &EngineOptions::default())?,
        options(),
    )
}

#[test]
#[ignore = "run by the other tests of this file"]
fn child() {
    let Some(directory) = std::env::var_os(DIRECTORY) else {
        return;
    };

    let store = open(Path::new(&directory)).unwrap();
    let mut random = 1u64;
    for n in 0.. {
        let put = PutRequest {
            key: format!("{n:05}").into(),
            value: incompressible_value(&mut random).into(),
            ..PutRequest::default()
        };

        match store.put(put.clone()) {
            Ok(_) => assert!(n < 10_000, "the limit is not there"),
            Err(error) => {
                let key = "again".into();
                let again = store.put(PutRequest { key, ..put }).unwrap_err();
                let readable = store.view().range(&RangeRequest {
                    key: "00000".into(),
                    ..Default::default()
                });
                assert_eq!(readable.unwrap().count, 1, "reads must continue");
                println!("\nACKNOWLEDGED {n}\nERROR {error}\nAGAIN {again}");
                return;
            }
        }
    }
}

fn incompressible_value(random: &mut u64) -> Vec<u8> {
    let mut value = vec![0; 10_000];
    for byte in &mut value {
        *random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        *byte = (*random >> 56) as u8;
    }
    value
}

#[test]
fn full_disks_lose_no_acknowledged_write() {
    let directory = tempfile::tempdir().unwrap();
    // Limit the size of files to a mebibyte, which has the same effect as a full disk.
    let output = Command::new("sh")
        .args(["-c", "trap '' XFSZ; ulimit -f 2048; exec \"$@\"", "sh"])
        .arg(std::env::current_exe().unwrap())
        .args([
            "failures::files::child",
            "--exact",
            "--ignored",
            "--nocapture",
        ])
        .env(DIRECTORY, directory.path())
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    let line = |name| {
        output
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .unwrap_or_else(|| panic!("{output}"))
    };
    let acknowledged: i64 = line("ACKNOWLEDGED ").parse().unwrap();
    assert!(acknowledged > 10, "{output}");
    assert!(
        line("ERROR ").contains("no space left on the disk"),
        "{output}"
    );
    assert!(line("AGAIN ").contains("restart"), "{output}");

    let store = open(directory.path()).unwrap();
    let all = RangeRequest {
        key: b"\0"[..].into(),
        range_end: b"\0"[..].into(),
        ..RangeRequest::default()
    };
    let found = store
        .view()
        .range(&RangeRequest {
            keys_only: true,
            ..all
        })
        .unwrap();
    // The failed write may have been stored completely.
    assert!(
        (acknowledged..=acknowledged + 1).contains(&found.count),
        "{} of {acknowledged}",
        found.count
    );
    let numbers = found.kvs.iter().map(|p| p.key.clone());
    assert!(
        numbers.eq((0..found.count).map(|n| format!("{n:05}"))),
        "not the first ones"
    );
    store.put(put("after", "1")).unwrap();
}

#[test]
fn corrupt_tables_cause_a_clear_error() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    for n in 0..50 {
        let value = format!("value {n} ").repeat(200);
        store
            .put(PutRequest {
                key: format!("{n:02}").into(),
                value: value.into(),
                ..Default::default()
            })
            .unwrap();
    }
    store.flush().unwrap();
    drop(store);

    let tables: Vec<PathBuf> = std::fs::read_dir(directory.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "sst"))
        .collect();
    let largest = tables
        .iter()
        .max_by_key(|path| path.metadata().unwrap().len())
        .unwrap();
    let good = std::fs::read(largest).unwrap();

    for at in [10, good.len() / 4, good.len() / 2, good.len() - 20] {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        std::fs::write(largest, &bad).unwrap();
        let error = open(directory.path())
            .err()
            .unwrap_or_else(|| panic!("damage at {at} is not seen"));
        assert!(
            matches!(error, Error::Engine(EngineError::Corrupt(_))),
            "{error}"
        );
    }

    std::fs::write(largest, &good).unwrap();
    let store = open(directory.path()).unwrap();
    assert!(content(&store).starts_with("00=value 0 value 0"));
}
