//! The way from clients to a member.

use std::io;
use std::ops::Deref;
use std::sync::{Arc, Mutex};

use stentor_client::{Client, ClientBuilder, Endpoint};
use stentor_harness::network::Link;
use stentor_transport::MemoryPort;
use tokio::io::DuplexStream;

/// A [`Link`] whose server can be replaced. Clones refer to the same route.
#[derive(Clone, Default)]
pub(crate) struct Route {
    link: Link,
    target: Arc<Mutex<MemoryPort>>,
}

impl Route {
    pub(crate) fn to(port: MemoryPort) -> Route {
        Route {
            link: Link::default(),
            target: Arc::new(Mutex::new(port)),
        }
    }

    /// Connects to this port from now on.
    pub(crate) fn join(&self, port: MemoryPort) {
        *self.target.lock().unwrap() = port;
    }

    /// Cuts all connections, and refuses new ones until it is joined again.
    pub(crate) fn disconnect(&self) {
        self.join(MemoryPort::default());
        self.cut();
    }

    pub(crate) fn client(&self) -> Client {
        self.builder().build().unwrap()
    }

    pub(crate) fn builder(&self) -> ClientBuilder {
        over([self.clone()])
    }

    pub(crate) fn dial(&self) -> io::Result<DuplexStream> {
        self.link.connect(|| self.target.lock().unwrap().connect())
    }
}

impl Deref for Route {
    type Target = Link;

    fn deref(&self) -> &Link {
        &self.link
    }
}

/// Returns a builder for a client that uses each of the routes as an endpoint.
pub(crate) fn over<const N: usize>(routes: [Route; N]) -> ClientBuilder {
    let endpoints = (0..N).map(|n| format!("pipe:{}", n + 1));
    Client::builder(endpoints)
        .seed(1)
        .connector(move |endpoint: Endpoint| {
            let n: usize = endpoint
                .authority()
                .trim_start_matches("pipe:")
                .parse()
                .unwrap();
            std::future::ready(routes[n - 1].dial())
        })
}
