//! A listening socket in the simulated network.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use stentor_transport::{Accepted, Listener};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use turmoil::net::TcpListener;

/// Number of connections that can wait for the server, as with Linux's default `somaxconn`.
const BACKLOG: usize = 4_096;

/// Completes handshakes before the server accepts, as a kernel does. The listener of turmoil leaves them pending, and
/// panics if there are too many. The port is closed after the last clone is dropped.
#[derive(Clone)]
pub(crate) struct SimulatedListener {
    address: SocketAddr,
    backlog: Arc<Mutex<mpsc::Receiver<Accepted>>>,
    _handshakes: Arc<JoinSet<io::Result<()>>>,
}

impl SimulatedListener {
    pub(crate) async fn bind(port: u16) -> io::Result<SimulatedListener> {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
        let address = listener.local_addr()?;

        let (sender, backlog) = mpsc::channel(BACKLOG);
        let mut handshakes = JoinSet::new();
        handshakes.spawn(fill_backlog(listener, sender));

        Ok(SimulatedListener {
            address,
            backlog: Arc::new(Mutex::new(backlog)),
            _handshakes: Arc::new(handshakes),
        })
    }
}

async fn fill_backlog(listener: TcpListener, backlog: mpsc::Sender<Accepted>) -> io::Result<()> {
    loop {
        let (stream, peer) = listener.accept().await?;
        // If the backlog is full, this closes the connection.
        let _ = backlog.try_send(Accepted::new(stream, peer));
    }
}

impl Listener for SimulatedListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        let accepted = self.backlog.lock().await.recv().await;
        accepted.ok_or_else(|| io::Error::other("the simulated listener has failed"))
    }

    fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use turmoil::net::TcpStream;

    use super::*;
    use crate::faults;

    #[test]
    fn many_clients_can_connect_before_the_server_accepts() {
        let mut sim = faults::network(1, Duration::from_millis(1));
        sim.host("server", || async {
            let _listener = SimulatedListener::bind(1).await?;
            std::future::pending().await
        });
        sim.client("client", async {
            for _ in 0..1_000 {
                TcpStream::connect(("server", 1)).await?;
            }
            Ok(())
        });
        sim.run().unwrap();
    }
}
