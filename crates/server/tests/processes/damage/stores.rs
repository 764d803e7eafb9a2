//! Small faults in stores whose log no longer has the writes.

use std::sync::Arc;
use std::time::Instant;

use stentor_harness::process::Server;
use stentor_harness::skip;
use stentor_mvcc::engine::rocksdb::{Options, RocksDbEngine};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{CompactionRequest, DefragmentRequest, HashKvRequest};
use stentor_proto::historypb::Moment;
use stentor_proto::historypb::moment::At;
use stentor_state::StateStore;
use tokio::time::sleep;

use super::files::{self, Harm, Part};
use super::{
    POLL_INTERVAL, QUICK, SCRUBBED, Written, connect, refusal, replace, salvage, set_aside,
    start_three, stentor,
};
use crate::harness::history::value_at;
use crate::harness::{TIMEOUT, get_at, refused, status};
use crate::{preload, start, stop, unstarted};

/// Writes ten keys twice and a last one, from revision 2 on. Returns all values in that order.
async fn write_twice(server: &Server) -> (Written, Vec<String>) {
    let mut written = Written::default();
    let mut values = Vec::new();
    for key in (0..10).chain(0..=10) {
        values.push(written.put_block(server, key).await);
    }
    (written, values)
}

/// Damages these revisions on a single node, and salvages it. Returns the report, and the keys that are not as written.
async fn salvaged(revisions: &[usize], prepare: fn(&StateStore)) -> (String, Vec<String>) {
    let mut server = unstarted(&[]);
    server.set_data_dir(server.path("the node's data"));
    server.restart().unwrap();
    let (written, values) = write_twice(&server).await;
    stop(&mut server).await;

    files::truncate_log(&server.data_dir());
    let engine =
        RocksDbEngine::open(files::store(&server.data_dir()), &Options::replayed()).unwrap();
    prepare(&StateStore::open_shared(Arc::new(engine), Default::default()).unwrap());
    for revision in revisions {
        files::flip_value(&server.data_dir(), &values[revision - 2]);
    }

    let advice = refusal(&mut server).await;
    let report = salvage(&server, &advice).unwrap();
    server.restart().unwrap();
    server.wait_for_log(SCRUBBED).unwrap();

    let found = Written::read(&mut server).await.unwrap().unwrap();
    assert!(
        found
            .0
            .values()
            .all(|(value, revision)| *value == values[*revision as usize - 2]),
        "{found:?}"
    );

    let old = get_at("k0", written.revision());
    refused(
        KvClient::new(connect(&server)).range(old).await,
        EtcdError::Compacted,
    );

    let lost_keys = written
        .0
        .into_iter()
        .filter(|(key, pair)| found.0.get(key) != Some(pair))
        .map(|(key, _)| key)
        .collect();
    (report, lost_keys)
}

/// Returns the rest of the lines with this beginning.
fn listed<'a>(report: &'a str, start: &str) -> Vec<&'a str> {
    report
        .lines()
        .filter_map(|line| line.strip_prefix(start))
        .collect()
}

#[tokio::test]
async fn damage_in_overwritten_values_loses_no_key() {
    let (report, wrong) = salvaged(&[2, 5, 6, 9], |_| {}).await;
    assert_eq!(
        listed(&report, "Lost: revision "),
        ["2 of k0", "5 of k3", "6 of k4", "9 of k7"],
        "{report}"
    );
    assert_eq!(
        listed(&report, "Lost: changes in revisions "),
        ["2 to 2", "5 to 6", "9 to 9"],
        "{report}"
    );
    assert!(
        wrong.is_empty() && report.contains("are known, and 0 are stale"),
        "{wrong:?}: {report}"
    );
}

#[tokio::test]
async fn a_lost_change_of_an_unknown_key_casts_doubt_on_the_older_keys() {
    let (report, wrong) = salvaged(&[14], |_| {}).await;
    assert_eq!(wrong, ["k2"]);
    assert_eq!(
        listed(&report, "May be stale: "),
        ["k0", "k1", "k2"],
        "{report}"
    );
}

#[tokio::test]
async fn a_checkpoint_of_the_index_names_the_stale_keys() {
    let (report, wrong) =
        salvaged(&[14, 22], |store| store.mvcc().checkpoint_index().unwrap()).await;
    assert_eq!(wrong, ["k10", "k2"]);
    assert_eq!(listed(&report, "Stale or missing: "), wrong, "{report}");
    assert!(!report.contains("May be stale"), "{report}");
}

