//! Carries TCP connections over links.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use stentor_testkit::link::{Admission, Link};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

/// Chooses the link of a connection, from the addresses of the client and of the port. Without one, it is reset.
type LinkChooser = Arc<dyn Fn(SocketAddr, SocketAddr) -> Option<Link> + Send + Sync>;

/// A [`Link`] to a server, which clients reach at a TCP port. Dropping it closes its connections.
#[derive(Debug)]
pub struct Proxy {
    port: Port,
    link: Link,
}

impl Proxy {
    /// Listens for connections to `endpoint`, which is `IP:PORT` with or without a scheme.
    ///
    /// # Errors
    /// The endpoint is invalid, or no port is free.
    pub fn start(endpoint: &str) -> Result<Proxy> {
        let link = Link::default();
        let route = link.clone();
        Ok(Proxy {
            port: Port::open(endpoint, Arc::new(move |_, _| Some(route.clone())))?,
            link,
        })
    }

    /// Returns the endpoint that clients use instead of the server's. It has the same scheme.
    pub fn endpoint(&self) -> String {
        self.port.endpoint()
    }
}

impl Deref for Proxy {
    type Target = Link;

    fn deref(&self) -> &Link {
        &self.link
    }
}

/// A port on 127.0.0.1 that forwards connections over links. Dropping it closes them.
///
/// It has its own thread, so it also works in tests that block or have no runtime.
#[derive(Debug)]
pub struct Port {
    /// For example `http://`, or empty.
    scheme: String,
    address: SocketAddr,
    _stop: oneshot::Sender<()>,
}

impl Port {
    pub(super) fn open(endpoint: &str, route: LinkChooser) -> Result<Port> {
        let (scheme, target) = endpoint.split_at(endpoint.rfind('/').map_or(0, |slash| slash + 1));
        let target = target
            .parse()
            .with_context(|| format!("invalid endpoint {endpoint}"))?;

        let listener =
            std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("cannot listen")?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let listener = {
            let _entered = runtime.enter();
            TcpListener::from_std(listener)?
        };
        runtime.spawn(accept(listener, address, target, route));

        // The thread drives the runtime until the port drops the sender.
        let (stop, stopped) = oneshot::channel();
        std::thread::Builder::new()
            .name("proxy".to_owned())
            .spawn(move || runtime.block_on(stopped))?;
        Ok(Port {
            scheme: scheme.to_owned(),
            address,
            _stop: stop,
        })
    }

    /// Returns the address of the port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the endpoint that clients use instead of the server's. It has the same scheme.
    pub fn endpoint(&self) -> String {
        format!("{}{}", self.scheme, self.address)
    }
}

async fn accept(
    listener: TcpListener,
    address: SocketAddr,
    target: SocketAddr,
    route: LinkChooser,
) {
    loop {
        let Ok((client, from)) = listener.accept().await else {
            continue;
        };
        configure(&client);
        let route = route.clone();
        tokio::spawn(async move {
            // Finding a link may take milliseconds. Many refused connections would starve the open ones.
            let link = tokio::task::spawn_blocking(move || route(from, address)).await;
            if let Ok(Some(link)) = link
                && let Ok(admission) = link.admit()
            {
                forward(admission, client, target).await;
            }
        });
    }
}

async fn forward(admission: Admission, client: TcpStream, target: SocketAddr) {
    if let Ok(server) = TcpStream::connect(target).await {
        configure(&server);
        admission.carry(Box::new(client), Box::new(server)).await;
    }
}

/// Makes a socket send immediately, and reset the connection when it is closed.
#[allow(
    deprecated,
    reason = "with a linger time of zero, closing doesn't block"
)]
fn configure(stream: &TcpStream) {
    // These fail only if the connection is already closed.
    let _ = stream.set_linger(Some(Duration::ZERO));
    let _ = stream.set_nodelay(true);
}
