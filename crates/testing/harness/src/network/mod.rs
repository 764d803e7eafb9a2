//! Networks with faults. A [`Link`] carries connections in memory, a [`Proxy`] carries TCP connections over a link, and
//! a [`Network`] has a link from each member of a cluster to each other one.

mod proxy;
mod sockets;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Result;
use parking_lot::Mutex;
pub use proxy::{Port, Proxy};
pub use stentor_testkit::link::{Link, Mode, Stream};

/// The links between the members of a cluster. Clones refer to the same network.
///
/// A link carries the connections that one member opens to another. Members send only on connections that they have
/// opened, so each direction can fail on its own.
#[derive(Clone, Debug, Default)]
pub struct Network(Arc<Mutex<Topology>>);

#[derive(Debug, Default)]
struct Topology {
    /// Links by sender and receiver.
    links: BTreeMap<(usize, usize), Link>,
    /// Process ids by member.
    processes: BTreeMap<usize, u32>,
}

impl Network {
    /// Returns the link from one member to another.
    pub fn link(&self, from: usize, to: usize) -> Link {
        self.0.lock().links.entry((from, to)).or_default().clone()
    }

    /// Sets whether `one` and each of the others can reach each other.
    pub fn set_reachable(&self, one: usize, others: &[usize], reachable: bool) {
        for other in others {
            self.set_receives(one, &[*other], reachable);
            self.set_receives(*other, &[one], reachable);
        }
    }

    /// Sets whether the others can reach `one`. The opposite direction is not affected.
    pub fn set_receives(&self, one: usize, others: &[usize], receives: bool) {
        let mode = if receives { Mode::Open } else { Mode::Down };
        for other in others {
            self.link(*other, one).set(mode);
        }
    }

    /// Sets the mode of all links between these members.
    pub fn set_all(&self, members: &[usize], mode: Mode) {
        for from in members {
            for to in members {
                self.link(*from, *to).set(mode);
            }
        }
    }

    /// Ends the faults of all links.
    pub fn heal(&self) {
        self.0.lock().links.values().for_each(Link::heal);
    }

    /// Returns the sum of [`Link::accepted`] over all links.
    pub fn accepted(&self) -> u64 {
        self.0.lock().links.values().map(Link::accepted).sum()
    }

    /// Returns the sum of [`Link::disruptions`] over all links.
    pub fn disruptions(&self) -> u64 {
        self.0.lock().links.values().map(Link::disruptions).sum()
    }

    /// Opens a port in front of the peer URL on which a member's process listens. The member must advertise this port.
    ///
    /// All members use the same URL for a member, so the port asks the kernel which [registered](Network::register)
    /// process has opened a connection, and resets those of other processes. Unlike network namespaces, this needs no
    /// privileges.
    ///
    /// # Errors
    /// The URL is invalid, or no port is free.
    pub fn expose(&self, member: usize, peer_url: &str) -> Result<Port> {
        let network = self.clone();
        Port::open(
            peer_url,
            Arc::new(move |client, server| {
                let from = network.find_sender(client, server)?;
                Some(network.link(from, member))
            }),
        )
    }

    /// Returns the member whose process has opened the connection between these addresses.
    fn find_sender(&self, client: SocketAddr, server: SocketAddr) -> Option<usize> {
        let socket = sockets::client_socket(client, server)?;
        let processes = self.0.lock().processes.clone();
        let (member, _) = processes
            .into_iter()
            .find(|(_, process)| sockets::holds(*process, &socket))?;
        Some(member)
    }

    /// Records the process id of a member. Call this after each start.
    pub fn register(&self, member: usize, process: u32) {
        self.0.lock().processes.insert(member, process);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    use super::*;

    /// Sends a byte to each client, and keeps its connection open.
    fn greet_clients(server: &TcpListener) {
        let mut greeted = Vec::new();
        for mut client in server.incoming().flatten() {
            if client.write_all(b"!").is_ok() {
                greeted.push(client);
            }
        }
    }

    fn is_forwarded(port: &Port) -> bool {
        let Ok(mut client) = TcpStream::connect(port.address()) else {
            return false;
        };
        client
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        client.read_exact(&mut [0]).is_ok()
    }

    #[test]
    fn a_connection_belongs_to_the_member_that_opened_it() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let network = Network::default();
        let port = network
            .expose(0, &format!("http://{}", server.local_addr().unwrap()))
            .unwrap();
        std::thread::spawn(move || greet_clients(&server));

        assert!(!is_forwarded(&port), "the process is not registered yet");
        network.register(1, std::process::id());
        assert!(is_forwarded(&port));

        network.set_receives(1, &[0], false);
        assert!(
            is_forwarded(&port) && network.disruptions() == 0,
            "this is the other direction"
        );

        network.set_receives(0, &[1], false);
        assert!(!is_forwarded(&port) && network.disruptions() > 0);

        network.heal();
        assert!(is_forwarded(&port));
    }
}
