//! Costs of reads in visited nodes, and of keys in bytes.

use stentor_proto::{KeyInterval, Revision};

use super::super::node::Shape;
use super::super::reached::{Point, times};
use super::super::{Builder, FoundPut, KeyIndex};
use super::{SMALL, id, rev};
use crate::key_index::Direction;

const KEYS: i64 = 100_000;
/// An upper bound for the height of the tree.
const DEPTH: u64 = 6;

/// Returns a key of 40 bytes.
fn key(n: i64) -> Vec<u8> {
    format!("/registry/pods/default/example-{n:09}").into_bytes()
}

/// Creates an index with every key put once, at revisions from 2 on, in shuffled order.
fn filled() -> KeyIndex {
    let mut index = KeyIndex::new();
    for n in 0..KEYS {
        // The factor is a prime that doesn't divide the number of keys, so each key occurs once.
        index.put(&key(n * 7_919 % KEYS), id(n + 2, 0));
    }
    assert_eq!(index.live_keys(), KEYS as u64);
    index
}

fn entered<T>(run: impl FnOnce() -> T) -> (T, u64) {
    let before = times(Point::NodeEntered);
    let result = run();
    (result, times(Point::NodeEntered) - before)
}

#[test]
fn counts_visit_only_the_ends_of_their_range() {
    let index = filled();
    let range = KeyInterval::interval(key(100), key(KEYS - 100));
    let (count, nodes) = entered(|| index.count(&range, Revision::MAX));
    assert_eq!(count, KEYS as u64 - 200);
    assert!(nodes <= 2 * DEPTH, "{nodes}");
    // The newest 100 keys are spread over all leaves, but are in the log.
    let (count, nodes) = entered(|| index.count(&KeyInterval::all(), rev(KEYS + 1 - 100)));
    assert_eq!(count, KEYS as u64 - 100);
    assert!(nodes <= 2 * DEPTH, "{nodes}");
}

#[test]
fn searches_for_changes_visit_only_changed_subtrees() {
    let mut index = filled();
    index.delete(&key(500), id(KEYS + 2, 0)).unwrap();
    index.put(&key(70_000), id(KEYS + 3, 0));
    let search =
        |from, limit| entered(|| index.changes_since(&KeyInterval::all(), rev(from), limit));
    let (found, nodes) = search(KEYS + 2, 2);
    assert_eq!(found, Some(vec![id(KEYS + 2, 0), id(KEYS + 3, 0)]));
    assert!(nodes <= 2 * DEPTH, "{nodes}");
    assert_eq!(search(KEYS + 4, 0), (Some(Vec::new()), 1));
    let (found, nodes) = search(2, 10);
    assert!(found.is_none() && nodes <= DEPTH, "{nodes}");
}

#[test]
fn pages_skip_deleted_subtrees() {
    let mut index = filled();
    let before = KEYS + 1;
    let dead_from = 1_000;
    let dead_to = KEYS - 1_000;
    for n in dead_from..dead_to {
        index.delete(&key(n), id(before + n, 0)).unwrap();
    }
    let page = |range: &KeyInterval, at: Revision, reverse: bool| {
        entered(|| {
            let keys = |(key, _): (&[u8], FoundPut)| key.to_vec();
            let view = &index;
            if reverse {
                view.range_in(Direction::Descending, range, Revision::ZERO..=at)
                    .take(10)
                    .map(keys)
                    .collect::<Vec<_>>()
            } else {
                view.range(range, at).take(10).map(keys).collect()
            }
        })
    };
    let keys = |from: i64| (from..from + 10).map(key).collect::<Vec<_>>();

    let (found, nodes) = page(&KeyInterval::from_key(key(dead_from)), Revision::MAX, false);
    assert_eq!(found, keys(dead_to));
    assert!(nodes <= 2 * DEPTH, "{nodes}");
    let (mut found, nodes) = page(
        &KeyInterval::interval(key(0), key(dead_to)),
        Revision::MAX,
        true,
    );
    found.reverse();
    assert_eq!(found, keys(dead_from - 10));
    assert!(nodes <= 2 * DEPTH, "{nodes}");
    // This also holds for an old revision at which all of these were deleted.
    let (found, nodes) = page(
        &KeyInterval::from_key(key(dead_from)),
        rev(before + dead_to - 1),
        false,
    );
    assert_eq!(found, keys(dead_to));
    assert!(nodes <= 2 * DEPTH, "{nodes}");
    // A read before the deletions skips nothing.
    let (found, _) = page(&KeyInterval::from_key(key(dead_from)), rev(before), false);
    assert_eq!(found, keys(dead_from));
}

