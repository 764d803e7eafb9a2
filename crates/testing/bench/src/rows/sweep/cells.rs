//! The cells of the sweep.

use std::time::Duration;

use crate::size::Size;

/// What the clients of a cell do.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Operation {
    Get,
    List,
    Put,
    /// A put that is guarded by a compare of its key.
    Txn,
    /// Replays the whole history of a tenth of the keys.
    Resume,
    Renew {
        ttl_seconds: i64,
    },
    Lock,
    Login,
    GetAfterEvent,
    /// Gets, beside a client that reads at full speed.
    GetBesideFastClient,
    PutIgnoringValue,
    /// A put that is guarded by a compare of all keys.
    TxnOverPrefix,
    LoginBesideOldPasswords,
    /// Transactions of 100 puts that nobody watches, while another client floods a key with this many watchers.
    Bystander {
        watchers: usize,
    },
    /// On a store whose keys were written in random order, with values like those of Kubernetes.
    Scattered(Access),
}

/// What clients do with a scattered store.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Access {
    /// Lists 150 keys at a random place.
    Lists,
    /// Reads all keys in pages of 5,000.
    Pages,
    Gets,
    /// Replays a change of a third of the keys, with previous values.
    Replay,
    Hash,
    /// Swaps 1,500 random keys a second beside three watchers with previous values, and compacts.
    Swaps,
}

/// The size of a load.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    /// Concurrent calls on each connection.
    pub(super) calls: usize,
    pub(super) connections: usize,
    pub(super) keys: u64,
    pub(super) value_bytes: usize,
    /// Number of times that each key was put before.
    pub(super) versions: u64,
    /// Round-trip time between three members; `None` for a single member.
    pub(super) distance: Option<Duration>,
    /// Bytes per second that each connection reads, if that is limited.
    pub(super) read_rate: Option<u32>,
    /// Time for which clients repeat the operation. Each does it at least once.
    pub(super) time: Duration,
    /// Operations per second of all clients, if that is limited.
    pub(super) rate: Option<f64>,
}

pub(super) const USUAL: Shape = Shape {
    calls: 2,
    connections: 2,
    keys: 100,
    value_bytes: 1_000,
    versions: 1,
    distance: None,
    read_rate: None,
    time: Duration::from_secs(1),
    rate: None,
};

impl Shape {
    /// Returns this shape, or at the tiny size one that only shows whether an operation works.
    pub(super) fn at(self, size: Size) -> Shape {
        match size {
            Size::Tiny => Shape {
                distance: self.distance,
                read_rate: self.read_rate,
                time: Duration::ZERO,
                ..USUAL
            },
            Size::Quick | Size::Full => self,
        }
    }
}

/// Round-trip time between the members in the bursts.
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(20);

