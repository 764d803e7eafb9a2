//! Clusters with encrypted connections.

use stentor_harness::ca::Authority;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::Processes;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::{MemberAddRequest, MemberUpdateRequest};

use super::{ALL, put_until_done, unstarted_three};
use crate::harness::prefixed;
use crate::harness::tls::client;
use crate::tls::channel;
use crate::{preload, refusal, retry};

/// Creates a cluster with `https` URLs between the members, without starting it.
fn with_encrypted_peers(flags: &[&str]) -> Processes {
    let mut three = unstarted_three(flags);
    for peer in three.servers.iter_mut().flat_map(|server| &mut server.peer) {
        for urls in [&mut peer.listen_url, &mut peer.url, &mut peer.cluster] {
            *urls = urls.replace("http:", "https:");
        }
    }
    three
}

/// Writes through any member survive when one is killed, and exist on that member too after its restart.
async fn survives_a_kill(mut three: Processes) {
    for member in 0..3 {
        put_until_done(&mut three.kv(member), &format!("k{member}"), "v").await;
    }
    let leader = three.leader(ALL).await.unwrap();
    three[leader].restart().unwrap();
    put_until_done(&mut three.kv((leader + 1) % 3), "k-after", "v").await;
    for member in 0..3 {
        let found = three
            .kv(member)
            .range(prefixed("k"))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(found.kvs.len(), 4, "by member {member}");
    }
    three.converge().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_certificates_of_an_authority() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let ca = authority.write(folder.path(), "ca");
    let files = authority
        .sign("member", &["127.0.0.1"])
        .write(folder.path(), "member");
    let flags = ["", "peer-"].map(|who| {
        [
            format!("--{who}cert-file={}", files.certificate.display()),
            format!("--{who}key-file={}", files.key.display()),
            format!("--{who}trusted-ca-file={}", ca.display()),
            format!("--{who}client-cert-auth"),
        ]
    });
    let flags: Vec<_> = flags.iter().flatten().map(String::as_str).collect();

    let known = client(&authority.pem, Some(&authority.sign("client", &[])), b"h2");
    let mut three = with_encrypted_peers(&flags);
    for server in &mut three.servers {
        server.https = true;
    }
    three.connect = Box::new(move |server| channel(server.port, known.clone()));
    survives_a_kill(three.start().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_generated_certificates() {
    let three = with_encrypted_peers(&["--peer-auto-tls"]).start().unwrap();
    assert!((0..3).all(|member| {
        three[member]
            .data_dir()
            .join("fixtures/peer/cert.pem")
            .is_file()
    }));
    survives_a_kill(three).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_a_directory_of_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    authority.write(folder.path(), "ca");
    authority
        .sign("stentor-member", &["127.0.0.1"])
        .write(folder.path(), "tls");
    let user = client(&authority.pem, Some(&authority.sign("root", &[])), b"h2");

    let mut three = with_encrypted_peers(&[&format!("--cert-dir={}", folder.path().display())]);
    for server in &mut three.servers {
        server.https = true;
    }
    let known = user.clone();
    three.connect = Box::new(move |server| channel(server.port, known.clone()));

    let mut three = three.start().unwrap();
    put_until_done(&mut three.kv(0), "k", "v").await;
    // Scripts for etcd wait for this line.
    three[0]
        .wait_for_log("established TCP streaming connection with remote peer")
        .unwrap();

    let peer_url = &three[0].peer.as_ref().unwrap().listen_url;
    let (_, peer_port) = peer_url.rsplit_once(':').unwrap();
    let peer_port = peer_port.parse().unwrap();
    KvClient::new(channel(peer_port, user))
        .range(prefixed("k"))
        .await
        .unwrap_err();
    three[0]
        .wait_for_log(r#"the common name \"root\" is not allowed"#)
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_share_a_certificate_with_a_wildcard() {
    if !preload::WORKS {
        return stentor_harness::skip("there is no LD_PRELOAD");
    }

    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let files = authority
        .sign("member", &["*.etcd.test"])
        .write(folder.path(), "member");
    let mut cluster = with_encrypted_peers(&[
        &format!("--peer-cert-file={}", files.certificate.display()),
        &format!("--peer-key-file={}", files.key.display()),
        &format!(
            "--peer-trusted-ca-file={}",
            authority.write(folder.path(), "ca").display()
        ),
    ]);

    preload::add_to(&mut cluster.servers);
    let mut named = Vec::new();
    for peer in cluster
        .servers
        .iter_mut()
        .flat_map(|server| &mut server.peer)
    {
        peer.url = peer
            .url
            .replace("127.0.0.1", &format!("{}.etcd.test", peer.name));
        named.push(format!("{}={}", peer.name, peer.url));
        peer.cluster = named.join(",");
    }

    cluster[0].restart().unwrap();
    let peer_ur_ls = vec![cluster[1].peer.clone().unwrap().url];
    ClusterClient::new(cluster.channel(0))
        .member_add(MemberAddRequest {
            peer_ur_ls,
            is_learner: false,
        })
        .await
        .unwrap();

    cluster[1]
        .flags
        .push("--initial-cluster-state=existing".to_owned());
    cluster[1].restart().unwrap();
    put_until_done(&mut cluster.kv(1), "k", "v").await;
}

/// The procedure in docs/guides/certificates.md. `--initial-cluster` keeps its first value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_members_switch_to_https_one_by_one() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let ca = authority.write(folder.path(), "ca");
    let files = authority
        .sign("member", &["127.0.0.1"])
        .write(folder.path(), "member");
    let mut three = unstarted_three(&[]).start().unwrap();

    for &member in ALL {
        three.stop(member).await.unwrap();
        three[member].flags.extend([
            format!("--peer-cert-file={}", files.certificate.display()),
            format!("--peer-key-file={}", files.key.display()),
            format!("--peer-trusted-ca-file={}", ca.display()),
        ]);
        three[member].restart().unwrap();
        all_members_write(&three).await;
    }

    for &member in ALL {
        let id = three
            .status(member)
            .await
            .unwrap()
            .header
            .unwrap()
            .member_id;
        let peer = three[member].peer.as_mut().unwrap();
        peer.url = peer.url.replace("http:", "https:");
        peer.listen_url = peer.listen_url.replace("http:", "https:");
        let update = MemberUpdateRequest {
            id,
            peer_ur_ls: vec![peer.url.clone()],
        };

        let mut cluster = ClusterClient::new(three.channel((member + 1) % 3));
        retry(async || cluster.member_update(update.clone()).await).await;
        all_members_write(&three).await;

        three.stop(member).await.unwrap();
        three[member].restart().unwrap();
        all_members_write(&three).await;
    }
}

async fn all_members_write(three: &Processes) {
    for &member in ALL {
        put_until_done(&mut three.kv(member), "k", "v").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_members_in_the_data_decide_whether_an_authority_is_needed() {
    let folder = tempfile::tempdir().unwrap();
    let files = Authority::new()
        .sign("member", &["127.0.0.1"])
        .write(folder.path(), "member");
    let mut three = with_encrypted_peers(&["--peer-auto-tls"]).start().unwrap();
    three.stop(0).await.unwrap();

    three[0].flags = vec![
        "--initial-cluster=".to_owned(),
        format!("--peer-cert-file={}", files.certificate.display()),
        format!("--peer-key-file={}", files.key.display()),
    ];
    let error = refusal(&mut three[0]).await.to_string();
    assert!(error.contains("set --peer-trusted-ca-file"), "{error}");
}