#[tokio::test]
async fn one_intact_store_heals_the_cluster() {
    let mut three = start_three();
    let (mut written, values) = write_twice(&three[0]).await;
    for member in &three {
        value_at(connect(member), "k0", None).await.unwrap();
    }

    for member in &mut three {
        stop(member).await;
        files::truncate_log(&member.data_dir());
    }
    for member in 0..2 {
        files::flip_value(&three[member].data_dir(), &values[member]);
    }

    Server::start_all(&mut three).unwrap();
    for member in &mut three {
        written.put(member, 0).await;
        written.is_served_by(member).await;
    }
    assert_eq!(
        files::named(&set_aside(&three[0])[0].join("member"), |_| true).len(),
        1,
        "only the store is moved"
    );
}

#[tokio::test]
async fn a_leader_that_cannot_read_a_table_repairs_itself() {
    if !preload::WORKS {
        return skip("there is no LD_PRELOAD");
    }

    let mut three = Server::new_cluster(stentor(), 3, &QUICK).unwrap();
    preload::add_to(&mut three);
    Server::start_all(&mut three).unwrap();
    let (mut written, _) = write_twice(&three[0]).await;

    let mut leader = 0;
    for (number, member) in three.iter().enumerate() {
        let status = status(connect(member)).await;
        if status.leader == status.header.unwrap().member_id {
            leader = number;
        }
    }
    let leader = &mut three[leader];

    let mut maintenance = MaintenanceClient::new(connect(leader));
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
    Part::Table.damage(&leader.data_dir(), Harm::Unreadable);
    // This read bypasses the caches.
    maintenance
        .hash_kv(HashKvRequest::default())
        .await
        .unwrap_err();

    let due = Instant::now() + TIMEOUT;
    while set_aside(leader).is_empty() {
        assert!(Instant::now() < due, "{}", leader.log_tail());
        sleep(POLL_INTERVAL).await;
    }
    written.put(leader, 0).await;
    written.is_served_by(leader).await;
    leader.wait_for_log("Input/output error").unwrap();
}

#[tokio::test]
async fn a_cluster_recovers_from_passing_read_errors_on_all_members() {
    if !preload::WORKS {
        return skip("there is no LD_PRELOAD");
    }

    let mut three = Server::new_cluster(stentor(), 3, &QUICK).unwrap();
    preload::add_to(&mut three);
    Server::start_all(&mut three).unwrap();
    let (mut written, _) = write_twice(&three[0]).await;
    for member in &three {
        value_at(connect(member), "k0", None).await.unwrap();
        MaintenanceClient::new(connect(member))
            .defragment(DefragmentRequest {})
            .await
            .unwrap();
    }

    for member in &three {
        Part::Table.damage(&member.data_dir(), Harm::Unreadable);
    }
    // The others find their damage when they try to send their stores.
    MaintenanceClient::new(connect(&three[0]))
        .hash_kv(HashKvRequest::default())
        .await
        .unwrap_err();
    for member in &mut three {
        member.wait_for_log("repairing this member").unwrap();
    }

    for member in &three {
        let tables = files::named(&files::store(&member.data_dir()), |name| {
            name.ends_with(".sst")
        });
        for table in &tables {
            preload::make_readable(table);
        }
    }
    for member in &mut three {
        written.put(member, 0).await;
        written.is_served_by(member).await;
    }
}

#[tokio::test]
async fn the_archive_of_an_abandoned_history_is_not_read() {
    let mut server = start(&["--history-retention=1h"]);
    stop(&mut server).await;
    let data = server.data_dir();
    let backup = server.path("backup");
    replace(&backup, &data);

    for history in ["abandoned", "current"] {
        server.restart().unwrap();
        let mut written = Written::default();
        for revision in 2..12 {
            written
                .put_value(&server, 0, format!("{history} {revision}"))
                .await;
        }
        KvClient::new(connect(&server))
            .compact(CompactionRequest {
                revision: 11,
                physical: true,
            })
            .await
            .unwrap();

        let at = Some(Moment {
            at: Some(At::Revision(5)),
        });
        assert_eq!(
            value_at(connect(&server), "k0", at).await.unwrap(),
            format!("{history} 5")
        );

        stop(&mut server).await;
        for part in [Part::Log, Part::EndNote, Part::Store] {
            part.replace(&data, &backup);
        }
    }
}
