//! A controller runs a function for each key of a [`Collection`], at the start and whenever the key changes, to make the
//! outside world match the store.
//!
//! ```no_run
//! # #[cfg(feature = "json")]
//! # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
//! use std::time::Duration;
//!
//! use stentor_client::controller::{Next, RunResult};
//!
//! # #[derive(serde::Serialize, serde::Deserialize)]
//! # struct Job {}
//! # async fn start(_: &Job) -> std::io::Result<()> { Ok(()) }
//! # async fn stop(_: &str) -> std::io::Result<()> { Ok(()) }
//! # async fn running() -> std::io::Result<Vec<String>> { Ok(vec![]) }
//! let jobs = client.json::<Job>("/jobs/");
//! jobs.controller()
//!     .concurrency(16)
//!     // Runs in only one of many programs at a time.
//!     .while_leading(&client.election("/leader/jobs"))
//!     .shutdown(tokio::signal::ctrl_c())
//!     // Stops what belongs to jobs that were deleted while no controller ran.
//!     .on_start(async |jobs, _| -> RunResult<()> {
//!         for name in running().await?.iter().filter(|name| !jobs.contains_key(name)) {
//!             stop(name).await?;
//!         }
//!         Ok(())
//!     })
//!     .run_with_cleanup(
//!         async |job, _| -> RunResult {
//!             start(&job).await?;
//!             // Checks again after a minute, even if the key doesn't change.
//!             Ok(Next::after(Duration::from_secs(60)))
//!         },
//!         async |job, _| stop(job.key_str().unwrap_or_default()).await,
//!     )
//!     .await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Handlers
//!
//! A handler gets the [`Entry`](crate::Entry) of a key in an `Arc`, and a [`Context`]. It may return any error that converts
//! to `Box<dyn Error + Send + Sync>`, such as `anyhow::Error`. Errors are logged with all their causes.
//!
//! - A **function** gets what else it needs from the [state](Controller::with_state) in its context, as below.
//! - A **closure** borrows what it needs, or owns it with `move`. It is cloned for each run, so what it owns must be
//!   `Clone`, and changes to that don't outlast the run. Rust can't infer its error type from `?`, so state it:
//!   `async |job, _| -> anyhow::Result<Next> { .. }`, or use [`RunResult`].
//!
//! # Owned keys and fencing
//!
//! This controller keeps a route for each site. It repairs routes that somebody else changes, and can't write after
//! another program has taken over.
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use stentor_client::controller::{Context, Next};
//! use stentor_client::typed::Collection;
//! use stentor_client::{Entry, Result};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Site {
//!     host: String,
//! }
//!
//! struct Outputs {
//!     routes: Collection<String>,
//! }
//!
//! async fn route(site: Arc<Entry<Site>>, context: Context<Outputs>) -> Result<Next> {
//!     let routes = context.fenced(&context.state().routes)?;
//!     routes.put(site.key(), &format!("http://{}", site.host)).await?;
//!     Ok(Next::on_change())
//! }
//!
//! async fn clean_up(site: Arc<Entry<Site>>, context: Context<Outputs>) -> Result<()> {
//!     context.fenced(&context.state().routes)?.delete(site.key()).await?;
//!     Ok(())
//! }
//!
//! # #[cfg(feature = "json")]
//! # async fn example(client: stentor_client::Client) -> Result<()> {
//! let sites = client.json::<Site>("/sites/");
//! let routes = client.json::<String>("/routes/");
//! sites
//!     .controller()
//!     .while_leading(&client.election("/leader/routes"))
//!     .owns(&routes)
//!     .with_state(Outputs { routes })
//!     .run_with_cleanup(route, clean_up)
//!     .await
//! # }
//! # fn main() {}
//! ```
//!
//! [`watches`](Controller::watches) reacts to collections whose keys are related in other ways, and lets handlers
//! [read them](Context::watched) from memory.
//!
//! # Runs
//!
//! - At the start, and after winning an election, every existing key is run.
//! - There is one run per key at a time. If the key changes meanwhile, one more run follows with the newest value.
//!   Intermediate values may be skipped, even a deletion that is followed by a new creation.
//! - A failed run is retried with exponential backoff, separately for each key. A panic counts as a failure.
//! - A value that can't be decoded is not run, and doesn't count as a deletion; see [`Collection::reflect`].
//!
//! A run may be repeated at any time, for example after a restart, so handlers should be idempotent.
//!
//! # Own writes
//!
//! A handler's writes are changes like any other: if it writes its key, or an owned or watched one, it runs again. So a
//! state machine can take one step in each run. A run may begin before the last one's write has reached the controller.
//!
//! A handler must therefore stop writing once there is nothing left to do. [`Collection::update`] doesn't write an equal
//! value, but a status with the current time is never equal. The controller warns about a key that keeps triggering itself.
//!
//! # Deleted keys
//!
//! [`run_with_cleanup`](Controller::run_with_cleanup) takes a second function, which gets the last value of each deleted
//! key. It is retried like any other run.
//!
//! It is not called for a key that was deleted while no controller ran or during a failover, nor for a key that has had no
//! valid value since this controller started. To clean up after those, compare what exists outside with the keys, in a
//! function for the [start](Controller::on_start), as in the example above. It is called before the first run, and again
//! whenever the controller is elected. [`Snapshot::contains_key`] is also true for a key with an invalid value, so that
//! a typo doesn't look like a deletion.
//!
//! If what exists outside can't be listed, let the program that deletes mark the value as deleted instead. The handler
//! cleans up and then deletes the key with [`Collection::delete_unchanged`].
//!
//! # Configuration
//!
//! If the handler also depends on other settings, get them with [`Client::latest`] and pass them to
//! [`rerun_when_changed`](Controller::rerun_when_changed): all keys are then run again after each change.
//!
//! # Leadership
//!
//! With [`while_leading`](Controller::while_leading), a controller waits until it is elected, and until its local copy
//! includes everything written before. When the leadership is lost or in doubt, all runs are cancelled: their futures are
//! dropped, and the controller campaigns again. A request that was already sent may still take effect after another
//! program has become the leader. To exclude this, write through [`Context::fenced`] or with the transactions of
//! [`Context::leadership`], which fail if the leadership has changed, or pass its fencing token to other systems.
//!
//! Controllers of one program can share a leadership: run them without `while_leading` in [`Campaign::lead`], which
//! cancels all of them when the leadership is lost. Their writes are then fenced with [`Collection::fenced`].
//!
//! ```no_run
//! # #[cfg(feature = "json")]
//! # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
//! use stentor_client::controller::{Next, RunResult};
//!
//! let jobs = client.json::<String>("/jobs/");
//! let users = client.json::<String>("/users/");
//! let campaign = client.election("/leader/all").campaign("10.0.0.1:80");
//! let work = campaign.lead(async |_leadership| {
//!     let jobs = jobs.controller().run(async |_job, _| RunResult::Ok(Next::on_change()));
//!     let users = users.controller().run(async |_user, _| RunResult::Ok(Next::on_change()));
//!     tokio::try_join!(jobs, users)
//! });
//! work.await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Shutdown
//!
//! When the future given to [`shutdown`](Controller::shutdown) completes, no new runs start. The controller waits for the
//! current ones, resigns and returns. If no server is available, it doesn't wait for the resignation. Then call
//! [`Client::close`], which waits for it until the call timeout.
//!
//! # Tests
//!
//! The crate `stentor-testkit` runs a server inside a test. With tokio's paused clock, retries, later runs and lost
//! leaderships take no time.

// | module | purpose |
// |---|---|
// | `builder` | the options |
// | `related` | runs keys again when other collections change |
// | `watched` | the copies of those collections that handlers can read |
// | `schedule` | decides which key is run next; free of I/O, clocks and randomness |
// | `run` | feeds the schedule with changes, and runs the handlers |

mod builder;
mod related;
mod run;
mod schedule;
mod watched;

pub use builder::Controller;
pub use run::{Context, Next};
pub use watched::Watched;

/// Return type for a closure that uses `?` with errors of several types; see [handlers](self#handlers).
pub type RunResult<T = Next> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[allow(unused_imports, reason = "for the documentation")]
use crate::{client::Client, coordination::Campaign, reflector::Snapshot, typed::Collection};
