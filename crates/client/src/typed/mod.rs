//! Typed values: a [`Collection`] converts the values below a prefix with a [`Codec`], for example as JSON.
//!
//! ```no_run
//! # #[cfg(feature = "json")]
//! # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
//! #[derive(PartialEq, serde::Serialize, serde::Deserialize)]
//! struct Job {
//!     command: String,
//!     runs: u32,
//! }
//!
//! // Cheap to clone. Keys are relative to the prefix.
//! let jobs = client.json::<Job>("/jobs/");
//! jobs.put("backup", &Job { command: "tar".to_owned(), runs: 0 }).await?;
//! // Concurrent updates are never lost.
//! let job = jobs.update("backup", |job| job.runs += 1).await?;
//! println!("{} has run {} times", job.command, job.runs);
//! for job in &jobs.list().await? {
//!     println!("{:?}: {}", job.key_str(), job.command);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! | I want to | call |
//! |---|---|
//! | set a value | [`put`](Collection::put), or [`create`](Collection::create) if the key must be new |
//! | change a value that others change too | [`update`](Collection::update), [`update_or_insert`](Collection::update_or_insert) |
//! | write only if a key has not changed since I read it | [`replace`](Collection::replace), [`delete_unchanged`](Collection::delete_unchanged) |
//! | change several keys or collections atomically | [`within`](Collection::within) a transaction |
//! | write only while I hold a lock or leadership | [`fenced`](Collection::fenced) |
//!
//! An older version of a program must not erase what a newer one has written. So `update` and `replace` fail if decoding
//! and encoding the stored value loses or changes any of it, unless you [allow that](Collection::allow_lossy_updates).
//! `put` replaces the whole value.

// | module | purpose |
// |---|---|
// | `codec` | the encoding of values |
// | `json` | JSON, by serde |
// | `round_trip` | finds what a type loses of a JSON value |
// | `collection` | reads and writes |
// | `transaction` | reads and writes within a transaction |

mod codec;
mod collection;
#[cfg(feature = "json")]
mod json;
#[cfg(feature = "json")]
mod round_trip;
mod transaction;

pub use codec::Codec;
pub use collection::Collection;
#[cfg(feature = "json")]
pub use json::Json;
pub use transaction::TransactionalCollection;
