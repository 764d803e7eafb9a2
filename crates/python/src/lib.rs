//! The module `stentor._native`, on which the Python package in `python/stentor` is built.
//!
//! No function here waits for a server, and the client's thread never calls Python. Each operation returns a *source*,
//! which Python polls. docs/design/python.md has the reasons.

// | module | purpose |
// |---|---|
// | `errors` | turns the client's errors into exceptions |
// | `arguments` | checks and converts arguments |
// | `pairs` | the classes `KeyValue`, `Put` and `Delete` |
// | `runtime` | the client's thread, and what happens to it at a fork |
// | `notifier` | wakes Python through a file descriptor |
// | `source` | futures and streams that Python polls |
// | `log` | passes the client's warnings on |
// | `txn` | transactions |
// | `streams` | scans, watches and follows |
// | `copy` | the reflector behind a copy |
// | `coordination` | leases, registrations, locks and leaderships |
// | `connection` | gives each process its own Rust client |
// | `builder`, `client` | the client and its settings |

mod arguments;
mod builder;
mod client;
mod connection;
mod coordination;
mod copy;
mod errors;
mod log;
mod notifier;
mod pairs;
mod runtime;
mod source;
mod streams;
mod txn;

// A fork is only safe because the GIL keeps all other Python threads out of this module.
#[pyo3::pymodule(name = "_native", gil_used = true)]
mod native {
    #[pymodule_export]
    use crate::{
        arguments::Range,
        builder::Builder,
        client::Client,
        coordination::{Lease, Ownership, Registration},
        copy::NativeReflector,
        log::subscribe_to_log,
        notifier::Notifier,
        pairs::{Delete, KeyValue, Put},
        runtime::{pause_runtime, resume_runtime},
        source::Source,
        streams::FollowState,
        txn::{Condition, Operation},
    };

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
}
