//! The bytes of a connection, between the socket and the HTTP/2 library.

pub(crate) mod authority;
pub(crate) mod frames;
mod inbound;
pub(crate) mod io;
pub(crate) mod pings;
