//! Connections to other members, over the real network or a simulated one.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use hyper_util::rt::TokioIo;
#[cfg(feature = "tls")]
use stentor_transport::tls::PeerConnector;
use stentor_transport::{GroupSpawner, Url};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::sleep;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::settings::NodeSettings;

/// Time after which the next address of a host is tried, if the previous attempt is still pending.
const HEAD_START: Duration = Duration::from_millis(250);

/// Interval at which the receiver of a link shows that it is alive.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(1);

/// Idle time after which a connection is pinged. A working link is never idle for so long.
const PING_INTERVAL: Duration = KEEPALIVE.saturating_mul(2);

/// Minimum keepalive timeout for store transfers, where pings queue behind all data in the socket's buffer.
const BULK_KEEPALIVE: Duration = Duration::from_secs(20);

/// Byte stream to another member.
pub trait PeerIo: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerIo for T {}

/// Address of another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Name or address.
    pub host: String,
    /// Port of the member.
    pub port: u16,
    /// True if the connection uses TLS.
    pub secure: bool,
}

impl Target {
    fn of(url: &Url) -> Target {
        Target {
            host: url.host().to_owned(),
            port: url.port(),
            secure: url.is_secure(),
        }
    }
}

/// Future that resolves to a connection to another member.
pub type DialFuture = BoxFuture<'static, io::Result<Box<dyn PeerIo>>>;

/// Connects to other members.
#[derive(Clone)]
pub struct Dialer(Arc<dyn Fn(Target) -> DialFuture + Send + Sync>);

impl Dialer {
    /// Creates a dialer that connects by calling `dial`.
    pub fn new(dial: impl Fn(Target) -> DialFuture + Send + Sync + 'static) -> Dialer {
        Dialer(Arc::new(dial))
    }

    /// Creates a dialer for TCP without TLS.
    pub fn system() -> Dialer {
        Dialer::without_tls("TLS between members is not set up".to_owned())
    }

    /// Like [`Dialer::system`], but connections that require TLS fail with `reason`.
    pub fn without_tls(reason: String) -> Dialer {
        Dialer::new(move |target| {
            let reason = reason.clone();
            Box::pin(async move {
                if target.secure {
                    return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
                }
                Ok(Box::new(connect(&target).await?) as Box<dyn PeerIo>)
            })
        })
    }

    /// Creates a dialer for TCP that uses TLS where the URL requires it.
    #[cfg(feature = "tls")]
    pub fn with_tls(connector: PeerConnector) -> Dialer {
        Dialer::new(move |target| {
            let connector = connector.clone();
            Box::pin(async move {
                let stream = connect(&target).await?;
                if !target.secure {
                    return Ok(Box::new(stream) as Box<dyn PeerIo>);
                }
                Ok(Box::new(connector.connect(stream, &target.host).await?) as Box<dyn PeerIo>)
            })
        })
    }

    /// Returns a channel to the member at `url`, which connects when it is first used.
    ///
    /// # Errors
    /// Returns an error if the URL is invalid.
    pub(crate) fn channel(&self, url: &str, settings: &NodeSettings) -> Result<Channel, Status> {
        self.lazy_channel(url, settings, |endpoint| endpoint)
    }

    /// Like [`Dialer::channel`], but the connection runs in a task group instead of tasks of its own.
    pub(crate) fn channel_in(
        &self,
        group: &GroupSpawner,
        url: &str,
        settings: &NodeSettings,
    ) -> Result<Channel, Status> {
        self.lazy_channel(url, settings, |endpoint| endpoint.executor(group.clone()))
    }

    /// Returns a channel for transferring a whole store to or from the member at `url`. It connects when it is first used.
    ///
    /// # Errors
    /// Returns an error if the URL is invalid.
    pub fn bulk_channel(&self, url: &str, settings: &NodeSettings) -> Result<Channel, Status> {
        let timeout = settings.time_limit().max(BULK_KEEPALIVE);
        self.lazy_channel(url, settings, |endpoint| {
            endpoint.keep_alive_timeout(timeout)
        })
    }

    /// Returns whether `url` is the peer URL of an etcd member. There is no time limit.
    pub async fn is_etcd(&self, url: &Url) -> bool {
        self.probe_for_etcd(url).await.unwrap_or(false)
    }

    /// Requests the path on which etcd's members probe each other, and returns whether the response is etcd's.
    async fn probe_for_etcd(&self, url: &Url) -> io::Result<bool> {
        let mut stream = (self.0)(Target::of(url)).await?;
        stream
            .write_all(b"GET /raft/probing HTTP/1.0\r\n\r\n")
            .await?;
        stream.flush().await?;

        // Check after each read, since etcd may take seconds to close the connection.
        let mut stream = stream.take(1024);
        let mut response = Vec::new();
        while stream.read_buf(&mut response).await? > 0 {
            if String::from_utf8_lossy(&response).contains(r#"{"OK":true,"Now":"#) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn lazy_channel(
        &self,
        url: &str,
        settings: &NodeSettings,
        configure: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, Status> {
        let parsed = Url::parse(url).map_err(|error| invalid_peer_url(url, &error))?;

        // The endpoint always has the scheme `http`, since the dialer adds TLS if the URL requires it.
        let (_, authority) = parsed.as_str().split_once("://").unwrap_or_default();
        let endpoint = Endpoint::from_shared(format!("http://{authority}"))
            .map_err(|error| invalid_peer_url(url, &error))?
            .connect_timeout(settings.connect_time())
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(settings.time_limit())
            .keep_alive_while_idle(true);

        let target = Target::of(&parsed);
        let dial = self.0.clone();
        let connect = tower::service_fn(move |_| {
            let connection = dial(target.clone());
            async move { connection.await.map(TokioIo::new) }
        });

        Ok(configure(endpoint).connect_with_connector_lazy(connect))
    }
}

fn invalid_peer_url(url: &str, reason: &dyn Display) -> Status {
    Status::invalid_argument(format!("the peer URL {url} {reason}"))
}

async fn connect(target: &Target) -> io::Result<TcpStream> {
    let addresses = lookup_host((target.host.as_str(), target.port))
        .await?
        .collect();
    let stream = happy_eyeballs(addresses, TcpStream::connect).await?;

    // Messages are written as a whole, so waiting for more data would only delay them.
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Happy Eyeballs (RFC 8305): starts the next attempt after [`HEAD_START`] or a failure; the first to succeed wins. So
/// an address that drops packets doesn't use up the timeout.
async fn happy_eyeballs<T, F>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut untried = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the host has no address");

    loop {
        if let Some(address) = untried.next() {
            attempts.push(connect(address));
        }

        tokio::select! {
            ended = attempts.next() => match ended {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(failed)) => last_error = failed,
                None => return Err(last_error),
            },
            () = sleep(HEAD_START), if untried.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_does_not_hide_the_next_one() {
        const SILENT: u16 = 1;
        const REFUSING: u16 = 2;
        let connect = |address: SocketAddr| async move {
            match address.port() {
                SILENT => std::future::pending().await,
                REFUSING => Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
                port => Ok(port),
            }
        };
        let addresses = |ports: &[u16]| {
            ports
                .iter()
                .map(|&port| SocketAddr::from(([10, 0, 0, 1], port)))
                .collect()
        };

        let begun = tokio::time::Instant::now();
        assert_eq!(
            happy_eyeballs(addresses(&[SILENT, REFUSING, 3]), connect)
                .await
                .unwrap(),
            3
        );
        assert_eq!(begun.elapsed(), HEAD_START);

        let refused = happy_eyeballs(addresses(&[REFUSING, REFUSING]), connect)
            .await
            .unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}
