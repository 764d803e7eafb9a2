//! Startup, flags, HTTP endpoints and shutdown.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Instant;

use rustix::process::{Pid, kill_process};
use stentor_harness::process::{READY, Signal, free_port};

use super::{
    STOP_ATTEMPTS, STOP_TIME, channel, http, http_get, output, refusal, start, stop, unstarted,
};

#[tokio::test]
async fn the_server_starts_serves_and_stops() {
    let metrics_port = free_port();
    let metrics_url = format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}");
    let mut server = unstarted(&["--name=first", "--initial-cluster-state=new", &metrics_url]);
    server.set_data_dir(server.path("not/yet/there"));
    // The server must not need any environment variables.
    server.wrapper = vec!["env".to_owned(), "-i".to_owned()];

    let mut round = 0;
    let mut has_stopped_quickly = false;
    while round < 2 || !has_stopped_quickly {
        assert!(
            round < STOP_ATTEMPTS,
            "a stop takes more than {STOP_TIME:?}"
        );

        // Later rounds immediately reuse the port and the flags.
        let begun = Instant::now();
        server.restart().unwrap();
        let start_time = begun.elapsed();

        assert!(http_get(server.port, "/health").ends_with(r#"{"health":"true","reason":""}"#));
        assert!(http_get(server.port, "/version").contains("\"etcdserver\":\"3.7."));
        assert!(http_get(server.port, "/readyz?verbose").ends_with("ok\n"));
        assert!(http_get(server.port, "/nosuch").starts_with("HTTP/1.1 404"));
        assert!(http_get(server.port, "/metrics").contains("\netcd_server_has_leader 1\n"));
        assert!(http_get(metrics_port, "/livez").ends_with("\r\n\r\nok\n"));
        assert!(http_get(metrics_port, "/metrics").contains("\nprocess_resident_memory_bytes "));

        let begun = Instant::now();
        let log = stop(&mut server).await;
        // On a busy machine, a stop may take as long as the start before it.
        has_stopped_quickly |= begun.elapsed() < STOP_TIME.max(start_time);
        assert_eq!(log.iter().filter(|line| line["msg"] == READY).count(), 1);
        assert!(
            log.iter().all(|line| line["level"] == "info"),
            "round {round}: {log:#?}"
        );
        round += 1;
    }
}

#[tokio::test]
async fn grpc_health_and_shutdown_of_streams() {
    let mut server = start(&[]);
    let mut health = tonic_health::pb::health_client::HealthClient::new(channel(&server).await);
    let everything = tonic_health::pb::HealthCheckRequest {
        service: String::new(),
    };
    let checked = health.check(everything.clone()).await.unwrap();
    assert_eq!(checked.get_ref().status, 1, "SERVING");

    let mut stream = health.watch(everything).await.unwrap().into_inner();
    assert_eq!(stream.message().await.unwrap().unwrap().status, 1);

    let stopping = tokio::spawn(async move { stop(&mut server).await });
    let end = loop {
        match stream.message().await {
            Ok(Some(change)) => assert_eq!(change.status, 2, "NOT_SERVING"),
            end => break end,
        }
    };
    assert_eq!(end.unwrap_err().code(), tonic::Code::Unavailable);
    stopping.await.unwrap();
}

/// HAProxy's `option httpchk` sends such requests.
#[test]
fn options_over_http_1_0_returns_200() {
    let server = start(&[]);
    let response = http(server.port, "OPTIONS / HTTP/1.0").to_lowercase();
    assert!(response.starts_with("http/1.0 200"), "{response}");
}

fn health_with_host(port: u16, host: &str) -> String {
    http(
        port,
        &format!("GET /health HTTP/1.1\r\nHost: {host}\r\nConnection: close"),
    )
}

#[test]
fn metrics_ports_accept_any_host_name() {
    let metrics_port = free_port();
    let metrics_url = format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}");
    let server = start(&["--host-whitelist=a.example", &metrics_url]);
    assert!(health_with_host(server.port, "a.example:2379").starts_with("HTTP/1.1 200"));
    assert!(health_with_host(server.port, "evil.example").starts_with("HTTP/1.1 421"));
    assert!(health_with_host(metrics_port, "evil.example").starts_with("HTTP/1.1 200"));
}

