//! Reads that find little among much: each page is bounded, and says where to continue.

use bytes::Bytes;
use stentor_mvcc::history::Search;
use stentor_proto::KeyInterval;

use super::fixture::{Fixture, UNLIMITED, all};

/// Writes more than a page may read.
fn write_much(fixture: &Fixture) {
    for n in 0..70 {
        fixture.put(format!("/large/{n:02}"), vec![b'v'; 1 << 20]);
    }
}

#[test]
fn old_changes_are_found_at_once_and_archived_ones_page_by_page() {
    let fixture = Fixture::new(UNLIMITED);
    let revision = fixture.put("/config/a", "1");
    write_much(&fixture);
    let config = KeyInterval::prefix("/config/");
    let page =
        |before| fixture.read(|timeline| timeline.changes_before(&config, before, false, 10));
    let start = fixture.store.view().revision().next().into();
    let first = page(start).unwrap();
    assert_eq!(
        (first.items[0].record.id.revision, first.next),
        (revision, None)
    );
    fixture.compact();
    let archived = page(start).unwrap();
    assert!(archived.items.is_empty() && archived.next.is_some_and(|next| next < start));
    assert_eq!(all(start, page).unwrap(), first.items);
}

#[test]
fn a_search_of_values_continues_where_it_has_stopped() {
    let fixture = Fixture::new(UNLIMITED);
    write_much(&fixture);
    let at = fixture.put("/z", "a Needle");

    let page = |start: &Bytes, in_values, match_case| {
        let search = Search {
            text: b"neeDLE",
            in_values,
            match_case,
        };
        fixture
            .read(|timeline| {
                timeline.search(&[KeyInterval::from_key(start.clone())], at, search, 10)
            })
            .unwrap()
    };

    let keys_only = page(&"/".into(), false, false);
    assert_eq!(
        (
            keys_only.page.items.len(),
            keys_only.keys,
            keys_only.page.next
        ),
        (0, 71, None)
    );

    let first = page(&"/".into(), true, false);
    assert_eq!((first.page.items.len(), first.keys), (0, 64));

    let next = first.page.next.unwrap();
    let second = page(&next, true, false);
    assert_eq!(
        (second.page.items[0].in_value, second.keys, second.page.next),
        (Some(2), 7, None)
    );
    assert!(page(&next, true, true).page.items.is_empty());
}
