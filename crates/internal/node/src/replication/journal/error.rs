//! Failures of a journal, and the time limits of its calls.

use std::time::Duration;

use stentor_journal::{Call, DatabaseError, ErrorKind, Fault};
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

/// Interval at which a lasting failure is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Reason why a member can't use its journal.
#[derive(Clone, Debug, thiserror::Error)]
pub enum JournalError {
    /// A call has failed.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// The database has lost rows that members had applied. All members stop until an operator decides.
    #[error(
        "the database has lost acknowledged writes, for example in a failover to an asynchronous standby, or because a \
         backup was restored ({0}). To continue without them, start one member once with --force-new-cluster. To keep \
         them, create a new cluster from the most recent cache with `stentor journal restore`. Don't use the cache of a \
         member that has run on a copy of the database: its changes were never made here"
    )]
    Lost(#[source] Fault),
    /// The cache belongs to another cluster.
    #[error(
        "the cache belongs to cluster {cache:x}, but the database has cluster {journal:x}: check --journal and \
         --journal-cluster. To join that cluster, as after `stentor journal restore`, use an empty --data-dir"
    )]
    Foreign {
        /// Id of the cache's cluster.
        cache: u64,
        /// Id of the journal's cluster.
        journal: u64,
    },
    /// The journal no longer continues the cache of a running member, but no loss was found. A new start decides what
    /// becomes of the cache.
    #[error("{0}: this member must start again")]
    Replaced(#[source] Fault),
    /// The store is that of a member with Raft, or a restored one.
    #[error("the data directory has a store that is no cache of a journal: use another directory")]
    NotACache,
    /// A restore has found a cluster under its name.
    #[error("the database already has a cluster of this name: choose another one, or delete that cluster first")]
    Exists,
    /// The database has parts of a cluster, but not its head.
    #[error(
        "the database has only parts of a cluster of this name, and nothing was created: see `The journal is missing` in \
         docs/guides/postgresql.md"
    )]
    Remains,
    /// The head or a row can't be read.
    #[error(
        "{0}. Use the newest version of Stentor that has run on this journal. If this is that version, save a snapshot \
         from a member that still runs, or take its cache, and restore that as a new cluster"
    )]
    Unreadable(#[source] Fault),
    /// A snapshot wasn't published.
    #[error("the snapshot wasn't published: {0}")]
    Snapshot(&'static str),
    /// The store can't be read for a snapshot.
    #[error(transparent)]
    Store(#[from] stentor_mvcc::Error),
}

impl From<Fault> for JournalError {
    fn from(fault: Fault) -> JournalError {
        match fault {
            Fault::Replaced(_) | Fault::Diverged => JournalError::Replaced(fault),
            Fault::Lost { .. } | Fault::MarkedLost => JournalError::Lost(fault),
            Fault::DamagedHead | Fault::DamagedRow { .. } | Fault::TooNew { .. } => JournalError::Unreadable(fault),
        }
    }
}

/// Returns the time limit of an exchange or another small call.
pub(super) fn call_time(election_timeout: Duration) -> Duration {
    (3 * election_timeout).max(Duration::from_secs(2))
}

/// Abandons a call after `limit`.
pub(super) async fn within<T>(limit: Duration, call: Call<'_, T>) -> Result<T, DatabaseError> {
    let late = |_| {
        DatabaseError::new(
            ErrorKind::Unreachable,
            format!(
                "no answer within {limit:?}: it may be down or overloaded, or the call may wait for a synchronous \
                 standby, or for a member that was cut off"
            ),
        )
    };
    timeout(limit, call).await.map_err(late)?
}

/// Logs the beginning, the changes and the end of a series of failed calls.
#[derive(Default)]
pub(super) struct Outage(Option<Failures>);

struct Failures {
    since: Instant,
    logged: Instant,
    kinds: Vec<ErrorKind>,
}

impl Outage {
    pub(super) fn lasts(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn failed(&mut self, error: &DatabaseError) {
        let now = Instant::now();
        let failures = self.0.get_or_insert(Failures { since: now, logged: now, kinds: Vec::new() });
        if now >= failures.logged + LOG_INTERVAL {
            failures.kinds.clear();
        }
        if !failures.kinds.contains(&error.kind) {
            failures.kinds.push(error.kind);
            failures.logged = now;
            if matches!(error.kind, ErrorKind::Missing | ErrorKind::Incomplete) {
                warn!(%error, "waiting for the journal: see `The journal is missing` in docs/guides/postgresql.md");
            } else {
                warn!(%error, "can't use the database: retrying until it works");
            }
        }
    }

    /// Records a successful call. Returns true if it has ended an outage.
    pub(super) fn end(&mut self) -> bool {
        let Some(failures) = self.0.take() else { return false };
        info!(after_ms = failures.since.elapsed().as_millis() as u64, "the database works again");
        true
    }
}
