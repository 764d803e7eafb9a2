//! What a server does about a violated invariant. Only a debug build can be made to find one, and it then takes the same
//! path as a release.

use std::path::Path;
use std::process::Command;

use futures::{StreamExt as _, stream};
use stentor_conventions::invariants::planned::VARIABLE;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::{Processes, Server};
use stentor_harness::requests::refused;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    MoveLeaderRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use stentor_server::ErrorKind;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::harness::{TIMEOUT, prefixed, put};
use crate::{channel, http_get, kv, log, retry};

const ALL: &[usize] = &[0, 1, 2];

/// More writes than it takes to reach entry 30 of the log.
const WRITES: i64 = 40;

/// The applier's check that it gets entry 30 after entry 29.
const OUT_OF_ORDER: &str = "entry 30 was committed instead of";

/// Returns the debug build, even if the other tests are given a release.
fn debug_build() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_stentor"))
}

/// Starts a single server, in which the check with this message fails.
fn start_with_violation(message: &str, flags: &[&str]) -> Server {
    let mut server = Server::new(debug_build(), flags).unwrap();
    server.set_variable(VARIABLE, Some(message));
    server.restart().unwrap();
    server
}

/// Checks that a member exits with a failure, and says why and what to do. Its next start has no violation.
async fn assert_stops(server: &mut Server, message: &str) {
    let status = timeout(TIMEOUT, server.ended()).await;
    let status = status.expect("the member goes on").unwrap();
    assert_eq!(status.code(), Some(1), "{}", server.log());

    let lines = log(server);
    let failure = lines.iter().find(|line| line["msg"] == "server failed");
    let error = failure.unwrap()["error"].as_str().unwrap();
    assert!(
        error.contains(message) && error.contains("save its log, and start it again"),
        "{error}"
    );
    server.set_variable(VARIABLE, None);
}

