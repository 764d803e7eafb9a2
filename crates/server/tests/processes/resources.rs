//! Tests of the binary without file descriptors, disk space or a free port.

use std::fs;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit, setrlimit};
use stentor_harness::process::{READY, Server, disk, free_port, free_url};
use stentor_harness::skip;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use tonic::Status;
use tonic::transport::Channel;

use super::{http_get, kv, refusal, start, stop, unstarted};
use crate::harness::{TIMEOUT, compact_at, revision, until};
use crate::retry;

/// Number of idle connections.
pub(super) const IDLE: usize = 1_100;

/// Limits the open files to fewer than [`IDLE`].
pub(super) const FEW_FILES: &str = "ulimit -n 1024";

/// Makes a shell run these commands before it executes the server.
pub(super) fn prepare_with_shell(server: &mut Server, commands: &str) {
    server
        .wrapper
        .extend(["sh", "-c", &format!("{commands} && exec \"$@\""), "sh"].map(String::from));
}

async fn put(client: &mut KvClient<Channel>, key: &str, bytes: usize) -> Result<(), Status> {
    // Random bytes, which RocksDB can't compress.
    let mut state = key.len() as u64 + 1;
    let value: Vec<u8> = std::iter::repeat_with(|| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 56) as u8
    })
    .take(bytes)
    .collect();
    let put = PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        ..PutRequest::default()
    };
    client.put(put).await.map(drop)
}

fn store_file_bytes(server: &Server) -> f64 {
    metric(
        &http_get(server.port, "/metrics"),
        "stentor_store_file_bytes",
    )
}

#[tokio::test]
async fn the_files_shrink_after_a_compaction_even_if_nothing_more_is_written() {
    let server = start(&[]);
    let mut client = kv(&server).await;
    for n in 0..40 {
        put(&mut client, &format!("k{n}"), 1 << 20).await.unwrap();
    }
    assert!(store_file_bytes(&server) > 40e6);

    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..DeleteRangeRequest::default()
    };
    let deleted = client.delete_range(delete).await.unwrap().into_inner();
    let deleted_at = revision(deleted.header);
    put(&mut client, "last", 1).await.unwrap();
    client.compact(compact_at(deleted_at + 1)).await.unwrap();
    until(|| store_file_bytes(&server) < 10e6).await;
}

/// Value of a metric, given with its labels.
pub(super) fn metric(text: &str, name: &str) -> f64 {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in {text}"))
        .parse()
        .unwrap()
}

/// Raises the limit of this process for [`IDLE`] connections, or reports the test as skipped.
pub(super) fn allow_connections_or_skip() -> bool {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If the limit can't be raised, the next call returns the old one.
    let _ = setrlimit(Resource::Nofile, limit);
    // Several tests open that many.
    let too_low = getrlimit(Resource::Nofile)
        .current
        .filter(|most| *most < 4 * IDLE as u64);
    too_low
        .inspect(|most| skip(&format!("this process may open only {most} files")))
        .is_none()
}

