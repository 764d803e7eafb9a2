//! Calls: endpoints, connections, retries and authentication.
//!
//! | module | purpose |
//! |---|---|
//! | `call`, `attempts` | unary calls; their deadline and retries |
//! | `grpc`, `methods` | one attempt of a unary call; the path and the response of each request |
//! | `pool/` | decides which members are healthy, chooses one, and holds the connections |
//! | `connection/` | opens a connection: name resolution, TLS, HTTP/2, keepalive |
//! | `auth`, `credentials`, `token` | fetches authentication tokens, and replaces refused ones |
//! | `renewal` | when to replace a token before it expires |
//! | `sync` | takes the endpoints from the cluster's member list |
//! | `backoff`, `race`, `single_flight` | increasing delays; staggered parallel attempts; one fetch shared by many callers |
//! | `in_flight` | limits the number of calls in progress |
//! | `lifetime` | closing of a client |
//! | `observe`, `spans` | events, counters and tracing spans for the program |
//! | `duration`, `panics`, `random`, `runtime` | limits of durations, panics of the program's callbacks, jitter, the runtime that owns the tasks |
//!
//! An `async fn` is compiled again in each crate that awaits it, with everything that it awaits. So the large futures
//! that programs reach are boxed by functions without type parameters, which are compiled only here.

mod attempts;
mod auth;
mod backoff;
mod call;
mod connection;
mod credentials;
mod duration;
pub(crate) mod grpc;
mod in_flight;
mod lifetime;
mod methods;
mod observe;
mod panics;
mod pool;
mod race;
mod random;
mod renewal;
pub(crate) mod runtime;
mod single_flight;
pub(crate) mod spans;
mod sync;
mod token;

pub(crate) use auth::{Auth, CredentialSource};
pub use backoff::Backoff;
pub(crate) use backoff::RetryDelays;
pub(crate) use call::{Completed, Core, Limit, Plan, RetryRule, Timeouts};
#[cfg(feature = "raw")]
pub use connection::CONNECTION_WINDOW_BYTES;
pub use connection::Purpose;
#[cfg(feature = "tls")]
pub use connection::Tls;
#[cfg(feature = "tls")]
pub(crate) use connection::TlsConnector;
pub(crate) use connection::{
    Dial, DialOptions, KeepAlive, LastActivity, PooledConnection, Tracked, WriteCount, user_agent,
};
#[cfg(feature = "raw")]
pub(crate) use connection::{DialHistory, Dialed};
pub use credentials::Secret;
#[cfg(feature = "raw")]
pub(crate) use credentials::SecretKind;
pub(crate) use duration::{bounded, lengthened, sleep_until, within};
#[cfg(any(feature = "backup", feature = "raw"))]
pub(crate) use grpc::require_current;
pub(crate) use grpc::{NO_LIMIT, require_leader, stub};
pub(crate) use lifetime::{LeaseGuard, Lifetime};
pub use methods::Unary;
pub(crate) use observe::ClientHooks;
pub use observe::{ClientEvent, Counter, Metrics};
pub(crate) use panics::{catch_panic, catch_panic_sync};
pub(crate) use pool::{ClusterSearch, Pool, PoolOptions, Successors};
#[cfg(feature = "raw")]
pub(crate) use race::{HEAD_START, first_of};
pub(crate) use random::Random;
pub(crate) use sync::EndpointSync;
#[cfg(feature = "raw")]
pub(crate) use token::{header, unusable};
