//! Each refusal to use a data directory gives advice. These tests follow it. The table does so for `stentor salvage`.

use std::fs;
use std::process::Command;

use stentor_harness::process::{Peer, Server};
use stentor_harness::programs::Release;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::{MemberAddRequest, MemberListRequest, MemberRemoveRequest};

use super::files::{Harm, Part, named};
use super::{QUICK, SCRUBBED, Written, connect, failure, refusal, set_aside, start_three, stentor};
use crate::{retry, start, stop, unstarted};

#[track_caller]
fn says(advice: &str, text: &str) {
    assert!(advice.contains(text), "{text:?} is not in {advice:?}");
}

/// Adds a server to the cluster of another one as a learner, and starts it with a new data directory.
async fn add_again(server: &mut Server, to: &Server) {
    let mut cluster = ClusterClient::new(connect(to));
    let peer = server.peer.as_mut().unwrap();
    let added = cluster
        .member_add(MemberAddRequest {
            peer_ur_ls: vec![peer.url.clone()],
            is_learner: true,
        })
        .await;

    let mut entries = Vec::new();
    for member in added.unwrap().into_inner().members {
        // The new member has no name in the list until it has started.
        let name = if member.name.is_empty() {
            &peer.name
        } else {
            &member.name
        };
        entries.push(format!("{name}={}", member.peer_ur_ls[0]));
    }
    peer.cluster = entries.join(",");

    server
        .flags
        .push("--initial-cluster-state=existing".to_owned());
    server.set_data_dir(server.path("new"));
    server.spawn().unwrap();
}

#[tokio::test]
async fn repairs_can_be_turned_off_and_are_not_repeated_for_ever() {
    let mut three = start_three();
    let written = Written::to(&three[0]).await;
    let member = &mut three[0];
    member.kill();
    Part::Log.damage(&member.data_dir(), Harm::Delete);
    for (flag, advice) in [
        ("--auto-repair=false", "without --auto-repair=false"),
        ("--force-new-cluster", "start this one without the flag"),
    ] {
        member.flags.push(flag.to_owned());
        says(&refusal(member).await, advice);
        member.flags.pop();
    }
    assert!(set_aside(member).is_empty());

    let earlier = [1, 2, 3].map(|day| member.data_dir().join(format!("damaged.2020-01-0{day}")));
    for folder in &earlier {
        fs::create_dir(folder).unwrap();
    }
    says(
        &refusal(member).await,
        &format!("delete {}", earlier[0].display()),
    );
    fs::remove_dir(&earlier[0]).unwrap();
    member.spawn().unwrap();
    written.is_served_by(member).await;
}

#[tokio::test]
async fn a_member_that_knows_no_others_is_told_to_name_them() {
    let mut three = start_three();
    let written = Written::to(&three[0]).await;
    let member = &mut three[0];
    member.kill();
    Part::Member.damage(&member.data_dir(), Harm::Flip);
    Part::Store.damage(&member.data_dir(), Harm::Delete);
    let peer = member.peer.clone().unwrap();
    member.peer = Some(Peer::alone(&peer.name, &peer.url));
    says(
        &refusal(member).await,
        "start it with the other members in --initial-cluster",
    );
    member.peer = Some(peer);
    member.spawn().unwrap();
    written.is_served_by(member).await;
}

#[tokio::test]
async fn a_removed_member_is_not_repaired() {
    let mut three = start_three();
    let written = Written::to(&three[1]).await;
    let [removed, other, _] = &mut three[..] else {
        unreachable!()
    };

    let mut cluster = ClusterClient::new(connect(other));
    let members = cluster
        .member_list(MemberListRequest::default())
        .await
        .unwrap()
        .into_inner()
        .members;
    let id = members
        .iter()
        .find(|member| member.name == "m0")
        .unwrap()
        .id;

    stop(removed).await;
    retry(async || cluster.member_remove(MemberRemoveRequest { id }).await).await;
    Part::Log.damage(&removed.data_dir(), Harm::Delete);
    says(
        &refusal(removed).await,
        "If this member was removed, add it again",
    );
    assert!(set_aside(removed).is_empty());

    add_again(removed, other).await;
    written.is_served_by(removed).await;
}

#[tokio::test]
async fn one_of_two_members_cannot_be_repaired() {
    let mut two = Server::start_cluster(stentor(), 2, &QUICK).unwrap();
    let written = Written::to(&two[0]).await;
    let [damaged, intact] = &mut two[..] else {
        unreachable!()
    };
    damaged.kill();
    Part::Log.damage(&damaged.data_dir(), Harm::Delete);
    says(
        &refusal(damaged).await,
        "start the intact member once with --force-new-cluster",
    );
    intact.flags.push("--force-new-cluster".to_owned());
    intact.restart().unwrap();
    add_again(damaged, intact).await;
    written.is_served_by(damaged).await;
}

#[tokio::test]
async fn the_directory_of_another_cluster_is_never_replaced() {
    let mut three = start_three();
    let mut stranger = start(&[]);
    let written = Written::to(&three[0]).await;
    let foreign = Written::to(&stranger).await;
    stop(&mut stranger).await;
    let member = &mut three[0];
    member.set_data_dir(stranger.data_dir());
    says(&refusal(member).await, "give it a new --data-dir");
    stranger.spawn().unwrap();
    foreign.is_served_by(&mut stranger).await;
    stop(&mut stranger).await;
    Part::Log.damage(&stranger.data_dir(), Harm::Delete);
    says(&refusal(member).await, "give it a new --data-dir");
    assert!(set_aside(member).is_empty());

    member.set_data_dir(member.path("new"));
    member.spawn().unwrap();
    written.is_served_by(member).await;
}

