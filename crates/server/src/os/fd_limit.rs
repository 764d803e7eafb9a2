//! The file descriptor limit of the process, and how it is divided.
//!
//! Writes stop when the log or the store can't open a file. So a share of the descriptors is reserved for files, and
//! connections get the rest.

use rustix::process::{Resource, getrlimit, setrlimit};

/// Descriptors reserved for the log, connections to other members, certificates, snapshots, compacted history and
/// libraries. etcd reserves as many.
const RESERVED_DESCRIPTORS: u64 = 150;

/// A store gets an eighth of the descriptors for its tables, up to this number. With a very high limit, it gets a 32nd
/// instead.
const FEW_TABLES: u64 = 512;

/// Maximum number of tables that a store keeps open.
const MAX_TABLES: u64 = 16_384;
const _: () = assert!(FEW_TABLES <= MAX_TABLES);

/// Maximum number of stores that are open at a time: the current one, and one received from another member.
const MAX_OPEN_STORES: u64 = 2;

/// Maximum number of connections from other members, each of which needs a few.
const MEMBER_CONNECTIONS: u64 = 64;

/// Maximum number of connections to listeners that serve only metrics and health checks. They are reserved, since these
/// listeners must respond even if clients have used up their own connections.
const METRICS_CONNECTIONS: u64 = 16;

/// The server refuses to start if fewer descriptors than this are left for clients.
const MIN_CLIENT_CONNECTIONS: u64 = 16;

/// The part of the process's file descriptors that a server may use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DescriptorShare {
    /// The whole limit.
    #[default]
    All,
    /// A fixed number of descriptors. The rest are left to the embedding program.
    AtMost(u64),
}

impl DescriptorShare {
    /// Returns the number of descriptors under the current soft limit.
    pub(crate) fn count(self) -> u64 {
        self.of(limit())
    }

    fn of(self, limit: u64) -> u64 {
        match self {
            DescriptorShare::All => limit,
            DescriptorShare::AtMost(count) => count.max(min_limit()).min(limit),
        }
    }
}

/// Maximum number of open connections, by listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Connections {
    pub(crate) clients: usize,
    pub(crate) members: usize,
    pub(crate) metrics: usize,
}

/// Error returned if the file descriptor limit is too low to serve clients.
#[derive(Debug, thiserror::Error)]
#[error(
    "the file descriptor limit is {limit}, but at least {needed} are needed: raise the limit (ulimit -n, or \
     LimitNOFILE= in the systemd unit)"
)]
pub(crate) struct TooFew {
    limit: u64,
    needed: u64,
}

/// Raises the soft limit to the hard limit.
pub(crate) fn raise_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        limit.current = limit.maximum;
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::warn!(%error, "can't raise the file descriptor limit");
        }
    }
}

/// Returns the soft limit.
fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the number of tables that a store keeps open. RocksDB closes and reopens the others as needed, which
/// makes a read several times slower.
pub(crate) fn open_tables(limit: u64) -> u16 {
    let eighth = (limit / 8).min(FEW_TABLES);
    let tables = eighth.max(limit / 32).min(MAX_TABLES);
    u16::try_from(tables).unwrap_or(u16::MAX)
}

/// Divides the descriptors that are not reserved among the listeners.
///
/// # Errors
/// [`TooFew`] if clients would get fewer than [`MIN_CLIENT_CONNECTIONS`].
pub(crate) fn connections(limit: u64) -> Result<Connections, TooFew> {
    let reserved = RESERVED_DESCRIPTORS
        + MAX_OPEN_STORES * u64::from(open_tables(limit))
        + MEMBER_CONNECTIONS
        + METRICS_CONNECTIONS;
    let clients = limit.saturating_sub(reserved);
    if clients < MIN_CLIENT_CONNECTIONS {
        return Err(TooFew {
            limit,
            needed: min_limit(),
        });
    }

    Ok(Connections {
        clients: usize::try_from(clients).unwrap_or(usize::MAX),
        members: MEMBER_CONNECTIONS as usize,
        metrics: METRICS_CONNECTIONS as usize,
    })
}

/// Returns the lowest limit that leaves enough for clients.
fn min_limit() -> u64 {
    // Two stores take an eighth of the descriptors each, so everything else must fit into three quarters.
    (RESERVED_DESCRIPTORS + MEMBER_CONNECTIONS + METRICS_CONNECTIONS + MIN_CLIENT_CONNECTIONS)
        .div_ceil(3)
        * 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_stay_below_the_limit() {
        for limit in [min_limit(), 1024, 4096, 65_536, 1 << 20] {
            let Connections {
                clients,
                members,
                metrics,
            } = connections(limit).unwrap();
            let all = RESERVED_DESCRIPTORS
                + MAX_OPEN_STORES * u64::from(open_tables(limit))
                + (clients + members + metrics) as u64;
            assert_eq!(all, limit);
        }
        assert_eq!(connections(1024).unwrap().clients, 538);
        assert_eq!(
            [8192, 65_536, u64::MAX].map(open_tables),
            [512, 2048, 16_384]
        );
        assert!(connections(u64::MAX).is_ok());
    }

    #[test]
    fn a_share_has_enough_to_serve_and_stays_within_the_limit() {
        assert_eq!(DescriptorShare::default().of(1024), 1024);
        assert_eq!(
            [0, 500, 5000].map(|count| DescriptorShare::AtMost(count).of(1024)),
            [328, 500, 1024]
        );
    }

    #[test]
    fn a_descriptor_limit_without_room_for_clients_is_refused() {
        let refused = connections(256).unwrap_err().to_string();
        assert!(
            refused.contains("limit is 256") && refused.contains(&min_limit().to_string()),
            "{refused}"
        );
        assert!(connections(min_limit() - 8).is_err());
    }
}