async fn count_keys(server: &Server) -> i64 {
    let mut kv = kv(server).await;
    let listed = retry(async || kv.range(prefixed("k")).await).await;
    listed.into_inner().count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_stops_instead_of_sending_an_unsaved_vote() {
    let message = "is to be sent, but the disk has";
    let three = Processes::new(debug_build(), 3, &[]).unwrap();
    let mut three = three.start().unwrap();
    retry(async || three.put(0, "k", "before").await).await;

    // Members 1 and 2 have no leader, and can't elect one without the vote of member 2.
    for server in &mut three.servers {
        server.kill();
    }
    three[2].set_variable(VARIABLE, Some(message));
    three.spawn(1).unwrap();
    three.spawn(2).unwrap();
    assert_stops(&mut three[2], message).await;

    three[0].restart().unwrap();
    retry(async || three.put(0, "k", "after").await).await;

    three[2].restart().unwrap();
    let value = retry(async || three.get(2, "k").await).await;
    assert_eq!(value.unwrap(), "after");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_stops_instead_of_replacing_a_committed_entry_and_the_others_go_on() {
    let message = "entry 30 is to be replaced";
    let mut three = Processes::new(debug_build(), 3, &[]).unwrap();
    three[2].set_variable(VARIABLE, Some(message));
    let mut three = three.start().unwrap();
    retry(async || hand_over(&three, 2).await).await;

    for n in 0..WRITES {
        retry(async || three.put(0, &format!("k{n}"), "").await).await;
    }
    assert_stops(&mut three[2], message).await;

    three[2].restart().unwrap();
    for &member in ALL {
        assert_eq!(count_keys(&three[member]).await, WRITES);
    }
}

/// Makes a member the leader.
async fn hand_over(three: &Processes, to: usize) -> anyhow::Result<()> {
    let leader = three.leader(ALL).await?;
    let target_id = three.status(to).await?.header.unwrap().member_id;
    MaintenanceClient::new(three.channel(leader))
        .move_leader(MoveLeaderRequest { target_id })
        .await?;
    Ok(())
}

#[tokio::test]
async fn a_single_server_stops_and_keeps_its_writes_even_if_it_may_stay_read_only() {
    let mut server = start_with_violation(OUT_OF_ORDER, &["--read-only-after-disk-failure"]);
    let mut kv = kv(&server).await;

    let mut acknowledged = 0;
    let failure = loop {
        assert!(acknowledged < WRITES, "the member goes on");
        match kv.put(put(&format!("k{acknowledged}"), "")).await {
            Ok(_) => acknowledged += 1,
            Err(status) => break status,
        }
    };
    assert_eq!(failure.code(), Code::Unavailable, "{failure:?}");
    assert_stops(&mut server, OUT_OF_ORDER).await;

    // The write that has failed may be in the log.
    server.restart().unwrap();
    assert!((acknowledged..=acknowledged + 1).contains(&count_keys(&server).await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_on_which_all_members_fail_is_refused_and_none_stops() {
    let mut three = Processes::new(debug_build(), 3, &[]).unwrap();
    for server in &mut three.servers {
        server.set_variable(VARIABLE, Some("k-refused"));
    }
    let mut three = three.start().unwrap();
    let leader = three.leader(ALL).await.unwrap();

    let before = retry(async || three.put(leader, "k-before", "").await).await;
    let response = three.kv(leader).put(put("k-refused", "")).await;
    refused(response, EtcdError::Internal);
    assert_eq!(three.put(leader, "k-after", "").await.unwrap(), before + 1);

    // After a crash, a member finds the entry in its log again.
    three[leader].restart().unwrap();
    for &member in ALL {
        assert_eq!(count_keys(&three[member]).await, 2);
    }
    three.converge().await.unwrap();
}

/// Watches the key `k` from its first change, and returns the first response that has events.
async fn first_events(server: &Server, watch_id: i64) -> Result<WatchResponse, Status> {
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "k".into(),
            start_revision: 2,
            watch_id,
            ..WatchCreateRequest::default()
        })),
    };
    let requests = stream::iter([create]).chain(stream::pending());
    let mut client = WatchClient::new(channel(server).await);
    let mut responses = client.watch(requests).await?.into_inner();

    loop {
        let response = timeout(TIMEOUT, responses.message()).await.unwrap()?;
        let response = response.expect("the stream has ended without an error");
        if !response.events.is_empty() {
            return Ok(response);
        }
    }
}

#[tokio::test]
async fn a_stream_that_could_lose_an_event_ends_and_the_next_one_gets_it() {
    let server = start_with_violation("watcher 77 wants revisions", &[]);
    kv(&server).await.put(put("k", "v")).await.unwrap();

    // Clients resume after this code.
    let ended = first_events(&server, 77).await.unwrap_err();
    assert_eq!(ended.code(), Code::Unavailable, "{ended:?}");

    assert_eq!(first_events(&server, 78).await.unwrap().events.len(), 1);
    let metrics = http_get(server.port, "/metrics");
    assert!(metrics.contains("stentor_violated_invariants_total 1\n"));
}

#[tokio::test]
async fn an_embedded_server_stops_and_its_host_goes_on() {
    const SURVIVED: &str = "the host has outlived its server";

    // The variable concerns a whole process, so this test runs again in one of its own.
    if std::env::var_os(VARIABLE).is_some() {
        host_a_server_until_it_stops().await;
        return println!("{SURVIVED}");
    }

    let name = "invariants::an_embedded_server_stops_and_its_host_goes_on";
    let host = Command::new(std::env::current_exe().unwrap())
        .args([name, "--exact", "--nocapture"])
        .env(VARIABLE, OUT_OF_ORDER)
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&host.stdout);
    assert!(
        host.status.success() && printed.contains(SURVIVED),
        "{printed}{}",
        String::from_utf8_lossy(&host.stderr)
    );
}

async fn host_a_server_until_it_stops() {
    let builder = stentor_server::Server::builder().in_memory();
    let server = builder.start().await.unwrap();
    let client = server.client();
    let writing = async {
        for _ in 0..WRITES {
            if client.put("k", "").await.is_err() {
                return std::future::pending().await;
            }
        }
    };

    let error = tokio::select! {
        () = writing => panic!("the member goes on"),
        stopped = timeout(TIMEOUT, server.stopped()) => stopped.unwrap().unwrap_err(),
    };
    assert_eq!(error.kind(), ErrorKind::Other);
    assert!(error.to_string().contains(OUT_OF_ORDER), "{error}");
    server.shutdown().await.unwrap_err();
}
