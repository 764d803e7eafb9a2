//! Connection to a server, with a client for each service.

use std::time::Duration;

use anyhow::{Context, Result};
use stentor_checks::history::Pairs;
use stentor_checks::keys::Keys;
use stentor_checks::perform::pairs;
use stentor_harness::auth::{self, SharedToken};
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::v3electionpb::election_client::ElectionClient;
use stentor_proto::v3lockpb::lock_client::LockClient;
use tonic::Status;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

/// A channel whose calls have the token of its client, once that has logged in.
pub type ChannelWithToken = InterceptedService<Channel, SharedToken>;

/// Clients that share a connection.
#[derive(Clone)]
#[allow(missing_docs)]
pub struct Client {
    pub channel: Channel,
    pub(crate) token: SharedToken,
    pub kv: KvClient<ChannelWithToken>,
    pub watch: WatchClient<ChannelWithToken>,
    pub lease: LeaseClient<ChannelWithToken>,
    pub maintenance: MaintenanceClient<ChannelWithToken>,
    pub cluster: ClusterClient<Channel>,
    pub auth: AuthClient<Channel>,
    pub lock: LockClient<Channel>,
    pub election: ElectionClient<Channel>,
}

impl Client {
    /// Connects to `http://HOST:PORT`. Messages may have any size.
    ///
    /// # Errors
    /// An invalid address, or no response within a minute.
    pub async fn connect(endpoint: &str) -> Result<Client> {
        let address = Endpoint::from_shared(endpoint.to_owned()).context("invalid address")?;
        let channel = address
            .connect_timeout(Duration::from_secs(60))
            .connect()
            .await;
        Ok(Client::on(channel.with_context(|| {
            format!("cannot connect to {endpoint}")
        })?))
    }

    /// Creates a client that connects on first use, and reconnects as needed.
    ///
    /// # Errors
    /// The address is invalid.
    pub fn lazy(endpoint: &str) -> Result<Client> {
        let address = Endpoint::from_shared(endpoint.to_owned()).context("invalid address")?;
        Ok(Client::on(
            address
                .connect_timeout(Duration::from_secs(1))
                .connect_lazy(),
        ))
    }

    /// Logs in as a user of [`auth::set_up`], for all clones of this client.
    pub(crate) async fn log_in(&self, user: &str) -> Result<(), Status> {
        let token = auth::try_log_in(self.channel.clone(), user).await?;
        *self.token.0.lock() = token;
        Ok(())
    }

    pub(crate) fn calls(&self) -> ChannelWithToken {
        InterceptedService::new(self.channel.clone(), self.token.clone())
    }

    /// Returns the store's revision, by a linearizable read.
    pub(crate) async fn revision(&self) -> Result<i64, Status> {
        let range = RangeRequest {
            key: "none".into(),
            ..RangeRequest::default()
        };
        let header = self.kv.clone().range(range).await?.into_inner().header;
        Ok(header
            .ok_or_else(|| Status::data_loss("a response without a header"))?
            .revision)
    }

    /// Returns the server's own revision, and its pairs at `revision`, or the current ones if that is 0. The read is
    /// serializable, so that no other member is involved.
    pub(crate) async fn read(&self, keys: &Keys, revision: i64) -> Result<(i64, Pairs)> {
        let (key, range_end) = keys.range();
        let request = RangeRequest {
            key,
            range_end,
            revision,
            serializable: true,
            ..RangeRequest::default()
        };
        let response = self.kv.clone().range(request).await?.into_inner();
        Ok((
            response.header.context("no header")?.revision,
            pairs(&response.kvs)?,
        ))
    }

    fn on(channel: Channel) -> Client {
        let token = SharedToken::default();
        let calls = InterceptedService::new(channel.clone(), token.clone());
        Client {
            kv: KvClient::new(calls.clone()).max_decoding_message_size(usize::MAX),
            watch: WatchClient::new(calls.clone()).max_decoding_message_size(usize::MAX),
            lease: LeaseClient::new(calls.clone()),
            maintenance: MaintenanceClient::new(calls).max_decoding_message_size(usize::MAX),
            cluster: ClusterClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()),
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel.clone()),
            channel,
            token,
        }
    }
}
