//! Tests of the binary, and tests that need other programs. They are slow, so `cargo xtask test` leaves them to CI.
#![allow(clippy::unwrap_used, clippy::expect_used)]

#[allow(
    dead_code,
    unused_imports,
    reason = "shared with the test program `main`"
)]
#[path = "../harness/mod.rs"]
mod harness;

mod damage;
mod db_backup;
mod demo;
mod formats;
mod generations;
mod http_guide;
#[cfg(debug_assertions)]
mod invariants;
#[cfg(feature = "postgres")]
mod journal;
mod logs;
mod preload;
mod private;
mod resources;
mod rollbacks;
mod root_password;
mod salvage;
mod several;
mod signals;
mod startup;
mod systemd;
mod tls;

use std::fmt::Display;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use serde_json::Value;
use stentor_harness::process::Server;
use stentor_harness::programs::search_paths;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::{Channel, Endpoint};

use crate::harness::TIMEOUT;

/// Maximum time from SIGTERM to the end of the process on an idle machine.
const STOP_TIME: Duration = Duration::from_millis(1500);
/// Number of attempts to meet it, since the machine may be busy.
const STOP_ATTEMPTS: usize = 6;

/// Returns the program under test. `cargo xtask release` sets the variable to the one that it has packed.
fn stentor() -> &'static Path {
    static PATH: LazyLock<Option<PathBuf>> =
        LazyLock::new(|| std::env::var_os("STENTOR_TEST_SERVER").map(Into::into));
    PATH.as_deref()
        .unwrap_or(Path::new(env!("CARGO_BIN_EXE_stentor")))
}

/// Creates a server with the default name and peer URLs, without starting it.
fn unstarted(flags: &[&str]) -> Server {
    let mut server = Server::new(stentor(), flags).unwrap();
    server.peer = None;
    server
}

/// Starts such a server, and waits until it is ready.
fn start(flags: &[&str]) -> Server {
    let mut server = unstarted(flags);
    server.restart().unwrap();
    server
}

/// Stops a server gracefully, and returns its log.
async fn stop(server: &mut Server) -> Vec<Value> {
    assert_eq!(
        server.stop().await.unwrap().code(),
        Some(0),
        "{}",
        server.log()
    );
    log(server)
}

/// Starts a server that must refuse to run. Returns the only error in its log.
async fn refusal(server: &mut Server) -> Value {
    server.spawn().unwrap();
    assert_eq!(
        server.ended().await.unwrap().code(),
        Some(1),
        "{}",
        server.log()
    );
    let mut errors: Vec<_> = log(server)
        .into_iter()
        .filter(|line| line["level"] == "error")
        .collect();
    assert_eq!(errors.len(), 1, "{errors:?}");
    errors.remove(0)
}

fn parse_log_line(line: &str) -> Value {
    let value: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    assert!(
        ["level", "ts", "caller", "msg"]
            .iter()
            .all(|name| value[name].is_string()),
        "{line}"
    );
    value
}

/// Parses the output of a server. Checks that it has only log lines, with the fields that log collectors expect.
fn log(server: &Server) -> Vec<Value> {
    server.log().lines().map(parse_log_line).collect()
}

/// Repeats a call until it succeeds, which must happen within [`TIMEOUT`].
async fn retry<T, E: Display>(mut call: impl AsyncFnMut() -> Result<T, E>) -> T {
    let due = Instant::now() + TIMEOUT;
    loop {
        match call().await {
            Ok(response) => return response,
            Err(error) => assert!(Instant::now() < due, "the call still fails: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Runs a command that ends by itself, and returns its output.
fn output(args: &[&str]) -> Output {
    Command::new(stentor())
        .env_clear()
        .envs(search_paths())
        .args(args)
        .output()
        .unwrap()
}

async fn channel(server: &Server) -> Channel {
    Endpoint::try_from(server.endpoint())
        .unwrap()
        .connect()
        .await
        .unwrap()
}

async fn kv(server: &Server) -> KvClient<Channel> {
    KvClient::new(channel(server).await).max_decoding_message_size(usize::MAX)
}

fn http_get(port: u16, path: &str) -> String {
    http(
        port,
        &format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close"),
    )
}

/// Returns the response to a request with these lines.
fn http(port: u16, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    write!(stream, "{request}\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}