/// If there are URLs for HTTP only, the others serve gRPC only.
#[tokio::test]
async fn http_can_have_a_separate_port() {
    let http_port = free_port();
    let url = format!("--listen-client-http-urls=http://127.0.0.1:{http_port}");
    let mut server = start(&[&url]);
    assert!(http_get(http_port, "/health").contains("true"));
    assert!(http_get(http_port, "/version").contains("3.7."));
    assert!(http_get(server.port, "/health").starts_with("HTTP/1.1 404"));

    for (port, served) in [(server.port, true), (http_port, false)] {
        let endpoint =
            tonic::transport::Endpoint::try_from(format!("http://127.0.0.1:{port}")).unwrap();
        let mut health =
            tonic_health::pb::health_client::HealthClient::new(endpoint.connect().await.unwrap());
        let everything = tonic_health::pb::HealthCheckRequest {
            service: String::new(),
        };
        assert_eq!(
            health.check(everything).await.is_ok(),
            served,
            "port {port}"
        );
    }
    stop(&mut server).await;
}

#[tokio::test]
async fn an_existing_cluster_needs_its_data() {
    let mut server = unstarted(&["--initial-cluster-state=existing"]);
    let error = refusal(&mut server).await.to_string();
    assert!(error.contains("can't join the cluster"), "{error}");
    assert!(
        !server.data_dir().exists(),
        "the data directory must not be created"
    );
    // Existing data is used.
    for flags in [Vec::new(), server.flags.clone()] {
        server.flags = flags;
        server.restart().unwrap();
        stop(&mut server).await;
    }
}

#[tokio::test]
async fn a_quota_that_does_not_protect_the_machine_is_reported() {
    for (quota, warnings) in [
        ("--quota-backend-bytes=1MiB", 0),
        ("--quota-backend-bytes=9000000000000000000", 1),
    ] {
        let mut server = start(&[quota]);
        stop(&mut server).await;
        assert_eq!(
            server.logged("the disk may be full before the quota"),
            warnings
        );
    }
}

#[tokio::test]
async fn flags_for_the_first_start_do_not_stop_a_member_with_data() {
    let mut server = start(&[]);
    stop(&mut server).await;

    for (flags, warning) in [
        (
            &[
                "--initial-cluster=default=http://a:1",
                "--initial-advertise-peer-urls=http://b:1",
            ][..],
            "doesn't match",
        ),
        (
            &["--initial-cluster=old=http://localhost:2380,nonsense,b=https://b:1"],
            "doesn't match",
        ),
        (&["--discovery-srv=example.org"], "not needed"),
        (
            &["--initial-cluster=default=http://localhost:2380,b=http://127.0.0.1:1"],
            "RUNS ALONE",
        ),
    ] {
        server.flags = flags.iter().map(ToString::to_string).collect();
        server.flags.push(format!(
            "--listen-peer-urls=http://127.0.0.1:{}",
            free_port()
        ));
        server.restart().unwrap();

        let log = stop(&mut server).await;
        let warns = log
            .iter()
            .any(|line| line["level"] == "warn" && line["msg"].to_string().contains(warning));
        assert!(warns, "{flags:?}: {log:#?}");
    }
}

#[tokio::test]
async fn the_data_directory_may_be_on_nfs() {
    let mut servers = [super::unstarted(&[]), super::unstarted(&[])];
    super::preload::add_to(&mut servers);
    let [first, second] = &mut servers;
    first.restart().unwrap();
    second.set_data_dir(first.data_dir());
    assert!(super::refusal(second).await.to_string().contains("in use"));
    first.kill();
    second.restart().unwrap();
}

#[tokio::test]
async fn the_initial_cluster_may_have_a_name_for_the_advertised_address() {
    let port = free_port();
    let mut server = start(&[
        &format!("--initial-cluster=default=http://localhost:{port}"),
        &format!("--initial-advertise-peer-urls=http://127.0.0.1:{port}"),
        &format!("--listen-peer-urls=http://127.0.0.1:{port}"),
    ]);
    server.restart().unwrap();
    assert_eq!(server.logged("--initial-cluster is"), 0, "{}", server.log());
}

#[test]
fn an_unknown_feature_gate_is_a_warning() {
    assert_eq!(
        start(&["--feature-gates=OfTheFuture=true"]).logged("OfTheFuture has no effect"),
        1
    );
}

/// Patroni does this for the hosts in the SRV record `_etcd-server._tcp`.
#[test]
fn the_peer_port_lists_the_members() {
    let port = free_port();
    let server = start(&[&format!("--listen-peer-urls=http://127.0.0.1:{port}")]);
    let response = http_get(port, "/members");
    let members: serde_json::Value =
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(members[0]["clientURLs"][0], server.endpoint());
}

