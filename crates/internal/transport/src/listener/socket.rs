//! Listening sockets of the operating system: TCP and unix sockets.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use tokio::net::UnixListener;

use super::{Accepted, Listener, TcpAcceptor};
use crate::url::Url;

/// Listening TCP or unix socket.
#[derive(Debug)]
pub enum SocketAcceptor {
    /// Socket for the schemes `http` and `https`.
    Tcp(TcpAcceptor),
    /// Socket for the schemes `unix` and `unixs`.
    Unix(UnixAcceptor),
}

impl SocketAcceptor {
    /// Listens on a URL.
    ///
    /// # Errors
    /// Fails if the address is in use or doesn't belong to this machine, or if the socket file can't be created. The
    /// message contains the address.
    pub fn bind(url: &Url) -> io::Result<SocketAcceptor> {
        let bound = match url.socket() {
            None => TcpAcceptor::bind(url).map(SocketAcceptor::Tcp),
            Some(path) => UnixAcceptor::bind(path).map(SocketAcceptor::Unix),
        };
        bound.map_err(|error| {
            io::Error::new(error.kind(), format!("can't listen on {url}: {error}"))
        })
    }
}

impl Listener for SocketAcceptor {
    async fn accept(&mut self) -> io::Result<Accepted> {
        match self {
            SocketAcceptor::Tcp(acceptor) => acceptor.accept().await,
            SocketAcceptor::Unix(acceptor) => {
                let (stream, _) = acceptor.socket.accept().await?;
                Ok(Accepted::new(stream, self.local_addr()))
            }
        }
    }

    fn local_addr(&self) -> SocketAddr {
        match self {
            SocketAcceptor::Tcp(acceptor) => acceptor.local_addr(),
            // The clients are on this machine.
            SocketAcceptor::Unix(_) => (Ipv4Addr::LOCALHOST, 0).into(),
        }
    }
}

/// Listening unix socket. Dropping it deletes its file.
#[derive(Debug)]
pub struct UnixAcceptor {
    socket: UnixListener,
    path: PathBuf,
}

impl UnixAcceptor {
    /// Listens on a path, and replaces a socket left behind by an earlier process.
    ///
    /// # Errors
    /// Fails if another process listens on the path, or if the path exists and is not a socket.
    pub fn bind(path: &Path) -> io::Result<UnixAcceptor> {
        if is_abandoned(path)? {
            fs::remove_file(path)?;
        }

        Ok(UnixAcceptor {
            socket: UnixListener::bind(path)?,
            path: path.to_path_buf(),
        })
    }
}

/// Returns whether the path is a socket without a listener.
fn is_abandoned(path: &Path) -> io::Result<bool> {
    use std::os::unix::fs::FileTypeExt as _;

    match fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => Ok(matches!(
            std::os::unix::net::UnixStream::connect(path),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused
        )),
        Ok(_) => Ok(false),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

impl Drop for UnixAcceptor {
    fn drop(&mut self) {
        // The file may already be deleted, so errors are ignored.
        let _ = fs::remove_file(&self.path);
    }
}
