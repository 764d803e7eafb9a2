//! A member without data creates a cluster only if nothing shows that one existed. `auto.rs` has the cases in which
//! `--initial-cluster` names all members.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use stentor_harness::ca::Authority;
use stentor_harness::process::{Peer, READY, Server, free_url};
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::{MemberAddRequest, MemberPromoteRequest};

use super::auto::{WAITING, lose_data};
use super::{QUICK, Written, connect, files, stentor};
use crate::harness::{get, put};
use crate::{http_get, retry, unstarted};

const REFUSING: &str = "not serving clients, because";
const MISTAKE: &str = "this cluster was created empty, although";

/// An election timeout that no test outlasts. A member that listened for so long would never be ready.
const ENDLESS: [&str; 2] = ["--heartbeat-interval=5000", "--election-timeout=50000"];

/// Starts a single server, and grows it to three voters. The flags of the first one name only itself, as with kubeadm.
async fn grown(flags: &[&str], scheme: &str) -> (Vec<Server>, Written) {
    let mut three = Server::new_cluster(stentor(), 3, &[&QUICK, flags].concat()).unwrap();
    for peer in three.iter_mut().filter_map(|server| server.peer.as_mut()) {
        for urls in [&mut peer.listen_url, &mut peer.url, &mut peer.cluster] {
            *urls = urls.replace("http:", scheme);
        }
    }

    list_only_itself(&mut three[0]);
    three[0].restart().unwrap();
    let written = Written::to(&three[0]).await;
    for member in 1..3 {
        let (running, added) = three.split_at_mut(member);
        add_voter(&running[0], &mut added[0]).await;
    }
    (three, written)
}

fn list_only_itself(server: &mut Server) {
    let peer = server.peer.take().unwrap();
    server.peer = Some(Peer::alone(&peer.name, &peer.url));
}

/// Adds a learner with the peer URL of a server, and returns its id.
async fn add_learner(member: &Server, added: &Server) -> u64 {
    let request = MemberAddRequest {
        peer_ur_ls: vec![added.peer.as_ref().unwrap().url.clone()],
        is_learner: true,
    };
    let mut cluster = ClusterClient::new(connect(member));
    let response = retry(async || cluster.member_add(request.clone()).await).await;
    response.into_inner().member.unwrap().id
}

async fn add_voter(member: &Server, added: &mut Server) {
    let id = add_learner(member, added).await;
    added.restart().unwrap();
    let mut cluster = ClusterClient::new(connect(member));
    retry(async || cluster.member_promote(MemberPromoteRequest { id }).await).await;
}

/// Waits until the members know each other as voters, so that any two of them can go on.
async fn settle(three: &[Server], written: &mut Written) {
    for server in three {
        written.put(server, 0).await;
    }
    for server in three {
        let mut kv = KvClient::new(connect(server));
        retry(async || kv.range(get("k0")).await).await;
    }
}

/// Stops a grown cluster, and empties its first member. Returns what the others have.
async fn with_first_emptied() -> (Vec<Server>, Written) {
    let (mut three, mut written) = grown(&[], "http:").await;
    settle(&three, &mut written).await;
    for server in &mut three {
        server.kill();
    }

    lose_data(&mut three[0]);
    (three, written)
}

/// Starts the other two members, and waits until the first has rejected a call that they made with a leader.
async fn start_others(three: &mut [Server]) {
    Server::start_all(&mut three[1..]).unwrap();

    // Each of them has one call at a time, so the third call from now was made after they became ready.
    let rejected = || {
        let metrics = http_get(three[0].port, "/metrics");
        let counter = "stentor_peer_rejected_messages_total{reason=\"cluster\"} ";
        let count = metrics.lines().find_map(|line| line.strip_prefix(counter));
        count.map_or(0, |count| count.parse::<u64>().unwrap())
    };
    let enough = rejected() + 3;
    retry(async || (rejected() >= enough).then_some(()).ok_or("too few calls")).await;
}

fn init(server: &Server) -> Output {
    let mut command = Command::new(stentor());
    command.arg("init").args(server.command().get_args());
    command
        .env_clear()
        .envs(stentor_harness::programs::search_paths());
    command.output().unwrap()
}

/// Starts a server that must wait because of `evidence`.
fn start_in_vain(server: &mut Server, evidence: &str) {
    server.spawn().unwrap();
    server.wait_for_log(WAITING).unwrap();
    let log = server.log();
    assert!(
        log.contains(evidence) && log.contains("stentor init"),
        "{log}"
    );
    assert!(http_get(server.port, "/readyz").starts_with("HTTP/1.1 503"));
    assert_eq!(server.logged(READY), 0);
}

/// Starts a member without data, and checks that it gets these keys from the cluster that calls it.
async fn rejoin(server: &mut Server, written: &Written) {
    // The first call ends the wait, so the test doesn't depend on when it arrives.
    let usual_flags = server.flags.clone();
    server.flags.extend(ENDLESS.map(String::from));
    server.spawn().unwrap();
    server.wait_for_log("lets this member rejoin").unwrap();

    // The restart interrupts the repair.
    server.flags = usual_flags;
    server.spawn().unwrap();
    written.is_served_by(server).await;
}

