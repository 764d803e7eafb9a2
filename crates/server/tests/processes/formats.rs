//! Data directories of all supported formats, as the releases have written them.

use std::fs;
use std::path::Path;
use std::process::Command;

use stentor_harness::process::Server;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest, CompactionRequest, DefragmentRequest, LeaseGrantRequest,
    LeaseTimeToLiveRequest, MemberAddRequest, MemberListRequest,
};
use stentor_state::version::SUPPORTED;
use tonic::Request;

use super::{channel, kv, start, unstarted};
use crate::harness::{get, get_at, prefixed, put, put_with_lease};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/processes/formats");
const FLAGS: &[&str] = &["--bcrypt-cost=4"];
const LEASE: i64 = 7;
const LEARNER_URL: &str = "http://127.0.0.1:1";

fn tar(data_dir: &Path, arguments: &[&str]) {
    assert!(
        Command::new("tar")
            .arg("-C")
            .arg(data_dir)
            .args(arguments)
            .status()
            .unwrap()
            .success()
    );
}

/// Writes a data directory with every kind of record in its store, and with entries that only its log has.
async fn write_fixture(file: &Path) {
    let mut server = start(FLAGS);
    let mut kv = kv(&server).await;
    let channel = channel(&server).await;

    LeaseClient::new(channel.clone())
        .lease_grant(LeaseGrantRequest {
            id: LEASE,
            ttl: 1_000_000,
        })
        .await
        .unwrap();
    for request in [
        put("k1", "compacted"),
        put("k1", "old"),
        put("k1", "new"),
        put_with_lease("k2", "leased", LEASE),
    ] {
        kv.put(request).await.unwrap();
    }
    kv.compact(CompactionRequest {
        revision: 3,
        physical: true,
    })
    .await
    .unwrap();

    let add = MemberAddRequest {
        peer_ur_ls: vec![LEARNER_URL.to_owned()],
        is_learner: true,
    };
    ClusterClient::new(channel.clone())
        .member_add(add)
        .await
        .unwrap();

    let mut auth = AuthClient::new(channel.clone());
    auth.user_add(AuthUserAddRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    })
    .await
    .unwrap();
    auth.role_add(AuthRoleAddRequest {
        name: "root".into(),
    })
    .await
    .unwrap();
    auth.user_grant_role(AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    })
    .await
    .unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();

    let token = log_in(&server).await;
    MaintenanceClient::new(channel)
        .defragment(with(&token, DefragmentRequest {}))
        .await
        .unwrap();
    kv.put(with(&token, put("k3", "logged"))).await.unwrap();

    server.kill();
    tar(
        &server.data_dir(),
        &[
            "--owner=0",
            "--group=0",
            "--exclude=LOG*",
            "-czf",
            file.to_str().unwrap(),
            ".",
        ],
    );
}

async fn log_in(server: &Server) -> String {
    let request = AuthenticateRequest {
        name: "root".into(),
        password: "secret".into(),
    };
    AuthClient::new(channel(server).await)
        .authenticate(request)
        .await
        .unwrap()
        .into_inner()
        .token
}

fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    request
}

async fn check_fixture(file: &Path) {
    let mut server = unstarted(FLAGS);
    fs::create_dir(server.data_dir()).unwrap();
    tar(
        &server.data_dir(),
        &["--no-same-owner", "-xzf", file.to_str().unwrap()],
    );
    server.restart().unwrap();

    let mut kv = kv(&server).await;
    let channel = channel(&server).await;
    kv.range(get("k1"))
        .await
        .expect_err("authentication is enabled");
    let token = log_in(&server).await;

    let pairs = kv
        .range(with(&token, prefixed("k")))
        .await
        .unwrap()
        .into_inner()
        .kvs;
    let pairs: Vec<_> = pairs
        .iter()
        .map(|pair| (&pair.value[..], pair.mod_revision))
        .collect();
    assert_eq!(pairs, [(&b"new"[..], 4), (b"leased", 5), (b"logged", 6)]);

    let old = kv.range(with(&token, get_at("k1", 3))).await.unwrap();
    assert_eq!(old.get_ref().kvs[0].value, "old");
    kv.range(with(&token, get_at("k1", 2)))
        .await
        .expect_err("revision 2 is compacted");

    let request = LeaseTimeToLiveRequest {
        id: LEASE,
        keys: true,
    };
    let lease = LeaseClient::new(channel.clone())
        .lease_time_to_live(with(&token, request))
        .await
        .unwrap();
    assert_eq!(lease.get_ref().keys, ["k2"]);

    let members = ClusterClient::new(channel)
        .member_list(with(&token, MemberListRequest::default()))
        .await;
    let members = members.unwrap().into_inner().members;
    assert!(
        members.len() == 2
            && members
                .iter()
                .any(|member| member.peer_ur_ls == [LEARNER_URL]),
        "{members:?}"
    );

    kv.put(with(&token, put("k4", "v"))).await.unwrap();
}

/// `STENTOR_UPDATE_FIXTURE=1` writes the fixture of the current version first. Never change that of a released one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_of_all_versions_can_be_used() {
    let fixture = |version| Path::new(FIXTURES).join(format!("version-{version}.tar.gz"));
    if std::env::var_os("STENTOR_UPDATE_FIXTURE").is_some() {
        write_fixture(&fixture(SUPPORTED)).await;
    }
    for version in 1..=SUPPORTED {
        check_fixture(&fixture(version)).await;
    }
}
