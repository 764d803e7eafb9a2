//! Tests of TCP connections that the server has closed.

use std::net::Shutdown;

use stentor_client::Client;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::harness::TestServer;

#[tokio::test]
async fn a_write_is_not_sent_on_a_connection_that_the_server_has_closed() {
    let server = TestServer::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::builder([listener.local_addr().unwrap().to_string()])
        .build()
        .unwrap();
    let port = server.port();
    let (accepted, mut sockets) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        loop {
            let socket = listener.accept().await.unwrap().0.into_std().unwrap();
            accepted.send(socket.try_clone().unwrap()).unwrap();
            let mut socket = TcpStream::from_std(socket).unwrap();
            let mut member = port.connect().unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut socket, &mut member).await },
            );
        }
    });

    let mut last = client.put("k", "v").await.unwrap();
    for _ in 0..3 {
        // Nothing is awaited before the write, so the runtime has no chance to notice this.
        sockets
            .try_recv()
            .unwrap()
            .shutdown(Shutdown::Both)
            .unwrap();
        let revision = client.put("k", "v").await.unwrap();
        assert_eq!(revision, last.next());
        last = revision;
    }
}