async fn assert_serves(server: &Server) {
    let mut kv = KvClient::new(connect(server));
    kv.put(put("own", "v")).await.unwrap();
    assert_eq!(server.logged(REFUSING), 0);
}

#[tokio::test]
async fn the_first_member_of_a_grown_cluster_returns_to_it() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let ca = authority.write(folder.path(), "ca");
    let own = authority.sign("member", &["127.0.0.1"]);
    let own = own.write(folder.path(), "member");
    let tls = [
        format!("--peer-cert-file={}", own.certificate.display()),
        format!("--peer-key-file={}", own.key.display()),
        format!("--peer-trusted-ca-file={}", ca.display()),
        "--peer-client-cert-auth".to_owned(),
    ];

    let (mut three, mut written) = grown(&tls.each_ref().map(String::as_str), "https:").await;
    for state in ["auto", "new", "existing"] {
        settle(&three, &mut written).await;
        lose_data(&mut three[0]);
        written.put(&three[1], 1).await;

        three[0]
            .flags
            .push(format!("--initial-cluster-state={state}"));
        rejoin(&mut three[0], &written).await;
    }
}

#[tokio::test]
async fn a_member_remembers_the_call_of_its_cluster() {
    let (mut three, written) = with_first_emptied().await;
    // A single other member can call, but can't repair.
    three[1].spawn().unwrap();
    three[0].flags.extend(ENDLESS.map(String::from));
    three[0].spawn().unwrap();
    three[0]
        .wait_for_log("can't rejoin the cluster yet")
        .unwrap();
    three[1].kill();

    three[0].flags = QUICK.map(String::from).into();
    start_in_vain(&mut three[0], "at this peer URL");

    Server::start_all(&mut three[1..]).unwrap();
    written.is_served_by(&mut three[0]).await;
}

#[tokio::test]
async fn a_member_that_inherits_an_address_joins_no_strangers() {
    let (mut three, _) = with_first_emptied().await;
    Server::start_all(&mut three[1..]).unwrap();

    let url = three[0].peer.take().unwrap().url;
    three[0].peer = Some(Peer::alone("unrelated", &url));
    three[0].flags.extend(ENDLESS.map(String::from));
    three[0].spawn().unwrap();
    three[0].wait_for_log("has a member named").unwrap();
    assert_eq!(three[0].logged("repairing this member"), 0);
}

/// The chart's `replicas` goes from 3 to 1, the pod gets a new volume, and `replicas` goes back.
#[tokio::test]
async fn a_cluster_that_was_created_by_mistake_stops_and_keeps_its_data() {
    let (mut three, written) = with_first_emptied().await;
    three[0].restart().unwrap();
    let stray = Written::to(&three[0]).await;
    // The chart's Job adds a learner, which never joins.
    add_learner(&three[0], &three[1]).await;

    Server::start_all(&mut three[1..]).unwrap();
    three[0].wait_for_log(MISTAKE).unwrap();
    let refused = KvClient::new(connect(&three[0])).put(put("k0", "v")).await;
    assert_eq!(refused.unwrap_err().code(), tonic::Code::Unavailable);
    assert!(http_get(three[0].port, "/readyz").starts_with("HTTP/1.1 503"));
    written.is_served_by(&mut three[1]).await;

    // It needs no further call to stay out of service.
    for server in &mut three {
        server.kill();
    }
    three[0].spawn().unwrap();
    three[0].wait_for_log(MISTAKE).unwrap();

    // The operator decides for this cluster.
    three[0].flags.push("--force-new-cluster".to_owned());
    three[0].restart().unwrap();
    three[0].flags.pop();
    three[0].restart().unwrap();
    start_others(&mut three).await;
    stray.is_served_by(&mut three[0]).await;
    assert_serves(&three[0]).await;

    // And then for the other one.
    lose_data(&mut three[0]);
    rejoin(&mut three[0], &written).await;
}

#[tokio::test]
async fn a_damaged_member_does_not_give_up_because_of_one_stranger() {
    let (mut three, _) = with_first_emptied().await;
    three[0].restart().unwrap();

    fs::remove_dir_all(three[1].member_dir().join("log")).unwrap();
    three[1].spawn().unwrap();
    three[1]
        .wait_for_log("only members of another cluster")
        .unwrap();
}

#[tokio::test]
async fn a_cluster_without_a_leader_stops_no_other() {
    let (mut three, _) = with_first_emptied().await;
    three[0].restart().unwrap();
    three[1].spawn().unwrap();
    three[0]
        .wait_for_log("it belongs to another cluster")
        .unwrap();
    assert_serves(&three[0]).await;
}