/// Rancher checks the connectivity between members this way.
#[test]
fn the_peer_port_reports_the_version() {
    let port = free_port();
    let server = start(&[&format!("--listen-peer-urls=http://127.0.0.1:{port}")]);
    let for_clients = http_get(server.port, "/version");
    let (_, version) = for_clients.split_once("\r\n\r\n").unwrap();

    let response = http_get(port, "/version");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(response.ends_with(version), "{response}");
}

#[test]
fn members_of_etcd_are_told_that_they_cannot_be_peers() {
    let port = free_port();
    let mut server = start(&[&format!("--listen-peer-urls=http://127.0.0.1:{port}")]);
    // This is how a new member of Stentor asks.
    http(port, "GET /raft/probing HTTP/1.0");
    assert!(http_get(port, "/raft/probing").contains("can't be mixed"));
    server
        .wait_for_log("a member of etcd tries to connect")
        .unwrap();
    assert_eq!(
        server.logged("a member of etcd tries to connect"),
        1,
        "{}",
        server.log()
    );
}

#[tokio::test]
async fn a_second_process_on_a_data_directory_exits() {
    let first = start(&[]);
    let mut second = unstarted(&[]);
    second.set_data_dir(first.data_dir());
    refusal(&mut second).await;
    assert!(http_get(first.port, "/health").contains("true"));
}

#[tokio::test]
async fn an_address_in_use_is_named() {
    let taken = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let mut server = unstarted(&[]);
    server.port = taken.local_addr().unwrap().port();
    let error = refusal(&mut server).await.to_string();
    assert!(
        error.contains(&format!("can't listen on {}", server.endpoint())),
        "{error}"
    );
}

#[test]
fn prints_help_version_and_errors_with_exit_status() {
    let version = output(&["--version"]);
    assert!(version.status.success() && version.stderr.is_empty());
    let text = String::from_utf8(version.stdout).unwrap();
    let number = text
        .lines()
        .next()
        .unwrap()
        .strip_prefix("etcd Version: 3.7.")
        .unwrap();
    number.parse::<u32>().unwrap();

    for (args, code) in [
        (&["--nosuch=1"][..], 2),
        (&["--max-txn-ops", "many"], 2),
        (&["--cert-file=a"], 1),
    ] {
        let refused = output(args);
        assert_eq!(refused.status.code(), Some(code), "{args:?}");
        assert!(refused.stdout.is_empty());
        let text = String::from_utf8(refused.stderr).unwrap();
        assert_eq!(text.lines().count(), 1, "{text}");
    }
}

#[test]
fn a_closed_log_pipe_does_not_stop_the_server() {
    let server = unstarted(&["--log-level=debug"]);
    let mut child = server.command().stderr(Stdio::piped()).spawn().unwrap();
    // This closes the pipe.
    let is_ready = BufReader::new(child.stderr.take().unwrap())
        .lines()
        .any(|line| line.unwrap().contains(READY));
    let is_healthy = is_ready && (0..50).all(|_| http_get(server.port, "/health").contains("true"));
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    assert_eq!((is_healthy, child.wait().unwrap().code()), (true, Some(0)));
}

#[test]
fn every_port_of_members_and_relays_refuses_foreign_web_pages() {
    let source = start(&[]);
    for is_relay in [false, true] {
        let ports = [(); 3].map(|()| free_port());
        let mut server = super::unstarted(&[]);
        server.source = is_relay.then(|| source.endpoint());
        let flags = ["client-http", "metrics", "peer"].iter().zip(ports);
        server.flags.extend(
            flags.map(|(kind, port)| format!("--listen-{kind}-urls=http://127.0.0.1:{port}")),
        );
        server.restart().unwrap();

        // A relay has no peer port.
        let listening = if is_relay { &ports[..2] } else { &ports[..] };
        for &port in listening.iter().chain([&server.port]) {
            for (headers, status) in [
                ("Host: 127.0.0.1\r\nOrigin: http://evil.example", "403"),
                ("Host: 127.0.0.1\r\nSec-Fetch-Site: cross-site", "403"),
                ("Host: evil.example\r\nAccept-Language: en", "421"),
            ] {
                let response = http(
                    port,
                    &format!("GET /metrics HTTP/1.1\r\n{headers}\r\nConnection: close"),
                );
                assert_eq!(
                    response.split(' ').nth(1),
                    Some(status),
                    "{headers} at {port} of {:?}",
                    server.flags
                );
            }
        }
    }
}