#[test]
fn pages_at_old_revisions_skip_later_keys() {
    let mut index = KeyIndex::new();
    index.put(b"a", id(2, 0));
    index.put(b"z", id(3, 0));
    for n in 0..KEYS {
        index.put(&key(n), id(n + 4, 0));
    }
    let (found, nodes) = entered(|| {
        index
            .range(&KeyInterval::all(), rev(3))
            .map(|(key, _)| key.to_vec())
            .collect::<Vec<_>>()
    });
    assert_eq!(found, [b"a", b"z"]);
    assert!(nodes <= 3 * DEPTH, "{nodes}");
}

#[test]
fn keys_cost_at_most_250_bytes() {
    let at_random = filled();
    let mut in_order = KeyIndex::new();
    let mut builder = Builder::new();
    for n in 0..KEYS {
        in_order.put(&key(n), id(n + 2, 0));
    }
    for entry in at_random.entries() {
        let changes: Vec<_> = entry.changes().collect();
        builder
            .push(entry.key(), &changes, entry.generation())
            .unwrap();
    }
    for (what, index, most) in [
        ("at random", at_random, 120),
        ("in order", in_order, 120),
        ("built", builder.finish(), 100),
    ] {
        let tree = index.root.memory_bytes(None) as i64 / KEYS;
        let all = index.memory_bytes() as i64 / KEYS;
        assert!(tree <= most, "{tree} bytes a key, {what}");
        // The log has its highest share here, since it contains almost all keys.
        assert!(all <= 200, "{all} bytes a key with the log, {what}");
    }
}

#[test]
fn mass_deletes_leave_a_small_tree() {
    let mut index = filled();
    let log = index.log.memory_bytes(None);
    let full = index.memory_bytes() - log;
    let mut revision = KEYS + 2;
    for n in 0..KEYS {
        if n % 50 != 0 {
            index.delete(&key(n), id(revision, 0)).unwrap();
            revision += 1;
        }
    }
    for n in 0..KEYS {
        index.compact_key(&key(n), rev(revision));
    }
    assert_eq!(
        (index.keys(), index.live_keys()),
        (KEYS as u64 / 50, KEYS as u64 / 50)
    );
    let left = index.root.memory_bytes(None);
    assert!(left <= full / 35, "{left} bytes are left of {full}");
}

#[test]
fn the_transition_log_is_bounded_in_bytes() {
    let mut index = KeyIndex::new();
    for n in 0..200 {
        let mut key = vec![b'x'; 1 << 20];
        key.extend(key_suffix(n));
        index.put(&key, id(n + 2, 0));
        index.delete(&key, id(n + 2, 1)).unwrap();
        index.compact_key(&key, rev(n + 3));
    }
    assert_eq!(index.keys(), 0);
    let bytes = index.memory_bytes();
    assert!((16 << 20..64 << 20).contains(&bytes), "{bytes}");
}

fn key_suffix(n: i64) -> [u8; 8] {
    n.to_be_bytes()
}

#[test]
fn an_old_view_costs_only_the_nodes_that_have_changed() {
    let mut index = KeyIndex::new();
    for n in 0..5_000 {
        index.put(&key(n), id(n + 2, 0));
    }
    let old = index.view();
    assert_eq!(old.memory_bytes_beside(&index), 0);

    index.put(&key(2_500), id(6_000, 0));
    let path_bytes = old.memory_bytes_beside(&index);
    assert!(
        (1..old.memory_bytes() / 20).contains(&path_bytes),
        "{path_bytes}"
    );
    assert_eq!(
        old.memory_bytes_beside(&KeyIndex::new()),
        old.memory_bytes()
    );
}

#[test]
fn a_search_for_changes_gives_up_if_they_are_in_too_many_leaves() {
    const KEYS: u32 = 20_000;

    // A leaf has room for at most two of these keys.
    let shape = Shape {
        leaf: 2,
        ..Shape::DEFAULT
    };
    let mut index = Builder::with_limits(shape, SMALL.1).finish();
    for n in 0..KEYS {
        index.put(&n.to_be_bytes(), id(2, n));
    }

    let search = |range| index.changes_since(&range, rev(2), usize::MAX);
    let few = KeyInterval::interval(vec![0], 100_u32.to_be_bytes().to_vec());
    assert_eq!(search(few).map(|found| found.len()), Some(100));
    assert_eq!(search(KeyInterval::all()), None);
}
