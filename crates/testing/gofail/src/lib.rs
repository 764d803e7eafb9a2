//! Controls failpoints by the protocol of Go's gofail: see docs/development/testing.md.
//!
//! A failpoint does what its *terms* say. They are set over HTTP or by an environment variable.

mod error;
mod http;
mod point;
mod registry;
mod terms;

pub use error::Error;
pub use http::serve;
pub use point::{Failpoint, sleep_by};
pub use registry::Registry;
