//! Figures by prefix: exact for small ones, and close for large ones.

use stentor_mvcc::history::{Breakdown, Figure, KeyspaceUsage, Precision, usage, watched};
use stentor_proto::KeyInterval;

use super::fixture::{Fixture, UNLIMITED};

fn measure(
    fixture: &Fixture,
    prefix: &str,
    precision: Precision,
    watchers: &[KeyInterval],
) -> Breakdown {
    let view = fixture.store.view();
    let watched = watched(&view, prefix.as_bytes(), |visit| {
        watchers.iter().for_each(visit)
    });
    usage(
        &view,
        prefix.as_bytes(),
        precision,
        fixture.now_ms,
        &[],
        &[watched],
    )
    .unwrap()
}

fn row<'a>(breakdown: &'a Breakdown, key: &str) -> &'a KeyspaceUsage {
    breakdown
        .rows
        .iter()
        .find(|row| row.key == key)
        .unwrap_or_else(|| panic!("no {key} in {breakdown:?}"))
}

fn exact(value: u64) -> Figure {
    Figure {
        value,
        is_estimate: false,
    }
}

#[track_caller]
fn assert_near(figure: Figure, expected: u64) {
    assert!(
        figure.is_estimate && figure.value.abs_diff(expected) < expected / 5,
        "{figure:?} is not {expected}"
    );
}

#[test]
fn small_prefixes_are_exact() {
    let mut fixture = Fixture::new(UNLIMITED);
    for key in ["/a/1", "/a/1", "/a/2", "/a/gone", "/b", "/c/1", "other"] {
        fixture.put(key, "123456");
    }
    fixture.now_ms += 60_000;
    fixture.delete(&KeyInterval::key("/a/gone"));

    let watchers = [
        KeyInterval::prefix("/a/"),
        KeyInterval::key("/a/9"),
        KeyInterval::prefix("/"),
        KeyInterval::all(),
        KeyInterval::key("/z/1"),
    ];
    let found = measure(&fixture, "/", Precision::Sampled, &watchers);

    let expected = KeyspaceUsage {
        key: "/a/".into(),
        is_prefix: true,
        keys: 2,
        bytes: exact(20),
        // A put of `/a/1` counts 32 bytes, one of `/a/gone` 35, and its deletion 23.
        stored_bytes: exact(154),
        history_bytes: exact(90),
        versions: 5,
        writes_per_minute: exact(6),
        watchers: exact(2),
    };
    assert_eq!(row(&found, "/a/"), &expected);

    let rows: Vec<_> = found
        .rows
        .iter()
        .map(|row| (&row.key[..], row.is_prefix, row.keys))
        .collect();
    assert_eq!(
        rows,
        [
            (&b"/a/"[..], true, 2),
            (b"/b", false, 1),
            (b"/c/", true, 1),
            (b"/z/", true, 0)
        ]
    );

    let total = KeyspaceUsage {
        key: "/".into(),
        keys: 4,
        bytes: exact(38),
        stored_bytes: exact(154 + 30 + 32),
        versions: 7,
        watchers: exact(4),
        ..expected
    };
    assert_eq!(found.total, total);
}

#[test]
fn large_prefixes_are_estimated_unless_exact_figures_are_requested() {
    let fixture = Fixture::new(UNLIMITED);
    // Alternating writers and sizes would mislead a sample at regular distances.
    for n in 0..4_096 {
        fixture.put(
            format!("/a/{n:04}"),
            vec![0; if n % 2 == 0 { 3 } else { 183 }],
        );
        fixture.put(format!("/b/{n:04}"), [0; 3]);
    }
    let sampled = measure(&fixture, "/", Precision::Sampled, &[]);
    assert_eq!(row(&sampled, "/a/").keys, 4_096);
    assert_near(row(&sampled, "/a/").bytes, 409_600);
    assert_near(row(&sampled, "/b/").bytes, 40_960);
    assert_near(row(&sampled, "/a/").writes_per_minute, 6 * 4_096);
    assert_eq!(
        measure(&fixture, "/", Precision::Exact, &[]).total.bytes,
        exact(450_560)
    );
}

#[test]
fn a_prefix_with_nearly_all_keys_is_split() {
    let fixture = Fixture::new(UNLIMITED);
    fixture.put("compact_rev_key", "1");
    for n in 0..20 {
        fixture.put(format!("/registry/pods/{n}"), "v");
        fixture.put(format!("/registry/nodes/{n}"), "v");
    }
    let rows = measure(&fixture, "", Precision::Sampled, &[]).rows;
    let keys: Vec<_> = rows.into_iter().map(|row| row.key).collect();
    assert_eq!(
        keys,
        ["/registry/nodes/", "/registry/pods/", "compact_rev_key"]
    );
}

