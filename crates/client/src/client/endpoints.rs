//! Reads and replaces the endpoints of a client.

use crate::{Client, Endpoint, Error, ErrorKind, Result};

impl Client {
    /// Returns the current endpoints, set by the program or reported by the cluster.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.core
            .pool
            .endpoints()
            .into_iter()
            .map(|(_, endpoint)| endpoint)
            .collect()
    }

    /// Replaces the endpoints. Endpoints that are in both lists keep their connections and state. Watch streams move
    /// away from removed endpoints; calls in progress complete there.
    ///
    /// # Errors
    /// Returns the errors of [`ClientBuilder::build`](crate::ClientBuilder::build) for endpoints. The endpoints are
    /// then unchanged.
    pub fn set_endpoints(&self, endpoints: impl IntoIterator<Item: AsRef<str>>) -> Result<()> {
        let mut admitted = Vec::new();
        for text in endpoints {
            admitted.push(self.core.parse_endpoint(text.as_ref())?);
        }
        if admitted.is_empty() {
            return Err(Error::with(
                ErrorKind::InvalidEndpoint,
                "specify at least one, as HOST:PORT",
            ));
        }

        self.core.pool.set_endpoints(admitted);
        Ok(())
    }

    /// Replaces the endpoints by the client addresses that the cluster's members advertise. Learners, members that have
    /// never started, and addresses that don't match the TLS settings are skipped. Don't use it if these addresses are
    /// unreachable for the client, for example behind a proxy or NAT.
    ///
    /// If all of these endpoints fail for 10 s, the original ones are used again in addition, since the members may
    /// have been replaced. The next sync removes them again.
    ///
    /// # Errors
    /// Returns the errors of the member list, or [`InvalidEndpoint`](ErrorKind::InvalidEndpoint) if no address can be
    /// used. The endpoints are then unchanged.
    ///
    /// # Cancel safety
    /// If the future is dropped, either all endpoints have been replaced or none.
    pub async fn sync_endpoints(&self) -> Result<()> {
        self.core.sync_endpoints().await
    }
}
