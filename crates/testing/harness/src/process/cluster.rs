//! A cluster of processes.

use std::ops::{Index, IndexMut};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use tonic::transport::{Channel, Endpoint};

use super::delay::SlowLink;
use super::{READY, Server, Signal};
use crate::auth::SharedToken;
use crate::cluster::{BoxFuture, Cluster};
use crate::network::{Network, Port};

/// A cluster of Stentor or etcd processes. Indexing it gives the [`Server`] of a member.
pub struct Processes {
    /// The members, numbered from 0.
    pub servers: Vec<Server>,
    /// Makes channels to members. Replace it if they need TLS.
    pub connect: Box<dyn Fn(&Server) -> Channel + Send + Sync>,
    /// The token for each member, if they need one.
    pub tokens: Vec<SharedToken>,
    /// The links between the members, and their ends.
    network: Option<(Network, Vec<Port>)>,
}

fn plain_channel(server: &Server) -> Channel {
    Endpoint::try_from(server.endpoint())
        .expect("a valid URL")
        .connect_lazy()
}

impl Processes {
    /// Creates a cluster whose members reach each other directly, without starting it.
    pub fn new(binary: &Path, members: usize, flags: &[&str]) -> Result<Processes> {
        Ok(Processes {
            servers: Server::new_cluster(binary, members, flags)?,
            connect: Box::new(plain_channel),
            tokens: Vec::new(),
            network: None,
        })
    }

    /// Puts the links between the members under the control of [`Cluster::network`]. Call this before the first start.
    pub fn with_network(self) -> Result<Processes> {
        self.with_routes(str::to_owned)
    }

    /// Like [`Processes::with_network`], whose links it replaces by ones that also lead through `link`.
    pub fn with_slow_network(self, link: &SlowLink) -> Result<Processes> {
        self.with_routes(|url| link.reroute(url))
    }

    /// Creates the network. `route` turns the URL on which a member listens into the one that its links lead to.
    fn with_routes(mut self, route: impl Fn(&str) -> String) -> Result<Processes> {
        let network = Network::default();
        let mut ports = Vec::new();
        let mut peers: Vec<_> = self
            .servers
            .iter_mut()
            .filter_map(|server| server.peer.as_mut())
            .collect();
        for (member, peer) in peers.iter_mut().enumerate() {
            let port = network.expose(member, &route(&peer.listen_url))?;
            peer.url = port.endpoint();
            ports.push(port);
        }

        let cluster = peers
            .iter()
            .map(|peer| format!("{}={}", peer.name, peer.url))
            .collect::<Vec<_>>()
            .join(",");
        for peer in peers {
            peer.cluster.clone_from(&cluster);
        }

        self.network = Some((network, ports));
        Ok(self)
    }

    /// Starts all members, and blocks until they are ready.
    pub fn start(mut self) -> Result<Processes> {
        for member in self.members() {
            self.spawn(member)?;
        }
        for server in &mut self.servers {
            server.wait_for_log(READY)?;
        }
        Ok(self)
    }

    /// Starts a member without waiting for it.
    pub fn spawn(&mut self, member: usize) -> Result<()> {
        self[member].spawn()?;
        if let Some((network, _)) = &self.network {
            network.register(
                member,
                self[member].pid().context("the process is not running")?,
            );
        }
        Ok(())
    }
}

impl Cluster for Processes {
    fn members(&self) -> Vec<usize> {
        (0..self.servers.len()).collect()
    }

    fn channel(&self, member: usize) -> Channel {
        (self.connect)(&self[member])
    }

    fn token(&self, member: usize) -> SharedToken {
        self.tokens.get(member).cloned().unwrap_or_default()
    }

    fn network(&self) -> &Network {
        &self
            .network
            .as_ref()
            .expect("faults of links need `Processes::with_network`")
            .0
    }

    fn stop(&mut self, member: usize) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let status = self[member].stop().await?;
            // etcd ends by raising the signal again.
            let is_graceful = status.success() || status.signal() == Some(Signal::TERM.as_raw());
            ensure!(
                is_graceful,
                "member {member} has ended with {status}:\n{}",
                self[member].log_tail()
            );
            Ok(())
        })
    }

    fn kill(&mut self, member: usize) -> BoxFuture<'_, Result<()>> {
        self[member].kill();
        Box::pin(std::future::ready(Ok(())))
    }

    fn restart(&mut self, member: usize) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(self.spawn(member)))
    }
}

impl Index<usize> for Processes {
    type Output = Server;

    fn index(&self, member: usize) -> &Server {
        &self.servers[member]
    }
}

impl IndexMut<usize> for Processes {
    fn index_mut(&mut self, member: usize) -> &mut Server {
        &mut self.servers[member]
    }
}
