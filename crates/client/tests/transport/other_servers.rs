//! Tests of endpoints that accept connections, but don't respond or are not etcd servers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use stentor_client::{Client, ClientBuilder, ErrorKind, KeyRange};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::time::Instant;

use crate::harness::{TestServer, soon};
use crate::transport::scripted::{self, End};

/// Returns a client of a server that reads the HTTP/2 preface, sends these bytes and closes the connection.
fn that_sends(bytes: &'static [u8]) -> ClientBuilder {
    let response = move |mut pipe: DuplexStream| async move {
        pipe.read_exact(&mut [0; 24]).await?;
        pipe.write_all(bytes).await
    };
    scripted::connected(move |pipe| drop(tokio::spawn(response(pipe))))
}

/// Returns a client of a server that accepts connections and never sends anything.
fn that_is_silent() -> ClientBuilder {
    let kept = Mutex::new(Vec::new());
    scripted::connected(move |pipe| kept.lock().unwrap().push(pipe))
}

#[tokio::test(start_paused = true)]
async fn a_silent_endpoint_hardly_delays_the_first_call() {
    let server = TestServer::start().await;
    for seed in 0..4 {
        let network = server.network.clone();
        let kept = Arc::new(Mutex::new(Vec::new()));
        let builder = Client::builder(["silent:1", "b:1"])
            .seed(seed)
            .connector(move |endpoint| {
                let connected = match endpoint.authority() {
                    "silent:1" => {
                        let (client, server) = tokio::io::duplex(1 << 10);
                        kept.lock().unwrap().push(server);
                        Ok(client)
                    }
                    _ => network.dial(),
                };
                async { connected }
            });

        let begun = Instant::now();
        let client = builder.build().unwrap();
        client.put("k", "v").await.unwrap();
        let _watch = client.watch(KeyRange::key("k")).await.unwrap();
        client.list(KeyRange::key("k")).await.unwrap();
        let _lease = client.lease(Duration::from_secs(10)).await.unwrap();
        assert!(
            begun.elapsed() < Duration::from_secs(2),
            "seed {seed}: {:?}",
            begun.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn connect_errors_identify_other_servers() {
    for (builder, kind, says) in [
        (
            that_sends(&[21, 3, 3, 0, 2, 2, 50]),
            ErrorKind::Tls,
            "the server expects TLS: use https://",
        ),
        (
            that_sends(b""),
            ErrorKind::Unavailable,
            "without a response; if it expects TLS, use https://",
        ),
        (
            that_sends(b"HTTP/1.1 400 Bad Request\r\n\r\n"),
            ErrorKind::Unavailable,
            "not an etcd server",
        ),
        (
            that_is_silent(),
            ErrorKind::Unavailable,
            "accepts connections, but does not respond",
        ),
        (
            that_refuses(End::Status(12, "unknown service")),
            ErrorKind::Unavailable,
            "a:1 does not serve clients of etcd",
        ),
        (
            that_refuses(End::Http(404)),
            ErrorKind::Unavailable,
            "a:1 does not serve clients of etcd",
        ),
    ] {
        let error = soon(builder.connect()).await.unwrap_err();
        assert!(
            error.kind() == kind && error.to_string().contains(says),
            "{says}: {error}"
        );
    }
}

fn that_refuses(end: End) -> ClientBuilder {
    scripted::client(move |_| Err(end))
}

#[tokio::test(start_paused = true)]
async fn connecting_to_the_peer_port_explains_the_mistake() {
    let server = TestServer::start().await;
    let network = server.peer_network();
    let error = network.builder().connect().await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("this port is for members of the cluster"),
        "{error}"
    );
    let error = network.client().get("k").await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Unsupported && error.to_string().contains("for members"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn connect_accepts_an_error_specific_to_etcd() {
    let refusing =
        |error: stentor_proto::EtcdError| scripted::client(move |_| Err(error.into())).connect();
    refusing(stentor_proto::EtcdError::PermissionDenied)
        .await
        .unwrap();
    refusing(stentor_proto::EtcdError::UserEmpty).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn connect_waits_for_an_endpoint_that_is_still_starting() {
    let server = TestServer::start().await;
    let connecting = tokio::spawn(server.by_address(&["a:1", "b:1"]).connect());
    tokio::time::sleep(Duration::from_secs(3)).await;
    server.open("b:1");
    soon(connecting).await.unwrap().unwrap();
    let error = server.by_address(&["a:1"]).connect().await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Unavailable && format!("{error:#}").contains("refused"),
        "{error}"
    );
}
