//! The check for an old etcd that has compacted the revision at a watcher's cursor.

use stentor_proto::etcdserverpb::watch_request::RequestUnion;

use super::*;

/// Adds a watcher for a store at revision 20 that has compacted at 11, and whose member has a version. Returns the
/// revisions that the group reads, and the revision from which it watches.
fn reads_and_start(version: &str, start: i64) -> (Vec<i64>, i64) {
    play(version, start, false)
}

/// If `is_late`, the version arrives after all else.
fn play(version: &str, start: i64, is_late: bool) -> (Vec<i64>, i64) {
    let now = Instant::now();
    let mut group = new_group();
    add_watcher(&mut group, 0, StartPoint::From(at(start)), now);
    group.opened(Endpoint::parse("a:1").unwrap(), now);
    if !is_late {
        group.version(ServerVersion::parse(version), now);
    }

    let mut reads = Vec::new();
    loop {
        let action = group.next_action().or_else(|| {
            group.version(ServerVersion::parse(version), now);
            group.next_action()
        });
        match action.unwrap() {
            Action::Read {
                number, at: past, ..
            } => {
                reads.push(past.get());
                if (1..11).contains(&past.get()) {
                    group.handle_read_failure(number, &Error::new(ErrorKind::Compacted), now);
                } else {
                    group.handle_read_result(number, &store_at(at(20), CLUSTER), now);
                }
            }
            Action::Send(request) => {
                let Some(RequestUnion::CreateRequest(create)) = request.request_union else {
                    panic!("not a create request");
                };
                return (reads, create.start_revision);
            }
            _ => {}
        }
    }
}

#[test]
fn a_watcher_at_the_compacted_revision_of_an_old_etcd_starts_early_to_be_cancelled() {
    for version in ["3.5.17", "unknown"] {
        assert_eq!(reads_and_start(version, 11), (vec![0, 10, 0], 10));
    }
}

#[test]
fn other_watchers_start_at_their_cursor() {
    assert_eq!(reads_and_start("3.5.17", 12), (vec![0, 11], 12));
    assert_eq!(reads_and_start("3.5.17", 21), (vec![0], 21));
    assert_eq!(reads_and_start("3.5.18", 11), (vec![0], 11));
}

#[test]
fn a_watcher_at_the_compacted_revision_waits_for_a_late_version() {
    assert_eq!(play("3.7.0", 11, true).1, 11);
    assert_eq!(play("3.5.17", 11, true).1, 10);
}
