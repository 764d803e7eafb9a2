//! Copies an etcd or Stentor cluster, the *source*: a local member keeps a copy of its keys with the same revisions,
//! serves reads and watches from it, and forwards everything else.
//!
//! The copy is disposable: if it can't be continued, the relay makes a new one. A relay has no authority of its own,
//! and never changes how its source runs.
//!
//! | module | purpose |
//! |---|---|
//! | `source` | connections to the source |
//! | `relay` | the local copy: its revision and its state |
//! | `run` | background work: copies, verifies, and measures the lag |
//! | `list`, `copy` | create the copy from a list, and keep it up to date with a watch |
//! | `spool` | a queue by revision that spills to disk, for a list that is larger than memory |
//! | `verify` | compares the copy with the source, to notice a restore from a backup |
//! | `prefix` | advances the revision of a copy that has only some keys |
//! | `compaction` | applies the compactions of the source |
//! | `requests` | decides for each call whether it is served locally or forwarded |
//! | `service` | the gRPC service for operators |
//! | `lag` | measures how far the copy is behind |
//! | `pair` | converts key-value pairs and ranges |
//! | `metrics` | metrics of all of this |

mod compaction;
mod copy;
mod epochs;
mod lag;
mod list;
mod metrics;
mod pair;
mod prefix;
mod relay;
pub mod requests;
mod run;
mod service;
mod source;
mod spool;
mod verify;

pub use copy::CopyError;
pub use lag::CopyLag;
pub use metrics::RelayMetrics;
pub use relay::{Relay, Status};
pub use source::SourceCluster;
