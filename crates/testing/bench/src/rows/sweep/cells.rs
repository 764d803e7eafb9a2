//! The cells of the sweep.

use std::time::Duration;

use crate::size::Size;

/// What the clients of a cell do.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum CellOperation {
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
    Scattered(ScatteredAccess),
}

/// What clients do with a scattered store.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ScatteredAccess {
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
pub(super) struct LoadShape {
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

pub(super) const USUAL: LoadShape = LoadShape {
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

impl LoadShape {
    /// Returns this shape, or at the tiny size one that only shows whether an operation works.
    pub(super) fn at(self, size: Size) -> LoadShape {
        match size {
            Size::Tiny => LoadShape {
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
type Dimension = (&'static str, fn(u16) -> LoadShape);

const CALLS: Dimension = ("calls", |factor| LoadShape {
    calls: USUAL.calls * usize::from(factor),
    ..USUAL
});
const CONNECTIONS: Dimension = ("connections", |factor| LoadShape {
    connections: USUAL.connections * usize::from(factor),
    ..USUAL
});
const VALUES: Dimension = ("values", |factor| LoadShape {
    value_bytes: USUAL.value_bytes * usize::from(factor),
    ..USUAL
});
const HISTORY: Dimension = ("history", |factor| LoadShape {
    versions: factor.into(),
    ..USUAL
});
const DISTANCE: Dimension = ("distance", |factor| LoadShape {
    distance: Some(Duration::from_micros(100) * u32::from(factor)),
    ..USUAL
});
const SLOWNESS: Dimension = ("slowness", |factor| LoadShape {
    read_rate: Some(100_000_000 / u32::from(factor)),
    ..USUAL
});

/// The ordinary operations, each with the dimensions that can affect it.
const GRID: [(&str, CellOperation, &[Dimension]); 8] = [
    (
        "get",
        CellOperation::Get,
        &[CALLS, CONNECTIONS, VALUES, HISTORY, DISTANCE, SLOWNESS],
    ),
    (
        "list",
        CellOperation::List,
        &[CALLS, CONNECTIONS, VALUES, HISTORY, DISTANCE, SLOWNESS],
    ),
    (
        "put",
        CellOperation::Put,
        &[CALLS, CONNECTIONS, VALUES, DISTANCE],
    ),
    (
        "txn",
        CellOperation::Txn,
        &[CALLS, CONNECTIONS, VALUES, HISTORY, DISTANCE],
    ),
    (
        "resume",
        CellOperation::Resume,
        &[CALLS, CONNECTIONS, VALUES, HISTORY, SLOWNESS],
    ),
    (
        "renew",
        CellOperation::Renew { ttl_seconds: 600 },
        &[CALLS, CONNECTIONS, DISTANCE],
    ),
    ("lock", CellOperation::Lock, &[CALLS, CONNECTIONS, DISTANCE]),
    (
        "login",
        CellOperation::Login,
        &[CALLS, CONNECTIONS, DISTANCE],
    ),
];

/// A stream of renewals has this many leases for each of [`LoadShape::calls`].
pub(super) const LEASES_PER_CALL: usize = 25;

const ONCE: LoadShape = LoadShape {
    calls: 1,
    keys: 1,
    time: Duration::ZERO,
    ..USUAL
};
const APART: LoadShape = LoadShape {
    calls: 1,
    connections: 200,
    keys: 10,
    distance: Some(ROUND_TRIP),
    ..USUAL
};

/// Loads that are large in several dimensions, and that a limit of the server has once failed or delayed.
#[rustfmt::skip]
const BURSTS: [(&str, CellOperation, LoadShape); 8] = [
    ("leases", CellOperation::Renew { ttl_seconds: 10 },
        LoadShape { calls: 600 / LEASES_PER_CALL, connections: 1, time: Duration::from_secs(11), ..APART }),
    ("herd", CellOperation::GetAfterEvent, LoadShape { connections: 2_000, value_bytes: 100_000, ..ONCE }),
    ("mutex", CellOperation::Lock, LoadShape { calls: 20, connections: 100, ..ONCE }),
    ("uploads", CellOperation::Put, LoadShape { connections: 500, value_bytes: 1_000_000, ..ONCE }),
    ("downloads", CellOperation::GetBesideFastClient,
        LoadShape { connections: 200, value_bytes: 1_000_000, read_rate: Some(100_000), ..ONCE }),
    ("ignore-value", CellOperation::PutIgnoringValue, APART),
    ("prefix-guard", CellOperation::TxnOverPrefix, APART),
    ("old-password", CellOperation::LoginBesideOldPasswords, LoadShape { connections: 10, ..ONCE }),
];

const LARGE: LoadShape = LoadShape {
    keys: 150_000,
    value_bytes: 3_000,
    time: Duration::from_secs(4),
    ..USUAL
};
const ONE_CLIENT: LoadShape = LoadShape {
    calls: 1,
    connections: 1,
    ..LARGE
};

/// Ordinary work on stores that exceed the caches.
const UNCACHED: [(&str, ScatteredAccess, LoadShape); 7] = [
    ("lists", ScatteredAccess::Lists, LARGE),
    ("pages", ScatteredAccess::Pages, ONE_CLIENT),
    (
        "gets",
        ScatteredAccess::Gets,
        LoadShape { calls: 16, ..LARGE },
    ),
    ("replay", ScatteredAccess::Replay, ONE_CLIENT),
    ("hash", ScatteredAccess::Hash, ONE_CLIENT),
    (
        "megabytes",
        ScatteredAccess::Gets,
        LoadShape {
            keys: 450,
            value_bytes: 1_000_000,
            ..LARGE
        },
    ),
    (
        "swaps",
        ScatteredAccess::Swaps,
        LoadShape {
            keys: 300_000,
            value_bytes: 2 << 10,
            time: Duration::from_secs(15),
            ..USUAL
        },
    ),
];

const ONE_WRITER: LoadShape = LoadShape {
    connections: 1,
    keys: 100,
    time: Duration::from_secs(5),
    ..ONCE
};

/// A writer that has no part in the backlog of watchers, with their number. In a cluster, they are on a follower.
const BYSTANDERS: [(&str, usize, LoadShape); 4] = [
    ("alone", 0, ONE_WRITER),
    ("txn", 300, ONE_WRITER),
    (
        "follower",
        300,
        LoadShape {
            distance: Some(Duration::ZERO),
            ..ONE_WRITER
        },
    ),
    ("crowd", 10_000, ONE_WRITER),
];

pub(super) struct Cell {
    pub(super) name: String,
    pub(super) operation: CellOperation,
    pub(super) shape: LoadShape,
}

impl Cell {
    fn new(name: String, operation: CellOperation, shape: LoadShape) -> Cell {
        Cell {
            name,
            operation,
            shape,
        }
    }

    pub(super) fn all() -> Vec<Cell> {
        let mut cells = Vec::new();
        for (name, operation, shape) in BURSTS {
            cells.push(Cell::new(format!("burst/{name}"), operation, shape));
        }

        for (name, access, shape) in UNCACHED {
            let operation = CellOperation::Scattered(access);
            cells.push(Cell::new(format!("uncached/{name}"), operation, shape));
        }

        for (name, watchers, shape) in BYSTANDERS {
            let operation = CellOperation::Bystander { watchers };
            cells.push(Cell::new(format!("bystander/{name}"), operation, shape));
        }

        for (name, operation, dimensions) in GRID {
            for (dimension, raise) in dimensions {
                for factor in [30, 1_000] {
                    let name = format!("{name}/{dimension}/{factor}");
                    cells.push(Cell::new(name, operation, raise(factor)));
                }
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
