//! Sources of connections.

pub(crate) mod limit;
pub(crate) mod memory;
#[cfg(unix)]
pub(crate) mod socket;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket};

use crate::listener::limit::ConnectionSlot;
use crate::url::Url;

/// Length of the kernel's accept queue: after a restart all clients reconnect at once.
const BACKLOG: u32 = 4096;

/// Idle time after which the kernel checks whether a client still exists, as in etcd. Otherwise the watchers of a
/// machine that has vanished would stay for hours.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
/// Time between two such checks that get no response.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Byte stream of a connection. Its type is erased, so that hyper and h2 are compiled once, in this crate, instead of
/// once for each kind of listener in each crate that has one.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> ByteStream for S {}

/// A new connection, and what its listeners have found out about it.
pub struct Accepted {
    /// The bytes from and to the client.
    pub stream: Box<dyn ByteStream>,
    /// Address of the client.
    pub peer: SocketAddr,
    /// Common name of the client's certificate, if the client has presented one that was verified.
    pub certificate_name: Option<String>,
    pub(crate) is_encrypted: bool,
    /// The place of the connection in its [`ConnectionLimit`](crate::ConnectionLimit), if it has one.
    pub(crate) slot: Option<Arc<ConnectionSlot>>,
}

impl Accepted {
    /// Describes a connection without TLS.
    pub fn new(stream: impl ByteStream, peer: SocketAddr) -> Accepted {
        Accepted {
            stream: Box::new(stream),
            peer,
            certificate_name: None,
            is_encrypted: false,
            slot: None,
        }
    }
}

/// A source of connections, such as a listening socket or a simulated network.
pub trait Listener: Send + 'static {
    /// Waits for the next connection.
    ///
    /// # Errors
    /// Fails if a connection can't be accepted, for example because no file descriptors are left. The listener remains
    /// usable, and the server calls it again.
    fn accept(&mut self) -> impl Future<Output = io::Result<Accepted>> + Send;

    /// Returns the address on which the listener accepts connections.
    fn local_addr(&self) -> SocketAddr;
}

/// A listening TCP socket.
#[derive(Debug)]
pub struct TcpAcceptor {
    socket: TcpListener,
    address: SocketAddr,
}

impl TcpAcceptor {
    /// Listens on a URL. Port 0 selects a free port. As in Go, `0.0.0.0`, `[::]` and an empty host all mean every
    /// address, of IPv4 and IPv6.
    ///
    /// # Errors
    /// Fails if the address is in use or doesn't belong to this machine.
    pub fn bind(url: &Url) -> io::Result<TcpAcceptor> {
        let port = url.port();
        let Some(address) = url.listen_address() else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "not an IP address",
            ));
        };

        match Self::bind_to((address, port).into()) {
            // The machine may lack IPv6, so fall back to all IPv4 addresses.
            Err(error) if address.is_unspecified() && error.kind() != io::ErrorKind::AddrInUse => {
                Self::bind_to((Ipv4Addr::UNSPECIFIED, port).into())
            }
            bound => bound,
        }
    }

    /// Listens on an address. Port 0 selects a free port.
    ///
    /// # Errors
    /// Fails if the address is in use or doesn't belong to this machine.
    pub fn bind_to(address: SocketAddr) -> io::Result<TcpAcceptor> {
        let socket = if address.is_ipv6() {
            TcpSocket::new_v6()?
        } else {
            TcpSocket::new_v4()?
        };

        // Makes the port available immediately after a restart, even if connections are still in the state TIME_WAIT.
        socket.set_reuseaddr(true)?;
        let options = SockRef::from(&socket);
        if address.is_ipv6() {
            // Also accept IPv4. The default depends on the system.
            options.set_only_v6(false)?;
        }

        // Accepted connections inherit the keepalive.
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_TIME)
            .with_interval(KEEPALIVE_INTERVAL);
        options.set_tcp_keepalive(&keepalive)?;

        socket.bind(address)?;
        let socket = socket.listen(BACKLOG)?;
        let address = socket.local_addr()?;
        Ok(TcpAcceptor { socket, address })
    }

    /// Takes over a socket that is already listening.
    ///
    /// # Errors
    /// Fails if the socket can't be registered with the current runtime.
    pub fn from_std(socket: std::net::TcpListener) -> io::Result<TcpAcceptor> {
        socket.set_nonblocking(true)?;
        Ok(TcpAcceptor {
            address: socket.local_addr()?,
            socket: TcpListener::from_std(socket)?,
        })
    }
}

impl Listener for TcpAcceptor {
    async fn accept(&mut self) -> io::Result<Accepted> {
        let (stream, peer) = self.socket.accept().await?;
        // Responses are written in large pieces, so Nagle's algorithm would only delay them.
        stream.set_nodelay(true)?;

        // A socket for both families reports 10.0.0.1 as ::ffff:10.0.0.1.
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        Ok(Accepted::new(stream, peer))
    }

    fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv6Addr};

    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn wildcard_addresses_accept_both_families_with_keepalive() {
        let mut clients: Vec<IpAddr> = vec![Ipv4Addr::LOCALHOST.into()];
        // Some containers have no IPv6.
        clients.extend(
            std::net::TcpListener::bind("[::1]:0").map(|_| IpAddr::from(Ipv6Addr::LOCALHOST)),
        );

        for url in ["http://0.0.0.0:0", "http://[::]:0", "http://:0"] {
            let mut listener = TcpAcceptor::bind(&Url::parse_listen(url).unwrap()).unwrap();
            for &client in &clients {
                let _stream = TcpStream::connect((client, listener.local_addr().port()))
                    .await
                    .unwrap();
                assert_eq!(listener.accept().await.unwrap().peer.ip(), client, "{url}");

                let _stream = TcpStream::connect((client, listener.local_addr().port()))
                    .await
                    .unwrap();
                let (accepted, _) = listener.socket.accept().await.unwrap();
                assert!(SockRef::from(&accepted).keepalive().unwrap());
            }
        }
    }
}
