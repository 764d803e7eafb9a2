//! Members that go back to older copies of their whole directories, as with snapshots of volumes.

use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::{Processes, READY, Server, ctl_command};
use stentor_harness::programs::stentorctl;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::MembersRequest;
use stentor_proto::peerpb::peer_client::PeerClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;

use super::{
    POLL_INTERVAL, QUICK, Written, connect, files, replace, salvage, set_aside, start_three,
    stentor,
};
use crate::harness::{TIMEOUT, get_at, refused, status};
use crate::{http_get, kv, stop, unstarted};

const OUTDATED: &str = "this member has an older copy of its data";

/// Kills a member, and copies its folder `member`.
fn take_copy(server: &mut Server) {
    server.kill();
    replace(&server.path("copy"), &server.member_dir());
}

fn put_back(server: &mut Server) {
    server.kill();
    replace(&server.member_dir(), &server.path("copy"));
}

/// Asserts that a new lineage has begun, whose clients must list their keys again.
async fn assert_history_is_gone(server: &Server) {
    let read = kv(server).await.range(get_at("k", 2)).await;
    refused(read, EtcdError::Compacted);
}

/// Copies a member and starts it again. Returns once the next member knows that the copy is outdated.
async fn take_outdated_copy(three: &mut [Server], member: usize, written: &mut Written) {
    take_copy(&mut three[member]);
    let voter = &three[member + 1];
    written.put(voter, member).await;
    let status = status(connect(voter)).await;
    let mut peer = PeerClient::new(
        Endpoint::try_from(voter.peer.clone().unwrap().url)
            .unwrap()
            .connect_lazy(),
    );

    three[member].restart().unwrap();
    let name = three[member].peer.clone().unwrap().name;
    let known = async {
        loop {
            let members = peer
                .members(MembersRequest {})
                .await
                .unwrap()
                .into_inner()
                .members;
            if members.iter().any(|member| {
                member.name == name && member.durable_index >= status.raft_applied_index
            }) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(TIMEOUT, known).await.unwrap();
}

/// Returns a cluster whose first member is down, with writes that the others have replaced, and what those have.
async fn with_abandoned_history() -> (Vec<Server>, Written) {
    let mut three = Processes::new(stentor(), 3, &QUICK)
        .unwrap()
        .start()
        .unwrap();
    let mut written = Written::to(&three[0]).await;
    let leader = three.leader(&[0, 1, 2]).await.unwrap();
    let mut three = std::mem::take(&mut three.servers);
    three.swap(leader, 2);

    three[2].kill();
    take_copy(&mut three[1]);
    three[1].restart().unwrap();
    let mut lost = written.clone();
    for _ in 0..50 {
        lost.put(&three[0], 0).await;
    }

    stop(&mut three[0]).await;
    put_back(&mut three[1]);
    Server::start_all(&mut three[1..]).unwrap();
    written.put(&three[1], 0).await;
    (three, written)
}

#[tokio::test]
async fn a_member_that_is_ahead_in_an_abandoned_history_never_serves_it() {
    let (mut three, written) = with_abandoned_history().await;
    three[0].restart().unwrap();
    written.is_served_by(&mut three[0]).await;
    assert_history_is_gone(&three[0]).await;
}

/// Returns the report of `stentorctl doctor`.
fn doctor(server: &Server) -> String {
    let output = ctl_command(stentorctl())
        .args(["--endpoints", &server.endpoint(), "doctor"])
        .output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

#[tokio::test]
async fn lost_writes_are_reported_until_they_are_removed_and_can_be_read() {
    let (mut three, mut written) = with_abandoned_history().await;

    for _ in 0..2 {
        three[0].restart().unwrap();
        assert!(set_aside(&three[0]).is_empty(), "nothing is damaged");
        three[0]
            .wait_for_log("only copy of acknowledged writes")
            .unwrap();
        assert!(http_get(three[0].port, "/metrics").contains("\nstentor_lost_writes_folders 1\n"));
        let report = doctor(&three[0]);
        assert!(
            report.contains("lost-writes.") && !report.contains("a client compacted"),
            "{report}"
        );
    }

    let folder = files::named(&three[0].data_dir(), |name| {
        name.starts_with("lost-writes.")
    })
    .remove(0);
    let mut rescue = unstarted(&[]);
    replace(&rescue.data_dir(), &folder);
    let command = format!(
        "stentor salvage --data-dir {} --force",
        rescue.data_dir().display()
    );
    salvage(&rescue, &command).unwrap();

    rescue.restart().unwrap();
    let rescued = Written::read(&mut rescue).await.unwrap().unwrap();
    assert!(
        rescued.revision() >= 61,
        "the folder must have all sixty writes"
    );
    written.put(&three[0], 0).await;
    written.is_served_by(&mut three[0]).await;

    std::fs::remove_dir_all(folder).unwrap();
    assert!(!doctor(&three[0]).contains("lost-writes."));
    let due = Instant::now() + TIMEOUT;
    while !http_get(three[0].port, "/metrics").contains("\nstentor_lost_writes_folders 0\n") {
        assert!(Instant::now() < due, "the folder is still reported");
        sleep(POLL_INTERVAL).await;
    }
}

/// The procedure of docs/guides/recovery.md for the data of an old member, after a failover to a second site.
#[tokio::test]
async fn an_intact_copy_of_one_member_can_be_read_without_its_cluster() {
    let mut three = start_three();
    let written = Written::to(&three[0]).await;
    for server in &mut three {
        server.kill();
    }

    let mut rescue = unstarted(&["--force-new-cluster", "--auto-repair=false"]);
    replace(&rescue.data_dir(), &three[0].data_dir());
    let command = format!(
        "stentor salvage --data-dir {} --force",
        rescue.data_dir().display()
    );
    salvage(&rescue, &command).unwrap();

    rescue.restart().unwrap();
    written.is_served_by(&mut rescue).await;
}

#[tokio::test]
async fn an_abandoned_history_does_not_win_by_a_truncated_log() {
    let (mut three, written) = with_abandoned_history().await;
    files::truncate_log(&three[0].data_dir());
    for server in &mut three[1..] {
        server.kill();
    }
    Server::start_all(&mut three).unwrap();
    written.is_served_by(&mut three[0]).await;
}

#[tokio::test]
async fn a_lost_store_is_not_replaced_by_one_of_an_abandoned_history() {
    let (mut three, written) = with_abandoned_history().await;
    stop(&mut three[2]).await;
    three[1].kill();
    std::fs::remove_dir_all(files::store(&three[2].data_dir())).unwrap();
    three[0].spawn().unwrap();
    three[2].spawn().unwrap();
    three[2].wait_for_log("can't get a store").unwrap();
    three[1].spawn().unwrap();
    for server in &mut three {
        server.wait_for_log(READY).unwrap();
        written.is_served_by(server).await;
    }
}

#[tokio::test]
async fn a_peer_that_was_killed_still_reveals_an_older_copy() {
    let mut three = start_three();
    let mut written = Written::to(&three[0]).await;
    take_outdated_copy(&mut three, 1, &mut written).await;

    // The entry that tells the peer how far member 1 had come is among the committed entries that it must replay.
    for key in 0..100 {
        written.put(&three[2], key).await;
    }
    three[2].kill();
    written.put(&three[0], 0).await;
    three[0].kill();

    put_back(&mut three[1]);
    three[1].spawn().unwrap();
    three[1].wait_for_log("standing for election").unwrap();
    three[2].spawn().unwrap();
    three[1].wait_for_log(OUTDATED).unwrap();

    three[0].spawn().unwrap();
    for server in &mut three {
        server.wait_for_log(READY).unwrap();
        written.is_served_by(server).await;
        assert!(set_aside(server).is_empty());
    }
}

#[tokio::test]
async fn a_current_an_older_and_an_empty_volume_serve_the_newest_log() {
    for state in ["new", "auto"] {
        let mut three = start_three();
        let mut written = Written::to(&three[0]).await;
        take_outdated_copy(&mut three, 0, &mut written).await;
        written.put(&three[1], 0).await;

        for server in &mut three {
            server.kill();
        }
        put_back(&mut three[0]);
        std::fs::remove_dir_all(three[2].data_dir()).unwrap();
        for server in &mut three[..2] {
            server.spawn().unwrap();
        }
        three[0].wait_for_log(OUTDATED).unwrap();

        three[2]
            .flags
            .push(format!("--initial-cluster-state={state}"));
        three[2].spawn().unwrap();
        for server in &mut three {
            server.wait_for_log(READY).unwrap();
            written.is_served_by(server).await;
        }

        // The two others may have acknowledged more.
        assert_history_is_gone(&three[0]).await;
        three[0].wait_for_log("authentication is OFF").unwrap();
    }
}

#[tokio::test]
async fn the_newest_of_three_copies_begins_a_new_lineage() {
    let mut three = start_three();
    let mut written = Written::to(&three[0]).await;
    take_outdated_copy(&mut three, 0, &mut written).await;
    take_outdated_copy(&mut three, 1, &mut written).await;
    take_copy(&mut three[2]);
    let lost = written.clone().put(&three[0], 0).await;
    for server in &mut three {
        put_back(server);
    }
    Server::start_all(&mut three).unwrap();
    for server in &mut three {
        written.is_served_by(server).await;
        assert!(set_aside(server).is_empty());
    }
    assert!(written.put(&three[0], 0).await > lost + 1);
    assert_history_is_gone(&three[0]).await;
}