/// A name, and the usual shape with this dimension raised by a factor.
type Dimension = (&'static str, fn(u16) -> Shape);

const CALLS: Dimension = ("calls", |factor| Shape {
    calls: USUAL.calls * usize::from(factor),
    ..USUAL
});
const CONNECTIONS: Dimension = ("connections", |factor| Shape {
    connections: USUAL.connections * usize::from(factor),
    ..USUAL
});
const VALUES: Dimension = ("values", |factor| Shape {
    value_bytes: USUAL.value_bytes * usize::from(factor),
    ..USUAL
});
const HISTORY: Dimension = ("history", |factor| Shape {
    versions: factor.into(),
    ..USUAL
});
const DISTANCE: Dimension = ("distance", |factor| Shape {
    distance: Some(Duration::from_micros(100) * u32::from(factor)),
    ..USUAL
});
const SLOWNESS: Dimension = ("slowness", |factor| Shape {
    read_rate: Some(100_000_000 / u32::from(factor)),
    ..USUAL
});

/// The ordinary operations, each with the dimensions that can affect it.
const GRID: [(&str, Operation, &[Dimension]); 8] = [
    (
        "get",
        Operation::Get,
        &[CALLS, CONNECTIONS, VALUES, HISTORY, DISTANCE, SLOWNESS],
    ),
    (
        "list",
        Operation::List,
        &[CALLS, CONNECTIONS, VALUES, HISTORY, DISTANCE, SLOWNESS],
    ),
    (
        "put",
        Operation::Put,
        &[CALLS, CONNECTIONS, VALUES, DISTANCE],
    ),
    (
        "txn",
        Operation::Txn,
        &[CALLS, CONNECTIONS, VALUES, HISTORY, DISTANCE],
    ),
    (
        "resume",
        Operation::Resume,
        &[CALLS, CONNECTIONS, VALUES, HISTORY, SLOWNESS],
    ),
    (
        "renew",
        Operation::Renew { ttl_seconds: 600 },
        &[CALLS, CONNECTIONS, DISTANCE],
    ),
    ("lock", Operation::Lock, &[CALLS, CONNECTIONS, DISTANCE]),
    ("login", Operation::Login, &[CALLS, CONNECTIONS, DISTANCE]),
];

/// A stream of renewals has this many leases for each of [`Shape::calls`].
pub(super) const LEASES_PER_CALL: usize = 25;

const ONCE: Shape = Shape {
    calls: 1,
    keys: 1,
    time: Duration::ZERO,
    ..USUAL
};
const APART: Shape = Shape {
    calls: 1,
    connections: 200,
    keys: 10,
    distance: Some(ROUND_TRIP),
    ..USUAL
};

/// Loads that are large in several dimensions, and that a limit of the server has once failed or delayed.
#[rustfmt::skip]
const BURSTS: [(&str, Operation, Shape); 8] = [
    ("leases", Operation::Renew { ttl_seconds: 10 },
        Shape { calls: 600 / LEASES_PER_CALL, connections: 1, time: Duration::from_secs(11), ..APART }),
    ("herd", Operation::GetAfterEvent, Shape { connections: 2_000, value_bytes: 100_000, ..ONCE }),
    ("mutex", Operation::Lock, Shape { calls: 20, connections: 100, ..ONCE }),
    ("uploads", Operation::Put, Shape { connections: 500, value_bytes: 1_000_000, ..ONCE }),
    ("downloads", Operation::GetBesideFastClient,
        Shape { connections: 200, value_bytes: 1_000_000, read_rate: Some(100_000), ..ONCE }),
    ("ignore-value", Operation::PutIgnoringValue, APART),
    ("prefix-guard", Operation::TxnOverPrefix, APART),
    ("old-password", Operation::LoginBesideOldPasswords, Shape { connections: 10, ..ONCE }),
];

const LARGE: Shape = Shape {
    keys: 150_000,
    value_bytes: 3_000,
    time: Duration::from_secs(4),
    ..USUAL
};
const ONE_CLIENT: Shape = Shape {
    calls: 1,
    connections: 1,
    ..LARGE
};

/// Ordinary work on stores that exceed the caches.
const UNCACHED: [(&str, Access, Shape); 7] = [
    ("lists", Access::Lists, LARGE),
    ("pages", Access::Pages, ONE_CLIENT),
    ("gets", Access::Gets, Shape { calls: 16, ..LARGE }),
    ("replay", Access::Replay, ONE_CLIENT),
    ("hash", Access::Hash, ONE_CLIENT),
    (
        "megabytes",
        Access::Gets,
        Shape {
            keys: 450,
            value_bytes: 1_000_000,
            ..LARGE
        },
    ),
    (
        "swaps",
        Access::Swaps,
        Shape {
            keys: 300_000,
            value_bytes: 2 << 10,
            time: Duration::from_secs(15),
            ..USUAL
        },
    ),
];

const ONE_WRITER: Shape = Shape {
    connections: 1,
    keys: 100,
    time: Duration::from_secs(5),
    ..ONCE
};

/// A writer that has no part in the backlog of watchers, with their number. In a cluster, they are on a follower.
const BYSTANDERS: [(&str, usize, Shape); 4] = [
    ("alone", 0, ONE_WRITER),
    ("txn", 300, ONE_WRITER),
    (
        "follower",
        300,
        Shape {
            distance: Some(Duration::ZERO),
            ..ONE_WRITER
        },
    ),
    ("crowd", 10_000, ONE_WRITER),
];

pub(super) struct Cell {
    pub(super) name: String,
    pub(super) operation: Operation,
    pub(super) shape: Shape,
}

impl Cell {
    pub(super) fn all() -> Vec<Cell> {
        let burst = |(name, operation, shape)| Cell {
            name: format!("burst/{name}"),
            operation,
            shape,
        };
        let mut cells = Vec::from(BURSTS.map(burst));
        for (name, access, shape) in UNCACHED {
            cells.push(Cell {
                name: format!("uncached/{name}"),
                operation: Operation::Scattered(access),
                shape,
            });
        }
        for (name, watchers, shape) in BYSTANDERS {
            cells.push(Cell {
                name: format!("bystander/{name}"),
                operation: Operation::Bystander { watchers },
                shape,
            });
        }
        for (name, operation, dimensions) in GRID {
            for (dimension, raise) in dimensions {
                let cell = |factor| Cell {
                    name: format!("{name}/{dimension}/{factor}"),
                    operation,
                    shape: raise(factor),
                };
                cells.extend([30, 1_000].map(cell));
            }
        }
        cells
    }

    /// Returns whether the name has all parts of a pattern, such as `get`, `calls/30` or `get/1000`.
    pub(super) fn matches(&self, pattern: &str) -> bool {
        pattern
            .split('/')
            .all(|wanted| self.name.split('/').any(|part| part == wanted))
    }
}
