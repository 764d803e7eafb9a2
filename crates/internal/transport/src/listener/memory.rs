//! Connections within one process.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

use super::{Accepted, Listener};

/// A port whose connections are pipes in memory. Clones refer to the same port.
#[derive(Clone, Debug)]
pub struct MemoryPort {
    listener: Arc<Mutex<Option<mpsc::UnboundedSender<DuplexStream>>>>,
    buffer_bytes: usize,
}

impl MemoryPort {
    /// Creates a port whose connections buffer this many bytes in each direction.
    pub fn with_buffer(bytes: usize) -> MemoryPort {
        MemoryPort {
            listener: Arc::default(),
            buffer_bytes: bytes,
        }
    }

    /// Returns a listener, which receives all further connections in place of an earlier one.
    pub fn listen(&self) -> MemoryListener {
        let (sender, connections) = mpsc::unbounded_channel();
        *self.listener.lock() = Some(sender);
        MemoryListener { connections }
    }

    /// Opens a connection.
    ///
    /// # Errors
    /// The connection is refused if the port has no listener.
    pub fn connect(&self) -> io::Result<DuplexStream> {
        let (client, server) = tokio::io::duplex(self.buffer_bytes);

        match &*self.listener.lock() {
            Some(listener) if listener.send(server).is_ok() => Ok(client),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }
}

impl Default for MemoryPort {
    /// Creates a port whose connections buffer 64 KiB in each direction.
    fn default() -> MemoryPort {
        MemoryPort::with_buffer(64 << 10)
    }
}

/// Accepts the connections of a [`MemoryPort`].
#[derive(Debug)]
pub struct MemoryListener {
    connections: mpsc::UnboundedReceiver<DuplexStream>,
}

impl Listener for MemoryListener {
    async fn accept(&mut self) -> io::Result<Accepted> {
        match self.connections.recv().await {
            Some(pipe) => Ok(Accepted::new(pipe, self.local_addr())),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> SocketAddr {
        ([127, 0, 0, 1], 1).into()
    }
}
