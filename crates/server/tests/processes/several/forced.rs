//! A surviving member of a cluster without quorum becomes a new cluster.

use std::process::Command;

use stentor_client::{Client, ErrorKind, KeyRange, Revision};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::{Peer, READY, Server, free_port, free_url};
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{
    HashKvRequest, HashKvResponse, LeaseGrantRequest, LeaseRevokeRequest, Member, MemberAddRequest,
    MemberListRequest, MemberPromoteRequest,
};

use super::{ALL, put_until_done, start_three, until_logged};
use crate::harness::{get, prefixed, put, revision};
use crate::{channel, http_get, kv, retry, unstarted};

const KEYS: usize = 60;

/// Returns the hash of the keys at a revision, or at the latest one if it is 0.
async fn hash(server: &Server, revision: i64) -> HashKvResponse {
    let mut maintenance = MaintenanceClient::new(channel(server).await);
    maintenance
        .hash_kv(HashKvRequest { revision })
        .await
        .unwrap()
        .into_inner()
}

async fn members(server: &Server) -> Vec<Member> {
    let mut cluster = ClusterClient::new(channel(server).await);
    cluster
        .member_list(MemberListRequest { linearizable: true })
        .await
        .unwrap()
        .into_inner()
        .members
}

/// Adds a learner to the cluster of `member`, and starts it. Returns its id too.
async fn add_learner(member: &Server, name: &str) -> (Server, u64) {
    let url = free_url();
    let mut all = vec![format!("{name}={url}")];
    for old in members(member).await {
        all.push(format!("{}={}", old.name, old.peer_ur_ls[0]));
    }

    let mut cluster = ClusterClient::new(channel(member).await);
    let add = MemberAddRequest {
        peer_ur_ls: vec![url.clone()],
        is_learner: true,
    };
    let added = cluster.member_add(add).await.unwrap().into_inner();
    let id = added.member.unwrap().id;

    let mut new = unstarted(&["--initial-cluster-state=existing"]);
    new.peer = Some(Peer {
        cluster: all.join(","),
        ..Peer::alone(name, &url)
    });
    new.restart().unwrap();
    (new, id)
}

/// Adds a member to a single-member cluster, starts it and promotes it.
async fn add_voter(alone: &Server) -> Server {
    let (new, id) = add_learner(alone, "new").await;
    let mut cluster = ClusterClient::new(channel(alone).await);
    retry(async || cluster.member_promote(MemberPromoteRequest { id }).await).await;
    new
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_data_directory_can_become_a_new_cluster() {
    let mut three = start_three(&[]);
    for n in 0..KEYS {
        put_until_done(&mut three.kv(n % 3), &format!("k{n}"), format!("{n}")).await;
    }
    three.converge().await.unwrap();
    let before = three.kv(1).range(prefixed("k")).await.unwrap().into_inner();
    let id = before.header.unwrap().member_id;

    three[1].kill();
    three[1].flags = vec!["--force-new-cluster".to_owned()];
    assert!(
        three[1].restart().is_err(),
        "the other two are still running"
    );
    let log = three[1].log();
    assert!(
        log.contains("would split a cluster that is running"),
        "{log}"
    );
    assert!(log.contains("STENTOR_FORCE_NEW_CLUSTER"), "{log}");

    for server in &mut three.servers {
        server.kill();
    }
    let alone = &mut three[1];
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(alone.data_dir())
            .arg(alone.path("copy"))
            .status()
            .unwrap()
            .success()
    );
    alone.set_data_dir(alone.path("copy"));

    let mut bumped = None;
    // The flag is needed only for one start. Its effect persists without it.
    for flag in [Some("--force-new-cluster"), None] {
        alone.flags = flag.into_iter().map(str::to_owned).collect();
        alone.restart().unwrap();
        let found = kv(alone).await.range(prefixed("k")).await.unwrap();
        assert_eq!(found.get_ref().kvs, before.kvs, "{flag:?}");

        // The other members may have had more revisions.
        let compacted = hash(alone, 0).await.compact_revision;
        assert!(
            compacted > revision(before.header) && compacted == *bumped.get_or_insert(compacted),
            "{flag:?}"
        );

        assert_eq!(
            members(alone)
                .await
                .iter()
                .map(|member| member.id)
                .collect::<Vec<_>>(),
            [id],
            "{flag:?}"
        );
        kv(alone)
            .await
            .put(put("alone", format!("{flag:?}")))
            .await
            .unwrap();
    }

    let new = add_voter(alone).await;
    // The new voter learns of its promotion slightly later than the leader.
    put_until_done(&mut kv(&new).await, "grown", "v").await;
    let copied = kv(&new).await.range(prefixed("k")).await.unwrap();
    assert_eq!(copied.get_ref().count, KEYS as i64);
    let grown = kv(alone).await.range(get("grown")).await.unwrap();
    assert_eq!(grown.get_ref().count, 1);
    let all = members(&new).await;
    assert_eq!(all.iter().filter(|member| !member.is_learner).count(), 2);
}

