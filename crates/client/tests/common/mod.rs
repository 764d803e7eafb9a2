//! Tests that run on every kind of server, like etcd's `tests/common`.
//!
//! Each case takes a [`Fixture`](fixture::Fixture), and `common_tests!` turns it into tests. The client's test program
//! defines that macro for a member in its own process, with a paused clock. `stentor-e2e` includes this folder too, and
//! defines it for processes of Stentor and of each available etcd. `NAME since 36` leaves out etcd before 3.6.

mod breaks;
pub(crate) mod ends;
pub(crate) mod fixture;
pub(crate) mod locks;
pub(crate) mod model;
pub(crate) mod reader;
pub(crate) mod reflector;
pub(crate) mod stm;
