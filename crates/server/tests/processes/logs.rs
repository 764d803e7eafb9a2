//! Log files: rotation, reopening, and protection against clients that cause many log lines.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::time::Instant;

use stentor_harness::process::{READY, Server, Signal, free_port};

use super::{http_get, kv, start, stop, unstarted};
use crate::harness::{TIMEOUT, put};

/// Waits until a file contains a text.
fn wait_for(server: &mut Server, log: &Path, text: &str) {
    let due = Instant::now() + TIMEOUT;
    while !fs::read_to_string(log).unwrap_or_default().contains(text) {
        let is_alive = server.exit_status().unwrap().is_none();
        assert!(
            Instant::now() < due && is_alive,
            "no {text:?} in {}",
            log.display()
        );
        std::thread::yield_now();
    }
}

#[tokio::test]
async fn log_outputs_are_respected() {
    let mut server = unstarted(&["--log-format=console", "--max-wals=3"]);
    let log = server.path("log");
    server
        .flags
        .push(format!("--log-outputs={}", log.display()));
    server.spawn().unwrap();
    wait_for(&mut server, &log, READY);
    assert_eq!(stop(&mut server).await.len(), 0);
    let text = fs::read_to_string(&log).unwrap();
    assert_eq!(
        text.matches("--max-wals has no effect").count(),
        1,
        "{text}"
    );
    assert!(!text.contains('\u{1b}') && !text.starts_with('{'));
}

#[tokio::test]
async fn history_that_takes_half_of_the_quota_causes_a_warning() {
    let mut server = unstarted(&["--quota-backend-bytes=100kB"]);
    server.restart().unwrap();

    let mut kv = kv(&server).await;
    for _ in 0..6 {
        kv.put(put("k", vec![b'v'; 10_000])).await.unwrap();
    }

    server.wait_for_log("history is filling the quota").unwrap();
    stop(&mut server).await;
}

#[tokio::test]
async fn only_an_unusable_end_marker_causes_a_warning() {
    const WARNING: &str = "can't check that the log is the newest one";
    let mut server = unstarted(&[]);
    for _ in 0..2 {
        server.restart().unwrap();
        stop(&mut server).await;
        assert_eq!(server.logged(WARNING), 0, "{}", server.log());
    }

    let marker_of = |server: &Server| server.data_dir().join("member/log.end");
    let mut other = start(&[]);
    stop(&mut other).await;
    let of_another_log = fs::read(marker_of(&other)).unwrap();

    for marker in [b"unreadable".to_vec(), of_another_log] {
        fs::write(marker_of(&server), marker).unwrap();
        server.restart().unwrap();
        stop(&mut server).await;
        assert_eq!(server.logged(WARNING), 1, "{}", server.log());
    }
}

#[tokio::test]
async fn log_files_are_reopened_on_sighup() {
    let mut server = unstarted(&[]);
    let [log, moved, audit, moved_audit] =
        ["log", "log.1", "audit", "audit.1"].map(|name| server.path(name));
    server.flags = vec![
        format!("--log-outputs={}", log.display()),
        format!("--audit-log={}", audit.display()),
    ];
    server.spawn().unwrap();
    wait_for(&mut server, &log, READY);
    wait_for(&mut server, &audit, "opened");

    fs::rename(&log, &moved).unwrap();
    fs::rename(&audit, &moved_audit).unwrap();
    server.signal(Signal::HUP).unwrap();
    wait_for(&mut server, &log, "reopened log files");
    assert!(http_get(server.port, "/health").contains("true"));

    stop(&mut server).await;
    assert!(fs::read_to_string(&log).unwrap().contains("stopped"));
    assert!(fs::read_to_string(&audit).unwrap().contains("closed"));
    assert!(!fs::read_to_string(&moved_audit).unwrap().contains("closed"));
}

#[tokio::test]
async fn a_full_pipe_holds_up_neither_writes_nor_other_outputs_nor_the_exit() {
    let mut server = unstarted(&[]);
    let path = server.path("pipe");
    let created = std::process::Command::new("mkfifo").arg(&path).status();
    assert!(created.unwrap().success());

    let mut pipe = fs::File::options()
        .read(true)
        .write(true)
        .open(&path)
        .unwrap();
    rustix::fs::fcntl_setfl(&pipe, rustix::fs::OFlags::NONBLOCK).unwrap();
    while pipe.write(b"\n").is_ok() {}

    server
        .flags
        .push(format!("--log-outputs={},stderr", path.display()));
    server.restart().unwrap();
    kv(&server).await.put(put("k", "v")).await.unwrap();
    assert_eq!(stop(&mut server).await.last().unwrap()["msg"], "stopped");
}

#[test]
fn rotation_needs_a_log_file() {
    let refused = super::output(&["--enable-log-rotation"]);
    assert_eq!(refused.status.code(), Some(2));
    assert!(
        String::from_utf8(refused.stderr)
            .unwrap()
            .contains("--log-outputs")
    );
}

/// 500 failures cause only a few log lines, which contain their number.
#[tokio::test]
async fn failed_handshakes_do_not_fill_the_log() {
    let mut server = unstarted(&["--auto-tls"]);
    let tls_port = free_port();
    server.flags.push(format!(
        "--listen-client-urls={},https://127.0.0.1:{tls_port}",
        server.endpoint()
    ));
    server.restart().unwrap();

    for _ in 0..500 {
        let mut connection = TcpStream::connect(("127.0.0.1", tls_port)).unwrap();
        connection.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
        let _ = std::io::Read::read(&mut connection, &mut [0; 64]);
    }

    server
        .wait_for_log("repeated lines were suppressed")
        .unwrap();
    let lines = server.logged(r#""msg":"TLS handshake failed""#);
    // Two counting periods may have started in the meantime.
    assert!((1..=30).contains(&lines), "{lines}");
    stop(&mut server).await;
}
