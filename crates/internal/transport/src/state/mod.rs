//! State that the layers above share: listeners, byte streams, connections and calls.

mod connection;
mod server;
mod unread;

pub(crate) use connection::{ConnectionState, OpenRequest, StalledRequest};
pub(crate) use server::ServerState;
pub(crate) use unread::Parked;
