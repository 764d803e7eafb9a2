//! Copies an etcd or Stentor cluster, the *source*: a local member keeps a copy of its keys with the same revisions,
//! serves reads and watches from it, and forwards everything else.
//!
//! | module | purpose |
//! |---|---|
//! | `source` | connections to the source |
//! | `contact` | the term of the source, whether it answers, and the leases that were renewed there |
//! | `relay` | the local copy: its revision and its state |
//! | `run` | background work of each member: only the leader copies |
//! | `list`, `copy` | create the copy from a list, and keep it up to date with a watch |
//! | `spool` | sorts a list that is larger than memory |
//! | `verify` | compares the copy with the source, to notice a restore from a backup |
//! | `alarm` | notices that another relay has fenced the source |
//! | `prefix` | advances the revision of a copy that has only some keys |
//! | `compaction` | applies the compactions of the source |
//! | `requests` | decides for each call whether it is answered locally or forwarded |
//! | `promotion` | takes over from the source |
//! | `service` | the gRPC service for operators |
//! | `lag` | measures how far the copy is behind |
//! | `pair` | converts key-value pairs and ranges |
//! | `metrics` | metrics of all of this |

mod alarm;
mod compaction;
mod contact;
mod copy;
mod lag;
mod list;
mod metrics;
mod pair;
mod prefix;
mod promotion;
mod relay;
pub mod requests;
mod run;
mod service;
mod source;
mod spool;
mod verify;

pub use copy::CopyError;
pub use lag::Lag;
pub use metrics::RelayMetrics;
pub use promotion::PromotionSettings;
pub use relay::{Relay, Status};
pub use service::RelayService;
pub use source::{Source, client_name};
