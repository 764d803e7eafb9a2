//! TLS by rustls with aws-lc, for connections of clients and between members.
//!
//! Certificates and keys are read again for each handshake, so that they can be replaced while the server runs. If the
//! new files are invalid, this is logged once, and the previous ones stay in use. The files are also read once a
//! second, to close the open connections whose certificates are no longer trusted.

mod accepting;
mod addresses;
mod connector;
mod describe;
mod error;
mod expiry;
mod inspect;
mod listener;
mod material;
mod protocols;
mod reloading;
mod revocable;
mod rules;
mod self_signed;
#[cfg(test)]
mod tests;

pub use accepting::{Acceptor, HandshakeRefusal};
pub use connector::PeerConnector;
pub use error::TlsError;
pub use expiry::{read_expiries, watch_expiry};
pub use inspect::{certified_hosts, check_as_member, check_files};
pub use listener::TlsListener;
pub use revocable::Revocable;
