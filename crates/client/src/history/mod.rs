//! History by time: what keys were, what has changed, and how to put it back. Only Stentor supports it.
//!
//! ```no_run
//! # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
//! use std::time::Duration;
//! use stentor_client::KeyRange;
//! use stentor_client::history::Moment;
//!
//! let history = client.history();
//! let app = KeyRange::prefix("/app/");
//! let before = history.resolve(Moment::Ago(Duration::from_secs(600))).await?;
//!
//! // What has changed in the last ten minutes?
//! let mut differences = history.diff(app.clone(), before, Moment::Now);
//! while let Some(difference) = differences.next().await {
//!     println!("{:?}", difference?.key());
//! }
//!
//! // Put it back.
//! if before.is_reliable {
//!     history.plan_restore(app, before).await?.apply().await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! | I want to | call |
//! |---|---|
//! | see every version of a key, with its time and user | [`versions`](History::versions) |
//! | see the latest changes of a range, with their times and users | [`changes`](History::changes) |
//! | read keys as they were | [`list`](History::list) |
//! | know which keys were added, changed or removed | [`diff`](History::diff) |
//! | get every change since some time, and all later ones | [`resolve`](History::resolve), then [`Follow::resume`](crate::Follow::resume) |
//! | put keys back as they were | [`plan_restore`](History::plan_restore), then [`apply`](RestorePlan::apply) |
//! | make keys match given values, also on etcd | [`Client::plan_changes`] |
//! | convert between times and revisions | [`resolve`](History::resolve) |
//! | know how far back history goes | [`oldest`](History::oldest) |

// | module | purpose |
// |---|---|
// | `moment` | points in history |
// | `version` | versions of keys, and differences between them |
// | `calls` | the calls of the history service |
// | `scan` | the stream that hides pages |
// | `read` | versions, changes, lists and differences |
// | `plan` | writes many changes, unless their keys have changed |
// | `restore` | puts keys back |

mod calls;
mod moment;
mod plan;
mod read;
mod restore;
mod scan;
mod version;

pub use moment::{Moment, Stamp};
pub use plan::ChangePlan;
pub use restore::RestorePlan;
pub use scan::Scan;
pub use version::{Difference, Version};

use crate::Client;

/// The history of a store; see [`Client::history`]. Cheap to clone.
///
/// All reads are linearizable, and need permission to read their whole range. They also read compacted history if the
/// server keeps it (`--history-retention`).
///
/// # Errors
/// Besides the errors of a [`Get`](crate::request::Get), all calls return:
///
/// - [`OutsideHistory`](crate::ErrorKind::OutsideHistory) for a moment before the kept history, or for a revision that
///   the store has not reached.
/// - [`Unsupported`](crate::ErrorKind::Unsupported) if the server is etcd, or a relay of etcd.
/// - [`HistoryReset`](crate::ErrorKind::HistoryReset) if another cluster responds in the middle of a read.
#[derive(Clone, Debug)]
pub struct History {
    client: Client,
}

impl Client {
    /// Returns the history of the store, to read keys by time and to restore them. See the module
    /// [`history`](crate::history) for an example.
    pub fn history(&self) -> History {
        History {
            client: self.clone(),
        }
    }
}
