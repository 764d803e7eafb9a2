//! The etcd v3 protocol for Rust: its messages, key ranges, revisions and errors. The module [`kv`] has the types that
//! the crates `stentor-client` and `stentor-watch` share.
//!
//! The features `client` and `server` add gRPC stubs. Without any features, the crate doesn't depend on a gRPC library.
//! All other features, and all items that are hidden from this documentation, are only for Stentor's own crates. They
//! are not part of the public API, and may change in any release.
//!
//! `cargo xtask proto` generates the messages from the directory `proto/` of the repository. The generated code is
//! checked in, so building this crate needs no protoc.

// Show required features on docs.rs.
#![cfg_attr(docsrs, feature(doc_cfg))]

mod epochs;
mod error;
pub mod kv;
mod position;
mod range;
mod revision;
mod secret;
#[cfg(feature = "serde")]
#[doc(hidden)]
pub mod serialize;

// The parts of the protocol that only Stentor needs.
#[doc(hidden)]
pub mod grpc;
#[cfg(feature = "json")]
#[doc(hidden)]
pub mod json;
#[cfg(feature = "internal")]
#[doc(hidden)]
pub mod log_entry;

pub use error::{Code, EtcdError};
pub use position::LogPosition;
pub use range::{KeyInterval, RangeEnd};
pub use revision::Revision;

#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    clippy::unwrap_used,
    rust_2018_idioms
)]
mod generated {
    pub mod mvccpb {
        include!("generated/mvccpb.rs");
    }
    pub mod authpb {
        include!("generated/authpb.rs");
    }
    pub mod etcdserverpb {
        include!("generated/etcdserverpb.rs");
    }
    pub mod v3lockpb {
        include!("generated/v3lockpb.rs");
    }
    pub mod v3electionpb {
        include!("generated/v3electionpb.rs");
    }
    pub mod stentor {
        pub mod relay {
            pub mod v1 {
                include!("generated/stentor.relay.v1.rs");
            }
        }
        pub mod freeze {
            pub mod v1 {
                include!("generated/stentor.freeze.v1.rs");
            }
        }
        pub mod history {
            pub mod v1 {
                include!("generated/stentor.history.v1.rs");
            }
        }
        pub mod introspection {
            pub mod v1 {
                include!("generated/stentor.introspection.v1.rs");
            }
        }
        #[cfg(feature = "internal")]
        pub mod peer {
            pub mod v1 {
                include!("generated/stentor.peer.v1.rs");
            }
        }
        #[cfg(feature = "internal")]
        pub mod storage {
            pub mod v1 {
                include!("generated/stentor.storage.v1.rs");
            }
        }
    }
}

pub use generated::stentor::freeze::v1 as freezepb;
pub use generated::stentor::history::v1 as historypb;
pub use generated::stentor::introspection::v1 as introspectionpb;
pub use generated::stentor::relay::v1 as relaypb;
pub use generated::{authpb, etcdserverpb, mvccpb, v3electionpb, v3lockpb};

#[cfg(feature = "internal")]
#[doc(hidden)]
pub use generated::stentor::{peer::v1 as peerpb, storage::v1 as storagepb};

/// File descriptors of everything in `proto/`, for gRPC reflection.
pub const FILE_DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

/// Runs the example of the README as a test.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