#[tokio::test]
async fn a_wrong_url_in_member_add_stops_no_server() {
    let mut cluster = Server::start(stentor(), &QUICK).unwrap();
    let mut unrelated = Server::start(stentor(), &QUICK).unwrap();
    add_learner(&cluster, &unrelated).await;
    unrelated
        .wait_for_log("it belongs to another cluster")
        .unwrap();
    cluster.kill();
    assert_serves(&unrelated).await;
}

#[tokio::test]
async fn a_cluster_that_was_started_afresh_is_never_stopped() {
    let (mut three, _) = with_first_emptied().await;
    assert!(init(&three[0]).status.success());
    three[0].restart().unwrap();
    start_others(&mut three).await;
    assert_serves(&three[0]).await;

    let again = init(&three[0]);
    assert!(String::from_utf8_lossy(&again.stderr).contains("has the data of a member"));
    assert_eq!(again.status.code(), Some(1));
}

#[tokio::test]
async fn a_cluster_that_was_restored_is_never_stopped() {
    let (mut three, written) = grown(&[], "http:").await;
    let backup = three[0].path("backup.snap");
    let endpoint = three[0].endpoint();
    ctl(&["--endpoints", &endpoint, "snapshot", "save"], &[&backup]);
    settle(&three, &mut written.clone()).await;
    for server in &mut three {
        server.kill();
    }

    lose_data(&mut three[0]);
    let data_dir = three[0].data_dir();
    ctl(
        &["snapshot", "restore", "--data-dir"],
        &[&data_dir, &backup],
    );
    three[0].restart().unwrap();
    start_others(&mut three).await;
    written.is_served_by(&mut three[0]).await;
    assert_serves(&three[0]).await;
}

fn ctl(args: &[&str], paths: &[&Path]) {
    let mut command = Command::new(stentor_harness::programs::stentorctl());
    let output = command.args(args).args(paths).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test]
async fn a_cluster_that_has_gained_a_voter_is_never_stopped() {
    let (mut three, _) = with_first_emptied().await;
    three[0].restart().unwrap();

    let mut second = Server::new(stentor(), &QUICK).unwrap();
    let mut peer = Peer::alone("second", &free_url());
    peer.cluster = format!(
        "{},{}",
        three[0].peer.as_ref().unwrap().cluster,
        peer.cluster
    );
    second.peer = Some(peer);
    add_voter(&three[0], &mut second).await;

    start_others(&mut three).await;
    assert_serves(&three[0]).await;
}

#[tokio::test]
async fn a_single_server_with_backups_waits_until_the_operator_decides() {
    for state in ["auto", "new"] {
        let mut server = unstarted(&QUICK);
        let backups = server.path("backups");
        server.flags.extend([
            format!("--snapshot-dir={}", backups.display()),
            format!("--initial-cluster-state={state}"),
        ]);
        server.restart().unwrap();
        let has_backup = || {
            backups.exists() && !files::named(&backups, |name| name.ends_with(".snap")).is_empty()
        };
        retry(async || has_backup().then_some(()).ok_or("no backup")).await;

        // The consent covers one loss.
        for _ in 0..2 {
            server.kill();
            fs::remove_dir_all(server.member_dir()).unwrap();
            start_in_vain(&mut server, "has scheduled snapshots in");
            assert!(init(&server).status.success());
            server.restart().unwrap();
        }
    }
}

#[tokio::test]
async fn data_of_etcd_or_of_another_generation_prevents_an_empty_cluster() {
    let log_of_etcd = "member/wal/0000000000000000-0000000000000000.wal";
    for (file, evidence) in [
        // Bitnami's volume, and the same one after a takeover.
        (format!("data/{log_of_etcd}"), "has data of etcd"),
        ("data/member".to_owned(), "has data of etcd"),
        (format!("data-2/etcd/{log_of_etcd}"), "has data of etcd"),
        ("data-1/member/identity".to_owned(), "another generation"),
    ] {
        let mut server = unstarted(&[QUICK[0], QUICK[1], "--data-generation=2"]);
        let volume = server.path("volume");
        server.set_data_dir(volume.join("data-2"));
        let file = volume.join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "data").unwrap();

        start_in_vain(&mut server, evidence);
    }
}

#[test]
fn a_first_start_with_the_default_peer_url_does_not_wait() {
    let mut server = unstarted(&ENDLESS);
    // Other folders on the volume are no evidence.
    for folder in ["lost+found", "certificates/peer"] {
        fs::create_dir_all(server.data_dir().join(folder)).unwrap();
    }
    server.restart().unwrap();
}

#[tokio::test]
async fn deleting_each_member_folder_starts_afresh() {
    let mut three = Server::start_cluster(stentor(), 3, &QUICK).unwrap();
    Written::to(&three[0]).await;
    for server in &mut three {
        server.kill();
    }
    for server in &three {
        fs::remove_dir_all(server.member_dir()).unwrap();
    }

    Server::start_all(&mut three).unwrap();
    for server in &mut three {
        Written::default().is_served_by(server).await;
    }
}
