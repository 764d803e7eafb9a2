//! Security settings of the servers in a comparison.

/// Security settings for both servers. They can be combined with any workload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Deployment {
    /// Encrypt the connections of clients, and require client certificates
    #[arg(long)]
    pub tls: bool,
    /// Enable authentication; clients call as a user with a role
    #[arg(long)]
    pub auth: bool,
}

impl Deployment {
    /// Combines the settings of two deployments.
    #[must_use]
    pub fn with(self, other: Deployment) -> Deployment {
        Deployment { tls: self.tls || other.tls, auth: self.auth || other.auth }
    }

    /// Returns the equivalent command-line arguments.
    pub fn arguments(self) -> impl Iterator<Item = String> {
        [(self.tls, "--tls"), (self.auth, "--auth")].into_iter().filter(|(on, _)| *on).map(|(_, flag)| flag.to_owned())
    }
}