#[tokio::test]
async fn idle_connections_do_not_stop_writes_or_new_clients() {
    if !allow_connections_or_skip() {
        return;
    }

    let metrics_port = free_port();
    let metrics_url = format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}");
    let mut server = unstarted(&[&metrics_url]);
    prepare_with_shell(&mut server, FEW_FILES);
    server.restart().unwrap();
    let mut before = kv(&server).await;
    // A connection that has been silent so far could be replaced.
    put(&mut before, "before", 1).await.unwrap();

    let idle: Vec<_> = (0..IDLE)
        .map(|_| TcpStream::connect(("127.0.0.1", server.port)).unwrap())
        .collect();
    server.wait_for_log("connection limit reached").unwrap();

    let text = http_get(metrics_port, "/metrics");
    assert_eq!(metric(&text, "os_fd_limit"), 1024.0);
    assert!(metric(&text, "os_fd_used") < 1024.0);
    let open = r#"stentor_connections{from="clients"}"#;
    let limit = r#"stentor_connection_limit{from="clients"}"#;
    assert!(
        metric(&text, open) <= metric(&text, limit) && metric(&text, limit) > 500.0,
        "{text}"
    );

    // These writes make the server open new log segments and tables.
    for n in 0..100 {
        put(&mut before, &format!("{n}"), 1 << 20).await.unwrap();
    }

    // New clients replace silent connections.
    let due = Instant::now() + TIMEOUT;
    let mut after = loop {
        match KvClient::connect(server.endpoint()).await {
            Ok(client) => break client,
            Err(error) => assert!(Instant::now() < due, "nobody else is served: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    put(&mut after, "after", 1).await.unwrap();

    drop(idle);
    server
        .wait_for_log("accepting new connections again")
        .unwrap();
    stop(&mut server).await;
}

#[test]
fn idle_connections_do_not_hide_the_metrics_port() {
    let port = free_port();
    let _server = start(&[&format!("--listen-metrics-urls=http://127.0.0.1:{port}")]);
    let http2 = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let mut idle = Vec::new();
    for sent in ["", "G", "GET /version HTTP/1.1\r\nHost: x\r\n\r\n", http2] {
        for _ in 0..20 {
            let mut connection = TcpStream::connect(("127.0.0.1", port)).unwrap();
            connection.write_all(sent.as_bytes()).unwrap();
            idle.push(connection);
        }
        assert!(
            http_get(port, "/livez").starts_with("HTTP/1.1 200"),
            "after {sent:?}"
        );
    }
}

#[tokio::test]
async fn binding_a_busy_port_is_retried() {
    let taken = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let mut server = unstarted(&[]);
    server.port = taken.local_addr().unwrap().port();
    server.spawn().unwrap();
    server.wait_for_log("an address is still in use").unwrap();
    drop(taken);
    server.wait_for_log(READY).unwrap();
    stop(&mut server).await;
}

#[tokio::test]
async fn writes_resume_after_disk_space_is_freed() {
    let flags = match disk::unshare_flags() {
        Ok(flags) => flags,
        Err(error) => return skip(&error.to_string()),
    };

    let mut server = unstarted(&[]);
    let mount = server.path("disk");
    fs::create_dir(&mount).unwrap();
    server.set_data_dir(mount.join("data"));
    server.wrapper = ["unshare"]
        .iter()
        .chain(flags)
        .map(ToString::to_string)
        .collect();
    prepare_with_shell(
        &mut server,
        &format!("mount -t tmpfs -o size=64m stentor '{}'", mount.display()),
    );

    server.restart().unwrap();
    let mut client = kv(&server).await;
    put(&mut client, "before", 1).await.unwrap();

    let disk = PathBuf::from(format!(
        "/proc/{}/root{}",
        server.pid().unwrap(),
        mount.display()
    ));
    let mut refused = 0;
    for n in 0..200 {
        disk::fill(&disk).unwrap();
        let written = put(&mut client, &format!("{}", n % 10), 100 << 10).await;
        refused += usize::from(written.is_err());
        if refused == 3 {
            break;
        }
    }
    assert_eq!(refused, 3, "the disk never becomes full");

    let ready = http_get(server.port, "/readyz");
    assert!(
        ready.starts_with("HTTP/1.1 503") && ready.contains("space"),
        "{ready}"
    );
    assert!(http_get(server.port, "/livez").starts_with("HTTP/1.1 200"));
    let read = RangeRequest {
        key: "before".into(),
        ..RangeRequest::default()
    };
    assert_eq!(
        client.range(read).await.unwrap().into_inner().count,
        1,
        "reads must continue"
    );

    disk::free(&disk).unwrap();
    retry(async || put(&mut client, "after", 100 << 10).await).await;
    assert!(http_get(server.port, "/readyz").starts_with("HTTP/1.1 200"));
    stop(&mut server).await;
}

/// Makes writes fail with EFBIG, which is permanent.
const SMALL_FILES: &str = r#"trap "" XFSZ; ulimit -f 4096"#;

#[tokio::test]
async fn a_failed_write_ends_the_process_by_default() {
    for keeps_running in [false, true] {
        let flags: &[&str] = if keeps_running {
            &["--read-only-after-disk-failure"]
        } else {
            &[]
        };
        let mut server = unstarted(flags);
        prepare_with_shell(&mut server, SMALL_FILES);
        server.restart().unwrap();

        let mut client = kv(&server).await;
        let mut written = 0;
        while put(&mut client, &format!("{written}"), 100 << 10)
            .await
            .is_ok()
        {
            written += 1;
            assert!(written < 1_000, "there is no limit");
        }

        if keeps_running {
            let read = RangeRequest {
                key: "0".into(),
                ..RangeRequest::default()
            };
            assert_eq!(client.range(read).await.unwrap().into_inner().count, 1);
            assert!(http_get(server.port, "/readyz").starts_with("HTTP/1.1 503"));
            stop(&mut server).await;
            continue;
        }
        assert_eq!(
            server.ended().await.unwrap().code(),
            Some(1),
            "a supervisor must start it again"
        );

        // No acknowledged write is lost.
        server.wrapper.clear();
        server.restart().unwrap();
        let all = RangeRequest {
            key: "0".into(),
            range_end: "a".into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let response = kv(&server).await.range(all).await.unwrap();
        let found = response.get_ref().count;
        assert!(
            (written..=written + 1).contains(&found),
            "{found} of {written}"
        );
        stop(&mut server).await;
    }
}

#[tokio::test]
async fn data_of_another_user_is_reported_with_a_chown_command() {
    if !rustix::process::geteuid().is_root() {
        return skip("only root can give files to another user");
    }
    let mut server = start(&[]);
    stop(&mut server).await;
    std::os::unix::fs::chown(server.data_dir(), Some(65534), None).unwrap();
    // Without capabilities, root is an ordinary user. Unlike others, it can still read the program and its libraries.
    server.wrapper = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"]
        .map(String::from)
        .into();
    let error = refusal(&mut server).await["error"].to_string();
    assert!(error.contains("chown -R 0:0"), "{error}");
}

#[tokio::test]
async fn joining_through_a_loopback_peer_url_is_explained() {
    let listen = format!("--listen-peer-urls={}", free_url());
    let flags = [
        "--name=b",
        "--initial-cluster-state=existing",
        "--initial-cluster=default=http://localhost:1,b=http://10.0.0.2:2380",
        "--initial-advertise-peer-urls=http://10.0.0.2:2380",
        &listen,
    ];
    let error = refusal(&mut unstarted(&flags)).await["error"].to_string();
    assert!(error.contains("member update ID"), "{error}");
}

#[tokio::test]
async fn large_requests_that_write_nothing_do_not_fill_the_disk() {
    let mut server = start(&["--quota-backend-bytes=8MiB"]);
    let mut client = kv(&server).await;
    let files = fs::read_dir(server.member_dir().join("log"))
        .unwrap()
        .map(|file| file.unwrap().path());
    let oldest = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .min()
        .unwrap();

    let unused = PutRequest {
        key: "k".into(),
        value: vec![0; 1 << 20].into(),
        ..PutRequest::default()
    };
    let txn = TxnRequest {
        failure: vec![RequestOp {
            request: Some(Request::RequestPut(unused)),
        }],
        ..TxnRequest::default()
    };

    // Fill more than two files of the log.
    for _ in 0..140 {
        let response = client.txn(txn.clone()).await.unwrap();
        assert!(response.get_ref().succeeded);
    }

    until(|| !oldest.exists()).await;
    stop(&mut server).await;
}