/// Only one of the old members hears from the survivor, and tells the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_members_remember_that_one_has_continued_alone() {
    const LEFT_BEHIND: &str = "has left this cluster, and continues alone";
    let metrics_ports = [free_port(), free_port()];
    let mut three = start_three(&[]);
    put_until_done(&mut three.kv(0), "k", "old").await;
    three.converge().await.unwrap();
    for server in &mut three.servers {
        server.kill();
    }

    three[2].flags = vec!["--force-new-cluster".to_owned()];
    three[2].restart().unwrap();
    put_until_done(&mut three.kv(2), "k", "new").await;
    three[0].spawn().unwrap();
    three[0].wait_for_log(LEFT_BEHIND).unwrap();
    three[2].kill();

    for (member, port) in metrics_ports.into_iter().enumerate() {
        three[member].flags = vec![format!("--listen-metrics-urls=http://127.0.0.1:{port}")];
        three[member].spawn().unwrap();
    }
    for (member, port) in metrics_ports.into_iter().enumerate() {
        three[member].wait_for_log(LEFT_BEHIND).unwrap();
        three[member].wait_for_log("established TCP").unwrap();
        let has_leader = || http_get(port, "/metrics").contains("etcd_server_has_leader 1");
        retry(async || has_leader().then_some(()).ok_or("no leader")).await;
        let ready = http_get(port, "/readyz?verbose");
        assert!(
            ready.contains("another cluster serves in its place"),
            "{ready}"
        );
        assert_eq!(three[member].logged(READY), 0);
    }

    // The operator gives up the survivor's writes.
    std::fs::remove_dir_all(three[2].data_dir()).unwrap();
    three[2].flags.clear();
    three[2].spawn().unwrap();
    for member in [0, 1] {
        three[member].wait_for_log(READY).unwrap();
    }
    three[2].kill();
    for member in [0, 1] {
        three[member].spawn().unwrap();
    }
    for member in [0, 1] {
        three[member].wait_for_log(READY).unwrap();
        let found = retry(async || three.kv(member).range(get("k")).await).await;
        assert_eq!(found.get_ref().kvs[0].value, "old");
    }
}

/// Follows docs/guides/second-site.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_takes_over_from_a_lost_site() {
    let mut site = start_three(&[]);
    put_until_done(&mut site.kv(0), "k", "copied").await;
    let lease = LeaseGrantRequest { id: 7, ttl: 600 };
    LeaseClient::new(site.channel(0))
        .lease_grant(lease)
        .await
        .unwrap();
    site.converge().await.unwrap();
    let (mut standby, _) = add_learner(&site[0], "standby").await;

    // The standby misses a write, and takes over only once the site is gone.
    standby.kill();
    let lost = site.kv(0).put(put("k", "lost")).await.unwrap();
    let lost = lost.into_inner().header.unwrap();
    site.converge().await.unwrap();
    standby.peer = standby
        .peer
        .take()
        .map(|own| Peer::alone(&own.name, &own.url));
    standby.flags = vec!["--initial-cluster-state=auto".to_owned()];
    standby.set_variable("STENTOR_FORCE_NEW_CLUSTER", Some("true"));
    assert!(standby.restart().is_err());
    assert!(standby.logged("would split a cluster that is running") > 0);
    for server in &mut site.servers {
        server.kill();
    }
    standby.restart().unwrap();

    let found = kv(&standby)
        .await
        .range(get("k"))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(found.kvs[0].value, "copied");
    assert_eq!(found.header.unwrap().cluster_id, lost.cluster_id);
    let mut leases = LeaseClient::new(channel(&standby).await);
    leases
        .lease_revoke(LeaseRevokeRequest { id: lease.id })
        .await
        .unwrap();

    let client = Client::builder([standby.endpoint()]).build().unwrap();
    let resumed = client
        .watch(KeyRange::key("k"))
        .from(Revision::new(lost.revision + 1).unwrap());
    let error = match resumed.await {
        Ok(mut watch) => watch.next().await.unwrap().unwrap_err(),
        Err(error) => error,
    };
    assert_eq!(error.kind(), ErrorKind::Compacted);

    // The old members return with their majority, but stop serving once they reach the standby.
    for &member in ALL {
        site.spawn(member).unwrap();
    }
    for &member in ALL {
        until_logged(&site[member], "not serving clients, because", 1).await;
    }

    let new = add_voter(&standby).await;
    put_until_done(&mut kv(&new).await, "grown", "v").await;
    let found = kv(&new).await.range(get("k")).await.unwrap();
    assert_eq!(found.get_ref().kvs[0].value, "copied");
}
