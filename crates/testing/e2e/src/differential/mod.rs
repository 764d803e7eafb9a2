//! Sends the same random requests to a real etcd and to Stentor, one by one, and compares every response and every
//! watcher's events field by field.
//!
//! Watch events are never awaited by timeouts. On each server one watcher observes all keys. Since each revision has at
//! least one event, its history is complete once it has an event of the latest revision in the responses. The expected
//! events of all other watchers follow from the history.

mod accounts;
mod auth;
mod coverage;
mod credentials;
mod differences;
mod document;
mod generate;
mod manage;
mod normalize;
mod report;
mod request;
mod response;
mod run;
mod side;
mod watcher;

pub use coverage::{Coverage, MIN_REQUESTS, MIN_REQUESTS_WITH_AUTH};
pub use document::{document, document_matches};
pub use report::FoundDifference;
pub use run::{DifferentialReport, Options, run};