#[tokio::test]
async fn directories_that_were_not_mounted_are_used_once_they_are() {
    let mut server = unstarted(&[]);
    server
        .flags
        .push(format!("--wal-dir={}", server.path("wal").display()));
    server.restart().unwrap();
    let written = Written::to(&server).await;
    for directory in [server.path("wal"), server.data_dir()] {
        server.kill();
        fs::rename(&directory, server.path("unmounted")).unwrap();
        says(
            &refusal(&mut server).await,
            "check that --data-dir and --wal-dir are correct and mounted",
        );
        fs::remove_dir_all(&directory).unwrap();
        fs::rename(server.path("unmounted"), &directory).unwrap();
        server.spawn().unwrap();
        written.is_served_by(&mut server).await;
    }
}

#[tokio::test]
async fn files_beside_the_member_folder_are_used_once_they_are_moved_into_it() {
    let mut server = start(&[]);
    let written = Written::to(&server).await;
    server.kill();
    for path in named(&server.member_dir(), |name| {
        !name.starts_with("snap") && name != "wal"
    }) {
        fs::rename(&path, server.data_dir().join(path.file_name().unwrap())).unwrap();
    }

    let advice = refusal(&mut server).await;
    let command = advice.split('`').find(|part| part.starts_with("cd "));
    let status = Command::new("sh").args(["-c", command.unwrap()]).status();
    assert!(status.unwrap().success());

    server.spawn().unwrap();
    written.is_served_by(&mut server).await;
}

#[tokio::test]
async fn each_start_checks_earlier_damage_again() {
    let mut server = unstarted(&[]);
    server.restart().unwrap();
    let written = Written::to(&server).await;
    stop(&mut server).await;
    server.restart().unwrap();
    server.wait_for_log(SCRUBBED).unwrap();
    // The table is damaged only while the server runs, as by a faulty cable.
    let table = Part::Table.find(&server.data_dir()).remove(0);
    let intact = fs::read(&table).unwrap();
    Part::Table.damage(&server.data_dir(), Harm::Flip);
    assert_eq!(Written::read(&mut server).await.unwrap(), None);
    failure(&mut server).await.unwrap();
    says(&refusal(&mut server).await, "stentor salvage");
    assert_eq!(server.logged(stentor_harness::process::READY), 0);

    fs::write(&table, intact).unwrap();
    for checks in [1, 0] {
        server.restart().unwrap();
        written.is_served_by(&mut server).await;
        assert_eq!(server.logged("reading the whole store"), checks);
    }
}

#[tokio::test]
async fn a_data_directory_looks_like_one_of_etcd_but_etcd_does_not_start_on_it() {
    let mut server = start(&[]);
    let written = Written::to(&server).await;

    // k0s looks for the database, and RKE2 for the WAL directory.
    let [database, wal] = ["member/snap/db", "member/wal"].map(|name| server.data_dir().join(name));
    assert!(database.exists() && !database.is_dir() && wal.is_dir());

    // A start restores both.
    fs::remove_file(&database).unwrap();
    fs::write(&database, "").unwrap();
    fs::remove_dir_all(&wal).unwrap();
    server.restart().unwrap();
    assert!(wal.is_dir());
    stop(&mut server).await;

    for release in Release::all_or_skip() {
        let mut etcd = Server::new(&release.etcd, &[]).unwrap();
        etcd.set_data_dir(server.data_dir());
        for flags in [
            Vec::new(),
            vec!["--force-new-cluster".to_owned()],
            vec![format!("--wal-dir={}", etcd.path("wal").display())],
        ] {
            etcd.flags = flags;
            etcd.spawn().unwrap();
            assert!(
                !etcd.ended().await.unwrap().success() && etcd.log().contains("open database"),
                "{}",
                etcd.log_tail()
            );
        }
    }

    server.spawn().unwrap();
    written.is_served_by(&mut server).await;
}

#[tokio::test]
async fn data_is_intact_after_etcd_was_started_on_it() {
    let Some(release) = Release::newest_or_skip() else {
        return;
    };
    let mut server = start(&[]);
    let written = Written::to(&server).await;
    stop(&mut server).await;
    // Without the placeholder, etcd creates its database before it fails.
    let member = server.member_dir();
    fs::remove_file(member.join("snap/db")).unwrap();
    let mut etcd = Server::new(&release.etcd, &[]).unwrap();
    etcd.set_data_dir(server.data_dir());
    etcd.spawn().unwrap();
    assert!(!etcd.ended().await.unwrap().success());

    says(
        &refusal(&mut server).await,
        "move only `member/snap` out of",
    );
    fs::rename(member.join("snap"), server.path("of etcd")).unwrap();
    server.spawn().unwrap();
    written.is_served_by(&mut server).await;
    assert!(member.join("snap/db").exists());
}

#[tokio::test]
async fn a_damaged_copy_is_replaced_and_no_member_starts_on_one() {
    let source = Server::start(stentor(), &[]).unwrap();
    let written = Written::to(&source).await;
    let mut relay = Server::start_relay(stentor(), &source.endpoint(), &[]).unwrap();
    stop(&mut relay).await;
    assert!(
        relay.data_dir().join("member/snap/db").exists(),
        "etcd must not start there"
    );
    relay.source = None;
    says(&refusal(&mut relay).await, "is the directory of a relay");
    relay.source = Some(source.endpoint());
    Part::Segment.damage(&relay.member_dir().join("relay-copy"), Harm::Flip);
    relay.spawn().unwrap();
    written.is_served_by(&mut relay).await;
    relay
        .wait_for_log("starting again with an empty store")
        .unwrap();
}
