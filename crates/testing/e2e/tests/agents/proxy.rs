//! A proxy that ends every connection after some bytes, and records the requests.
//!
//! The harness's `Proxy` cuts one connection at a time, so a whole reset could pass before the test asks for the next cut.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use parking_lot::Mutex;
use tokio::io::{self, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

/// The bytes that a client has sent on one connection.
type Sent = Arc<Mutex<Vec<u8>>>;

pub(super) struct CuttingProxy {
    address: SocketAddr,
    connections: Arc<Mutex<Vec<Sent>>>,
    _accept: AbortOnDropHandle<io::Result<()>>,
}

impl CuttingProxy {
    /// Forwards connections to the address `server`, each until that has sent `limit_bytes`.
    pub(super) async fn start(server: String, limit_bytes: u64) -> Result<CuttingProxy> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let connections = Arc::default();

        let task = tokio::spawn(accept(
            listener,
            server,
            limit_bytes,
            Arc::clone(&connections),
        ));
        Ok(CuttingProxy {
            address,
            connections,
            _accept: AbortOnDropHandle::new(task),
        })
    }

    pub(super) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the lines of all requests so far, among which are the URLs and the headers of HTTP/1.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for sent in self.connections.lock().iter() {
            let sent = sent.lock();
            lines.extend(String::from_utf8_lossy(&sent).lines().map(str::to_owned));
        }
        lines
    }
}

async fn accept(
    listener: TcpListener,
    server: String,
    limit_bytes: u64,
    connections: Arc<Mutex<Vec<Sent>>>,
) -> io::Result<()> {
    loop {
        let (client, _) = listener.accept().await?;
        let sent = Sent::default();
        connections.lock().push(sent.clone());
        tokio::spawn(carry(client, server.clone(), limit_bytes, sent));
    }
}

async fn carry(
    mut client: TcpStream,
    server: String,
    limit_bytes: u64,
    sent: Sent,
) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let (from_client, mut to_client) = client.split();
    let (from_server, to_server) = server.split();

    let mut responses = from_server.take(limit_bytes);
    tokio::select! {
        result = record(from_client, to_server, &sent) => result,
        result = io::copy(&mut responses, &mut to_client) => result.map(drop),
    }
}

async fn record(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, sent: &Sent) -> io::Result<()> {
    let mut piece = Vec::new();
    while from.read_buf(&mut piece).await? > 0 {
        to.write_all(&piece).await?;
        sent.lock().append(&mut piece);
    }
    Ok(())
}
