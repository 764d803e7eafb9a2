//! Every kind of damage to every file of a store is harmless, or is reported as damage.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use stentor_mvcc::engine::rocksdb::{Options as EngineOptions, RocksDbEngine};
use stentor_mvcc::engine::{Durability, Engine};
use stentor_mvcc::{Error, Scrub, Store, verify};
use stentor_proto::etcdserverpb::PutRequest;

use super::{content, options};

/// The content of each file of a directory.
type Files = BTreeMap<String, Vec<u8>>;

fn files(path: &Path) -> Files {
    // RocksDB deletes obsolete files at any time.
    let file = |entry: fs::DirEntry| {
        Some((
            entry.file_name().into_string().unwrap(),
            fs::read(entry.path()).ok()?,
        ))
    };
    fs::read_dir(path)
        .unwrap()
        .filter_map(|entry| file(entry.unwrap()))
        .collect()
}

fn open(path: &Path) -> Result<Store, Error> {
    let engine = RocksDbEngine::open(path, &EngineOptions::replayed())?;
    let mut options = options();
    options.durability = Durability::Buffered;
    Store::open(engine, options)
}

/// The files of a store at several times, and its content in the end.
struct Made {
    older: Files,
    killed: Files,
    stopped: Files,
    content: String,
}

/// Makes a store with a checkpoint, and with too few tables for RocksDB to merge them.
fn make(prefix: &str) -> Made {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    let round = |round: u32| {
        for n in 0..10 {
            let key = format!("{prefix}{round}{n}").into();
            let value = prefix.repeat(20).into();
            store
                .put(PutRequest {
                    key,
                    value,
                    ..PutRequest::default()
                })
                .unwrap();
        }
        store.checkpoint_index().unwrap();
        files(directory.path())
    };
    let older = round(0);
    let killed = round(1);
    let content = content(&store);
    drop(store);
    Made {
        older,
        killed,
        stopped: files(directory.path()),
        content,
    }
}

/// Opens a directory with these files and reads all of it. Returns whether that has found damage.
fn is_damaged(given: &Files, expected: &str, what: &str) -> bool {
    let directory = tempfile::tempdir().unwrap();
    given
        .iter()
        .for_each(|(name, bytes)| fs::write(directory.path().join(name), bytes).unwrap());
    match open(directory.path())
        .and_then(|store| verify(&*store.engine()).map(|()| content(&store)))
    {
        Ok(content) => {
            assert_eq!(content, expected, "{what}");
            false
        }
        Err(error) => {
            assert!(error.is_damage(), "{what}: {error}");
            let left = files(directory.path());
            let mut tables = given.iter().filter(|(name, _)| name.ends_with(".sst"));
            assert!(
                tables.all(|(name, bytes)| left.get(name) == Some(bytes)),
                "{what}: a table was deleted"
            );
            true
        }
    }
}

#[test]
fn damaged_files_never_lead_to_other_content() {
    let own = make("a");
    let other = make("b");

    let mut found = 0;
    for (ending, good) in [("kill", &own.killed), ("stop", &own.stopped)] {
        assert!(!is_damaged(good, &own.content, ending));
        for (name, bytes) in good.iter().filter(|(_, bytes)| !bytes.is_empty()) {
            let len = bytes.len();
            let cases = [
                ("first byte flipped", Some(flipped(bytes, 0))),
                ("middle flipped", Some(flipped(bytes, len / 2))),
                ("end flipped", Some(flipped(bytes, len - 1))),
                ("last byte cut", Some(bytes[..len - 1].to_vec())),
                ("half cut", Some(bytes[..len / 2].to_vec())),
                ("emptied", Some(Vec::new())),
                ("zeroed", Some(vec![0; len])),
                (
                    "end zeroed",
                    Some([&bytes[..len / 2], &vec![0; len - len / 2]].concat()),
                ),
                ("deleted", None),
                ("older", own.older.get(name).cloned()),
                ("of another store", other.stopped.get(name).cloned()),
            ];

            for (damage, replacement) in cases {
                let mut bad = good.clone();
                bad.remove(name);
                bad.extend(replacement.map(|bytes| (name.clone(), bytes)));

                // Only the manifest and its end marker depend on how the store was closed.
                if bad != *good && (ending == "stop" || name.contains("MANIFEST")) {
                    let case = format!("{name} {damage} after a {ending}");
                    found += u32::from(is_damaged(&bad, &own.content, &case));
                }
            }
        }
    }

    assert!(found > 60, "{found}");
}

fn flipped(bytes: &[u8], at: usize) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[at] ^= 0x40;
    bytes
}

#[test]
fn a_store_that_has_lost_its_files_is_not_created_again() {
    let own = make("a");
    for kept in [".sst", "STENTOR-MANIFEST"] {
        let mut rest = own.stopped.clone();
        rest.retain(|name, _| name == "FORMAT" || name.ends_with(kept));
        assert!(is_damaged(&rest, "", kept));
    }
    let directory = tempfile::tempdir().unwrap();
    for path in [directory.path(), &directory.path().join("missing")] {
        let error = RocksDbEngine::open_existing(path, &EngineOptions::replayed())
            .err()
            .unwrap();
        assert!(Error::from(error).is_damage() && files(directory.path()).is_empty());
    }
}

#[test]
fn a_scrub_finds_files_that_are_lost_while_the_store_is_open() {
    for lost in [".sst", "MANIFEST-", "CURRENT"] {
        let directory = tempfile::tempdir().unwrap();
        let engine =
            Arc::new(RocksDbEngine::open(directory.path(), &EngineOptions::replayed()).unwrap());
        Store::<()>::open_with(engine.clone(), options())
            .unwrap()
            .put(super::put("k", "v"))
            .unwrap();
        verify(&*engine).unwrap();
        let name = files(directory.path())
            .into_keys()
            .rfind(|name| name.contains(lost))
            .unwrap();
        fs::remove_file(directory.path().join(name)).unwrap();
        assert!(
            Scrub::default().step(&*engine, 0).unwrap_err().is_damage(),
            "{lost}"
        );
        assert!(
            Error::from(engine.flush().unwrap_err()).is_damage(),
            "{lost}"
        );
    }
}

#[test]
fn a_scrub_finds_files_that_are_changed_while_the_store_is_open() {
    for (changed, bytes, expected) in [
        (".sst", "cut", "has 3 bytes instead of"),
        (
            "CURRENT",
            "MANIFEST-000000\n",
            "names MANIFEST-000000 instead of",
        ),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path()).unwrap();
        store.put(super::put("k", "v")).unwrap();
        store.flush().unwrap();

        let mut names = files(directory.path()).into_keys();
        let name = names.rfind(|name| name.ends_with(changed)).unwrap();
        fs::write(directory.path().join(name), bytes).unwrap();

        let error = Scrub::default().step(&*store.engine(), 0).unwrap_err();
        assert!(
            error.is_damage() && error.to_string().contains(expected),
            "{error}"
        );
    }
}

#[test]
fn a_checkpoint_that_cannot_be_opened_is_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path()).unwrap();
    store.put(super::put("k", "v")).unwrap();
    store.checkpoint_index().unwrap();
    drop(store);

    // Unlike missing permissions, a link to itself also stops root.
    let checkpoint = directory.path().join("STENTOR-INDEX");
    fs::remove_file(&checkpoint).unwrap();
    std::os::unix::fs::symlink(&checkpoint, &checkpoint).unwrap();

    let store = open(directory.path()).unwrap();
    assert_eq!(store.index_checkpoint(), None);
    assert_eq!(content(&store), "k=v");
}