#[test]
fn busy_and_large_keys_are_found_among_many() {
    let mut fixture = Fixture::new(UNLIMITED);
    for n in 0..5_000 {
        fixture.put(
            format!("{n:04}"),
            vec![0; if n == 4_321 { 100_000 } else { 1 }],
        );
    }
    fixture.now_ms += 60_000;
    fixture.put("3333", "v");
    let sampled = measure(
        &fixture,
        "",
        Precision::Sampled,
        &[KeyInterval::key("2222")],
    );
    assert!(sampled.rows.len() < 1_000);
    assert_eq!(
        (
            row(&sampled, "3333").writes_per_minute,
            row(&sampled, "2222").watchers
        ),
        (exact(6), exact(1))
    );
    assert_eq!(
        row(&measure(&fixture, "", Precision::Exact, &[]), "4321").bytes,
        exact(100_004)
    );
}

/// Returns the row that counts the most towards the quota, after checking that the rows add up to it.
fn largest(fixture: &Fixture, prefix: &str, precision: Precision) -> KeyspaceUsage {
    let found = measure(fixture, prefix, precision, &[]);
    let sum: u64 = found
        .rows
        .iter()
        .chain([&found.others])
        .map(|row| row.stored_bytes.value)
        .sum();
    assert_eq!(
        (sum, found.unexplained_bytes),
        (found.total.stored_bytes.value, 0)
    );
    assert!(!prefix.is_empty() || sum == fixture.store.view().counted_bytes());
    found
        .rows
        .into_iter()
        .max_by_key(|row| row.stored_bytes.value)
        .unwrap()
}

#[test]
fn deleted_values_are_attributed_to_their_prefix() {
    // In a prefix of their own, among many keys of a prefix, and without a prefix.
    for (hog, row) in [("/hog/", "/hog/"), ("/a/1500/", "/a/"), ("/hog", "/hog0")] {
        let fixture = Fixture::new(UNLIMITED);
        for n in 0..3_000 {
            fixture.put(format!("/a/{n}"), "v");
            fixture.put(format!("/b{n}"), "v");
        }
        for (n, bytes) in [(0, 3 << 20), (1, 1 << 20)] {
            fixture.put(format!("{hog}{n}"), vec![0; bytes]);
        }
        fixture.delete(&KeyInterval::prefix(hog));

        for (precision, prefix) in [
            (Precision::Sampled, ""),
            (Precision::Sampled, "/"),
            (Precision::Exact, ""),
        ] {
            let attributed = largest(&fixture, prefix, precision);
            assert!(
                attributed.key == row && attributed.history_bytes.value > 3 << 20,
                "{hog}: {attributed:?}"
            );
        }

        let before = fixture.store.view().counted_bytes();
        let total = measure(&fixture, "", Precision::Exact, &[]).total;
        fixture.compact();
        assert_eq!(
            exact(before - fixture.store.view().counted_bytes()),
            total.history_bytes
        );
    }
}

#[test]
fn estimates_add_up_to_the_size_of_the_store() {
    let fixture = Fixture::new(UNLIMITED);
    for n in 0..6_000 {
        fixture.put(
            format!("/{}/{}", n % 2, n % 1_000),
            vec![0; n % 2 * 100 + n % 77],
        );
    }
    let attributed = largest(&fixture, "", Precision::Sampled);
    assert_eq!(attributed.key, "/1/");
    assert_near(
        attributed.history_bytes,
        largest(&fixture, "", Precision::Exact).history_bytes.value,
    );
}

#[test]
fn watchers_of_too_many_rows_still_count_towards_the_total() {
    let fixture = Fixture::new(UNLIMITED);
    let watchers: Vec<_> = (0..10_005)
        .map(|n| KeyInterval::key(format!("/{n}")))
        .collect();

    let found = measure(&fixture, "/", Precision::Sampled, &watchers);
    assert_eq!(found.total.watchers.value, 10_005);
    assert!(found.rows.iter().all(|row| row.watchers.is_estimate));
}

#[test]
fn watchers_that_another_member_has_grouped_more_widely_belong_to_no_row() {
    let fixture = Fixture::new(UNLIMITED);
    fixture.put("/a/x/1", "");
    fixture.put("/a/y/1", "");

    // This member splits `/a/`, which has all keys. The other one doesn't have them yet.
    let behind = Fixture::new(UNLIMITED).store.view();
    let theirs = watched(&behind, b"/", |visit| visit(&KeyInterval::key("/a/x/1")));
    let view = fixture.store.view();
    let found = usage(
        &view,
        b"/",
        Precision::Exact,
        fixture.now_ms,
        &[],
        &[theirs],
    )
    .unwrap();

    assert_eq!(row(&found, "/a/x/").watchers, exact(0));
    assert_eq!(found.others.watchers, exact(1));
}
