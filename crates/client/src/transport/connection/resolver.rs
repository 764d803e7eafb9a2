//! Connects to a host name, using one of its current addresses.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::TryFutureExt as _;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use crate::reason::Reason;
use crate::transport::race;
use crate::transport::race::HEAD_START;

/// Idle time before the first TCP keepalive probe, and interval between probes. HTTP/2 pings are sent only while a call
/// is open. Without keepalive, NAT gateways and firewalls drop idle connections, and the next call would time out.
const IDLE: Duration = Duration::from_secs(30);

/// Connects to one of a host's addresses. `attempt_number` selects the address to try first, so that a retry gets past
/// an address that accepts connections but serves nothing.
///
/// All addresses are tried within `timeout`.
pub(super) async fn connect(
    mut addresses: Vec<SocketAddr>,
    attempt_number: usize,
    timeout: Duration,
) -> io::Result<TcpStream> {
    let count = addresses.len().max(1);
    addresses.rotate_left(attempt_number % count);

    // A name has few addresses, so the cast is lossless.
    let head_start = HEAD_START.min(timeout / (count as u32 + 1));
    let stream = first_of(addresses, head_start, TcpStream::connect).await?;

    stream.set_nodelay(true)?;
    let keep_alive = TcpKeepalive::new().with_time(IDLE);
    // Not every system lets a socket set the interval between probes.
    #[cfg(any(
        target_os = "linux",
        target_os = "android",
        target_os = "freebsd",
        target_vendor = "apple",
        windows
    ))]
    let keep_alive = keep_alive.with_interval(IDLE);
    SockRef::from(&stream).set_tcp_keepalive(&keep_alive)?;
    Ok(stream)
}

