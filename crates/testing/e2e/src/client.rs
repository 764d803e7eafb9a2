//! Connection to a server, with a client for each service.

use std::time::Duration;

use anyhow::{Context, Result};
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::v3electionpb::election_client::ElectionClient;
use stentor_proto::v3lockpb::lock_client::LockClient;
use tonic::transport::{Channel, Endpoint};

/// Clients that share a connection.
#[derive(Clone)]
#[allow(missing_docs)]
pub struct Client {
    pub kv: KvClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub auth: AuthClient<Channel>,
    pub lock: LockClient<Channel>,
    pub election: ElectionClient<Channel>,
}

impl Client {
    /// Connects to `http://HOST:PORT`. Messages may have any size.
    ///
    /// # Errors
    /// An invalid address, or no answer within a minute.
    pub async fn connect(endpoint: &str) -> Result<Client> {
        let address = Endpoint::from_shared(endpoint.to_owned()).context("invalid address")?;
        let channel = address.connect_timeout(Duration::from_secs(60)).connect().await;
        Ok(Client::on(channel.with_context(|| format!("cannot connect to {endpoint}"))?))
    }

    /// Creates a client that connects on first use, and reconnects as needed.
    ///
    /// # Errors
    /// The address is invalid.
    pub fn lazy(endpoint: &str) -> Result<Client> {
        let address = Endpoint::from_shared(endpoint.to_owned()).context("invalid address")?;
        Ok(Client::on(address.connect_timeout(Duration::from_secs(1)).connect_lazy()))
    }

    fn on(channel: Channel) -> Client {
        Client {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            lease: LeaseClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            cluster: ClusterClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()),
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel),
        }
    }
}
