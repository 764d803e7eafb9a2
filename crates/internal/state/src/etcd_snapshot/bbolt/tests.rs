//! Writes files and reads them again, also after damaging them.

use std::collections::BTreeMap;
use std::io::Cursor;
use std::panic::catch_unwind;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::etcd_snapshot::bbolt::{BboltWriter, Database, Error};

type Bucket = BTreeMap<Vec<u8>, Vec<u8>>;

fn random_bucket(rng: &mut StdRng) -> Bucket {
    let largest = [3, 100, 9000][rng.random_range(0..3)];
    let bytes = |rng: &mut StdRng, len: std::ops::Range<usize>| {
        let len = rng.random_range(len);
        (0..len).map(|_| rng.random()).collect()
    };
    let count = [0, 3, 300, 3000][rng.random_range(0..4)];
    (0..count)
        .map(|_| (bytes(rng, 1..30), bytes(rng, 0..largest)))
        .collect()
}

fn file_of(buckets: &BTreeMap<String, Bucket>) -> Vec<u8> {
    let mut writer = BboltWriter::new(Cursor::new(Vec::new())).unwrap();
    // The order of the buckets doesn't matter.
    for (name, pairs) in buckets.iter().rev() {
        let mut bucket = writer.bucket(name).unwrap();
        for (key, value) in pairs {
            bucket.put(key, value).unwrap();
        }
        bucket.finish().unwrap();
    }
    writer.finish().unwrap().into_inner()
}

fn read(
    file: &[u8],
    names: impl Iterator<Item = String>,
) -> Result<BTreeMap<String, Bucket>, Error> {
    let mut database = Database::open(Cursor::new(file))?;
    names
        .map(|name| {
            let pairs = database.bucket(&name)?.into_iter().flatten();
            let pairs = pairs.map(|pair| pair.map(|(key, value)| (key.into(), value.into())));
            Ok((name, pairs.collect::<Result<_, _>>()?))
        })
        .collect()
}

#[test]
fn a_bucket_can_be_read_from_any_key() {
    let mut rng = StdRng::seed_from_u64(2);
    let mut largest = 0;
    for _ in 0..8 {
        let bucket = random_bucket(&mut rng);
        largest = largest.max(bucket.len());
        let file = file_of(&[("b".to_owned(), bucket.clone())].into());
        let mut database = Database::open(Cursor::new(file)).unwrap();

        let last = database
            .last_pair("b")
            .unwrap()
            .map(|(key, _)| key.to_vec());
        assert_eq!(last.as_ref(), bucket.keys().last());

        for key in bucket.keys().step_by(7).chain(&last) {
            for start in [key.clone(), [key, &[0][..]].concat()] {
                let pairs = database.bucket_from("b", &start).unwrap().unwrap();
                let found = pairs.take(3).map(|pair| pair.unwrap().0);
                assert!(found.eq(bucket.range(start..).take(3).map(|(key, _)| key)));
            }
        }
    }
    assert!(largest > 1000);
}

#[test]
fn written_files_read_the_same() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut largest = 0;
    let mut empty = 0;
    for _ in 0..60 {
        let buckets: BTreeMap<_, _> = (0..rng.random_range(0..4))
            .map(|n| (format!("bucket {n}"), random_bucket(&mut rng)))
            .collect();
        let file = file_of(&buckets);
        assert_eq!(file.len() % 4096, 0);
        assert_eq!(read(&file, buckets.keys().cloned()).unwrap(), buckets);
        largest = largest.max(file.len());
        empty += buckets.values().filter(|pairs| pairs.is_empty()).count();
    }
    assert!(largest > 10 << 20 && empty > 5, "{largest} {empty}");
}

#[test]
fn damaged_files_are_errors_or_read_as_something_else() {
    let pairs = |count: u32, len: usize| -> Bucket {
        (0..count)
            .map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; len]))
            .collect()
    };
    let buckets = BTreeMap::from([
        ("a".to_owned(), pairs(200, 9)),
        ("b".to_owned(), pairs(3, 5000)),
    ]);
    let file = file_of(&buckets);

    let mut refused = 0;
    let mut different = 0;
    let mut unused = 0;
    // The headers are at the beginning of each page.
    for at in (0..file.len()).filter(|at| at % 4096 < 300 || at % 32 == 0) {
        for change in [0x01, 0xff] {
            let mut changed = file.clone();
            changed[at] ^= change;

            match catch_unwind(|| read(&changed, buckets.keys().cloned())) {
                Ok(Err(error)) => {
                    assert!(!error.to_string().is_empty());
                    refused += 1;
                }
                Ok(Ok(found)) if found == buckets => unused += 1,
                Ok(Ok(_)) => different += 1,
                Err(_) => panic!("byte {at} ^ {change} causes a panic"),
            }
        }
    }
    assert!(
        refused > 500 && different > 500 && unused > 500,
        "{refused} {different} {unused}"
    );

    for len in (0..file.len()).step_by(511) {
        let result = read(&file[..len], buckets.keys().cloned());
        assert!(result.is_err(), "cut at {len}");
    }
}

/// The checksum protects the meta pages only, so any page may refer to any other.
#[test]
fn cycles_are_detected() {
    let pairs = (0..1000_u32)
        .map(|n| (n.to_be_bytes().to_vec(), vec![0; 20]))
        .collect();
    let mut file = file_of(&BTreeMap::from([("a".to_owned(), pairs)]));
    let branch = (3..file.len() / 4096)
        .find(|page| file[page * 4096 + 8] == 1)
        .unwrap();
    let child = branch * 4096 + 16 + 8;
    file[child..child + 8].copy_from_slice(&(branch as u64).to_le_bytes());
    let error = read(&file, ["a".to_owned()].into_iter()).unwrap_err();
    assert!(error.to_string().contains("several parents"), "{error}");
}

#[test]
fn the_newer_of_the_intact_meta_pages_is_used() {
    let buckets = BTreeMap::from([(
        "a".to_owned(),
        Bucket::from([(b"k".to_vec(), b"v".to_vec())]),
    )]);
    let file = file_of(&buckets);
    for page in [0, 4096] {
        let mut damaged = file.clone();
        damaged[page + 40] ^= 1;
        assert_eq!(read(&damaged, buckets.keys().cloned()).unwrap(), buckets);
    }
    let mut both = file.clone();
    (both[40], both[4096 + 40]) = (0xff, 0xff);
    assert!(matches!(
        read(&both, buckets.keys().cloned()),
        Err(Error::Damaged(_))
    ));
}

#[test]
fn invalid_pairs_are_not_written() {
    let mut writer = BboltWriter::new(Cursor::new(Vec::new())).unwrap();
    let mut bucket = writer.bucket("a").unwrap();
    bucket.put(b"b", b"").unwrap();
    assert!(bucket.put(b"b", b"").is_err() && bucket.put(b"a", b"").is_err());
    assert!(bucket.put(b"", b"").is_err() && bucket.put(&[b'x'; 40_000], b"").is_err());
    bucket.finish().unwrap();
    assert!(writer.bucket("a").is_err());
}
