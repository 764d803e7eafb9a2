//! Sources of connections.

pub(crate) mod limit;
pub(crate) mod memory;
#[cfg(unix)]
pub(crate) mod socket;

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::listener::limit::Slot;
use crate::url::Url;

/// Length of the kernel's accept queue: after a restart all clients reconnect at once.
const BACKLOG: u32 = 4096;

/// A source of connections, such as a listening socket or a simulated network.
pub trait Listener: Send + 'static {
    /// Byte stream of a connection.
    type Io: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Waits for the next connection, and returns it with the client's address.
    ///
    /// # Errors
    /// Fails if a connection can't be accepted, for example because no file descriptors are left. The listener remains
    /// usable, and the server calls it again.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Io, SocketAddr)>> + Send;

    /// Returns the address on which the listener accepts connections.
    fn local_addr(&self) -> SocketAddr;

    /// Returns the common name of the client's certificate, if the client has presented one that was verified.
    fn certificate_name(_connection: &Self::Io) -> Option<String> {
        None
    }

    /// Returns the place of a connection in its [`ConnectionLimit`](crate::ConnectionLimit), if it has one.
    fn slot(_connection: &Self::Io) -> Option<&Arc<Slot>> {
        None
    }

    /// Returns whether the connections are encrypted.
    fn is_encrypted(&self) -> bool {
        false
    }
}

/// A listening TCP socket.
#[derive(Debug)]
pub struct TcpAcceptor {
    socket: TcpListener,
    address: SocketAddr,
}

impl TcpAcceptor {
    /// Listens on a URL. Port 0 selects a free port.
    ///
    /// # Errors
    /// Fails if the address is in use or doesn't belong to this machine. The message contains the address.
    pub fn bind(url: &Url) -> io::Result<TcpAcceptor> {
        let port = url.port();
        let bound = match url.host() {
            // An empty host means all interfaces, with IPv6 and IPv4, or with IPv4 only if the machine has no IPv6.
            "" => Self::bind_to((Ipv6Addr::UNSPECIFIED, port).into())
                .or_else(|_| Self::bind_to((Ipv4Addr::UNSPECIFIED, port).into())),
            "localhost" => Self::bind_to((Ipv4Addr::LOCALHOST, port).into()),
            host => match host.parse() {
                Ok(address) => Self::bind_to(SocketAddr::new(address, port)),
                Err(_) => Err(io::Error::new(io::ErrorKind::InvalidInput, "not an IP address")),
            },
        };
        bound.map_err(|error| io::Error::new(error.kind(), format!("can't listen on {url}: {error}")))
    }

    /// Listens on an address. Port 0 selects a free port.
    ///
    /// # Errors
    /// Fails if the address is in use or doesn't belong to this machine.
    pub fn bind_to(address: SocketAddr) -> io::Result<TcpAcceptor> {
        let socket = if address.is_ipv6() { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? };
        // Makes the port available immediately after a restart, even if connections are still in the state TIME_WAIT.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        let socket = socket.listen(BACKLOG)?;
        let address = socket.local_addr()?;
        Ok(TcpAcceptor { socket, address })
    }
}

impl Listener for TcpAcceptor {
    type Io = TcpStream;

    async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, peer) = self.socket.accept().await?;
        // Responses are written in large pieces, so Nagle's algorithm would only delay them.
        stream.set_nodelay(true)?;
        Ok((stream, peer))
    }

    fn local_addr(&self) -> SocketAddr {
        self.address
    }
}