/// Returns the first successful connection to one of the addresses.
async fn first_of<S, F>(
    addresses: Vec<SocketAddr>,
    head_start: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<S>
where
    F: Future<Output = io::Result<S>>,
{
    let has_several = addresses.len() > 1;
    let connected = race::first_of(addresses, head_start, |address| {
        connect(address).map_err(move |error| {
            if has_several {
                io::Error::new(error.kind(), Reason::of(error).context(address))
            } else {
                error
            }
        })
    });

    match connected.await {
        Ok(stream) => Ok(stream),
        Err(Some(last_error)) => Err(last_error),
        Err(None) => Err(io::Error::new(
            io::ErrorKind::NotFound,
            "the host name has no address",
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::{Arc, Mutex};

    use tokio::net::TcpListener;
    use tokio::sync::mpsc;
    use tokio::task::{JoinHandle, JoinSet};
    use tokio::time::Instant;

    use super::*;
    use crate::endpoint::Endpoint;
    use crate::fault::Fault;
    use crate::transport::connection::dial::{Dial, DialOptions, Dialed, user_agent};
    use crate::transport::connection::io::DialHistory;
    use crate::transport::connection::keepalive::KeepAlive;
    use crate::transport::observe::ClientHooks;

    fn address(last: u8) -> SocketAddr {
        ([127, 0, 0, last], 1).into()
    }

    fn refused() -> io::Error {
        io::ErrorKind::ConnectionRefused.into()
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_address_is_tried_after_a_failure_or_delay() {
        let tried = Arc::new(Mutex::new(Vec::new()));
        let seen = tried.clone();
        let connect = move |to: SocketAddr| {
            seen.lock().unwrap().push(to);
            async move {
                match to {
                    to if to == address(1) => Err(refused()),
                    to if to == address(2) => std::future::pending().await,
                    to => Ok(to),
                }
            }
        };

        let begun = Instant::now();
        let all = (1..=4).map(address).collect();
        assert_eq!(
            first_of(all, HEAD_START, &connect).await.unwrap(),
            address(3)
        );
        assert_eq!(
            begun.elapsed(),
            HEAD_START,
            "only the silent address may cause a delay"
        );
        assert_eq!(*tried.lock().unwrap(), [1, 2, 3].map(address));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_attempts_continue_after_the_next_one_starts() {
        let connect = |to| async move {
            let silent = to == address(2);
            tokio::time::sleep(HEAD_START * if silent { 1000 } else { 2 }).await;
            Ok(to)
        };

        assert_eq!(
            first_of(vec![address(1), address(2)], HEAD_START, connect)
                .await
                .unwrap(),
            address(1)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn if_all_addresses_fail_the_last_error_is_returned() {
        let connect = |_| async { Err::<(), _>(refused()) };
        let told = async |addresses| {
            first_of(addresses, HEAD_START, connect)
                .await
                .unwrap_err()
                .to_string()
        };

        assert_eq!(told(vec![address(1)]).await, refused().to_string());
        assert_eq!(
            told(vec![address(1), address(2)]).await,
            format!("127.0.0.2:1: {}", refused())
        );
        assert!(told(vec![]).await.contains("no address"));
    }

    /// Server that speaks HTTP/2, but serves no calls.
    struct Host {
        address: SocketAddr,
        /// Receives a message for each connection.
        came: mpsc::UnboundedReceiver<()>,
        accepting: JoinHandle<()>,
    }

    impl Host {
        async fn start() -> Host {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let (tell, came) = mpsc::unbounded_channel();

            let accepting = tokio::spawn(async move {
                let mut served = JoinSet::new();
                while let Ok((stream, _)) = listener.accept().await {
                    tell.send(()).ok();
                    served.spawn(async move {
                        let mut connection = h2::server::handshake(stream).await?;
                        while let Some(call) = connection.accept().await {
                            drop(call?);
                        }
                        Ok::<_, h2::Error>(())
                    });
                }
            });

            Host {
                address,
                came,
                accepting,
            }
        }

        async fn came(&mut self) {
            tokio::time::timeout(Duration::from_secs(60), self.came.recv())
                .await
                .expect("a connection")
                .unwrap();
        }

        /// Closes all connections and accepts no new ones.
        async fn stop(self) {
            self.accepting.abort();
            self.accepting.await.ok();
        }
    }

    /// DNS zone with one name; the test sets its addresses.
    #[derive(Clone, Default)]
    struct Zone {
        addresses: Arc<Mutex<Vec<SocketAddr>>>,
        asked: Arc<Mutex<VecDeque<String>>>,
    }

    impl Zone {
        fn set(&self, hosts: &[&Host]) {
            *self.addresses.lock().unwrap() = hosts.iter().map(|host| host.address).collect();
        }

        fn options(&self) -> DialOptions {
            let zone = self.clone();
            let names = move |name| {
                zone.asked.lock().unwrap().push_back(name);
                let found = zone.addresses.lock().unwrap().clone();
                async { Ok(found) }
            };

            DialOptions {
                dial: Dial::tcp(names),
                #[cfg(feature = "tls")]
                tls: None,
                connect_timeout: Duration::from_secs(60),
                keep_alive: KeepAlive::new(IDLE, IDLE),
                observer: ClientHooks::default(),
                user_agent: user_agent("").unwrap(),
            }
        }
    }

    #[tokio::test]
    async fn idle_connections_use_tcp_keepalive() {
        let host = Host::start().await;
        let stream = connect(vec![host.address], 0, Duration::from_secs(60))
            .await
            .unwrap();

        let socket = SockRef::from(&stream);
        assert!(socket.keepalive().unwrap() && stream.nodelay().unwrap());
        #[cfg(target_os = "linux")]
        assert_eq!(
            (
                socket.tcp_keepalive_time().unwrap(),
                socket.tcp_keepalive_interval().unwrap()
            ),
            (IDLE, IDLE)
        );
    }

    async fn open(options: &DialOptions, line: &Arc<DialHistory>) -> Result<Dialed, Fault> {
        options
            .open(
                &Endpoint::parse("db.example:2379").unwrap(),
                crate::transport::Purpose::Call,
                line,
            )
            .await
    }

    #[tokio::test]
    async fn names_are_resolved_for_each_connection() {
        let zone = Zone::default();
        let line = Arc::default();
        let options = zone.options();
        let mut old = Host::start().await;
        zone.set(&[&old]);
        let opened = open(&options, &line).await.unwrap();
        old.came().await;
        assert_eq!(
            zone.asked.lock().unwrap().pop_front().unwrap(),
            "db.example:2379"
        );

        // The member moves to another address. Reopened and new connections must both find it.
        let mut new = Host::start().await;
        zone.set(&[&new]);
        old.stop().await;
        let mut stub =
            stentor_proto::etcdserverpb::kv_client::KvClient::new(opened.channel.clone());
        let found = async {
            while new.came.try_recv().is_err() {
                // The first call after the break fails, which reveals it.
                stub.compact(stentor_proto::etcdserverpb::CompactionRequest::default())
                    .await
                    .unwrap_err();
            }
        };
        tokio::time::timeout(Duration::from_secs(60), found)
            .await
            .unwrap();
        open(&options, &line).await.unwrap();
        new.came().await;

        // The host and its DNS record disappear.
        zone.set(&[]);
        let error = open(&options, &line).await.unwrap_err();
        assert!(
            matches!(&error, Fault::Unreachable { reason, .. } if reason.as_str().contains("no address")),
            "{error}"
        );
    }

    #[tokio::test]
    async fn connections_rotate_through_the_addresses() {
        let zone = Zone::default();
        let line = Arc::default();
        let options = zone.options();
        let mut first = Host::start().await;
        let mut second = Host::start().await;
        let gone = Host::start().await;
        zone.set(&[&first, &second, &gone]);
        gone.stop().await;

        open(&options, &line).await.unwrap();
        first.came().await;
        open(&options, &line).await.unwrap();
        second.came().await;

        // The third address refuses the connection, so the next one is used.
        open(&options, &line).await.unwrap();
        first.came().await;
        assert!(second.came.try_recv().is_err());

        // Connections for another purpose start with the first address, so that a client uses one member.
        open(&options, &Arc::default()).await.unwrap();
        first.came().await;
    }
}
