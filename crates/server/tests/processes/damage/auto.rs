//! By default, the same flags create a cluster, and never create it a second time.

use std::fs;
use std::time::Instant;

use stentor_harness::process::{READY, Server};
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::{MemberAddRequest, MemberListRequest};
use tokio::time::sleep;

use super::{POLL_INTERVAL, QUICK, Written, connect, files, stentor};
use crate::harness::TIMEOUT;
use crate::http_get;

pub(super) const WAITING: &str = "waiting until its cluster runs";

fn unstarted(members: usize) -> Vec<Server> {
    Server::new_cluster(stentor(), members, &QUICK).unwrap()
}

pub(super) fn lose_data(server: &mut Server) {
    server.kill();
    fs::remove_dir_all(server.data_dir()).unwrap();
}

/// Starts these members, and checks that they wait without creating a file.
fn start_in_vain(servers: &mut [Server]) {
    for server in servers.iter_mut() {
        server.spawn().unwrap();
    }
    for server in servers {
        server.wait_for_log(WAITING).unwrap();
        assert!(http_get(server.port, "/livez").starts_with("HTTP/1.1 200"));
        let ready = http_get(server.port, "/readyz");
        assert!(
            ready.starts_with("HTTP/1.1 503") && ready.contains("has no data"),
            "{ready}"
        );
        assert!(!server.data_dir().exists());
    }
}

#[tokio::test]
async fn empty_members_wait_for_the_one_that_may_have_data() {
    let mut three = unstarted(3);
    start_in_vain(&mut three[..2]);
    three[2].spawn().unwrap();
    for server in &mut three {
        server.wait_for_log(READY).unwrap();
    }
    let written = Written::to(&three[0]).await;

    lose_data(&mut three[2]);
    for server in &mut three {
        server.kill();
    }
    start_in_vain(&mut three[2..]);
    Server::start_all(&mut three[..2]).unwrap();
    three[2].wait_for_log(READY).unwrap();
    written.is_served_by(&mut three[2]).await;

    // With `new`, these two would serve an empty store.
    three[2].kill();
    for server in &mut three[..2] {
        lose_data(server);
    }
    start_in_vain(&mut three[..2]);
    three[2].spawn().unwrap();
    for server in &mut three[..2] {
        server.wait_for_log("can't rejoin the cluster yet").unwrap();
        assert_eq!(server.logged(READY), 0);
    }
}

#[tokio::test]
async fn a_late_member_gets_a_min_vote_position_without_counting_as_repaired() {
    let mut three = unstarted(3);
    for server in &mut three[..2] {
        server.flags.push("--initial-cluster-state=new".to_owned());
    }
    Server::start_all(&mut three[..2]).unwrap();
    let written = Written::to(&three[0]).await;
    three[2].restart().unwrap();
    written.is_served_by(&mut three[2]).await;
    assert_eq!(
        (
            three[2].logged("lets this member rejoin"),
            three[2].logged("repairing this member")
        ),
        (1, 0)
    );
    assert!(
        http_get(three[2].port, "/metrics").contains("stentor_last_repair_timestamp_seconds 0")
    );
}

#[tokio::test]
async fn a_member_waits_until_it_is_added() {
    for is_learner in [true, false] {
        let mut three = unstarted(3);
        let first = three[0].peer.as_mut().unwrap();
        first.cluster = format!("{}={}", first.name, first.url);
        three[0].restart().unwrap();
        let written = Written::to(&three[0]).await;

        start_in_vain(&mut three[1..2]);
        let peer_ur_ls = vec![three[1].peer.as_ref().unwrap().url.clone()];
        let mut cluster = ClusterClient::new(connect(&three[0]));
        cluster
            .member_add(MemberAddRequest {
                peer_ur_ls,
                is_learner,
            })
            .await
            .unwrap();

        three[1].wait_for_log(READY).unwrap();
        written.is_served_by(&mut three[1]).await;
        let list = cluster.member_list(MemberListRequest::default()).await;
        assert_eq!(list.unwrap().get_ref().members.len(), 2);
    }
}

/// The cluster has no leader until one of the added voters runs.
#[tokio::test]
async fn voters_that_were_added_together_join_without_a_leader() {
    let flags = [QUICK[0], QUICK[1], "--strict-reconfig-check=false"];
    let mut four = Server::new_cluster(stentor(), 4, &flags).unwrap();
    let all = four[0].peer.as_ref().unwrap().cluster.clone();
    let first_two = Vec::from_iter(all.split(',').take(2)).join(",");
    for server in &mut four[..2] {
        server.peer.as_mut().unwrap().cluster.clone_from(&first_two);
    }
    Server::start_all(&mut four[..2]).unwrap();
    let written = Written::to(&four[0]).await;

    let mut cluster = ClusterClient::new(connect(&four[0]));
    for added in &four[2..] {
        let request = MemberAddRequest {
            peer_ur_ls: vec![added.peer.as_ref().unwrap().url.clone()],
            is_learner: false,
        };
        cluster.member_add(request).await.unwrap();
    }

    Server::start_all(&mut four[2..]).unwrap();
    written.is_served_by(&mut four[3]).await;
}

#[tokio::test]
async fn the_snapshots_of_one_member_prevent_an_empty_cluster() {
    let mut three = unstarted(3);
    let backups = three[1].path("backups");
    three[1]
        .flags
        .push(format!("--snapshot-dir={}", backups.display()));
    Server::start_all(&mut three).unwrap();
    let due = Instant::now() + TIMEOUT;
    while !backups.exists() || files::named(&backups, |name| name.starts_with("m1-")).is_empty() {
        assert!(Instant::now() < due, "{}", three[1].log_tail());
        sleep(POLL_INTERVAL).await;
    }
    for server in &mut three {
        lose_data(server);
    }
    start_in_vain(&mut three);
    assert_eq!(three[0].logged("has scheduled snapshots in"), 0);
    assert!(three[1].logged("has scheduled snapshots in") > 0);

    fs::remove_dir_all(backups).unwrap();
    three[1].restart().unwrap();
}
