//! The interface of every kind of cluster: members in this process, Stentor's processes, and etcd's.

pub mod scenarios;

use std::pin::Pin;
use std::time::Duration;

use anyhow::{Result, ensure};
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{HashKvRequest, StatusRequest, StatusResponse};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use crate::auth::SharedToken;
use crate::network::Network;
use crate::requests::{get, put, revision};

/// Time limit for an election, or for a member to catch up, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Time after which a member that doesn't report its status is considered unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of an asynchronous method of [`Cluster`].
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A cluster under test. Members are identified by the numbers that [`Cluster::members`] returns, and methods panic if
/// they are given another one.
///
/// The provided methods use only etcd's protocol.
pub trait Cluster: Send + Sync {
    /// Returns the numbers of all members in ascending order, including those that don't run.
    fn members(&self) -> Vec<usize>;

    /// Returns a new channel to a running member, which connects on first use. Faults of the network don't affect it.
    fn channel(&self, member: usize) -> Channel;

    /// Returns the links between the members.
    fn network(&self) -> &Network;

    /// Shuts a member down gracefully, and waits until it has ended.
    fn stop(&mut self, member: usize) -> BoxFuture<'_, Result<()>>;

    /// Ends a member without warning, and waits until it has ended.
    fn kill(&mut self, member: usize) -> BoxFuture<'_, Result<()>>;

    /// Starts a stopped or killed member on its data. Doesn't wait for a leader, since there may be no majority yet.
    fn restart(&mut self, member: usize) -> BoxFuture<'_, Result<()>>;

    /// Returns all members except one.
    fn others(&self, member: usize) -> Vec<usize> {
        self.members()
            .into_iter()
            .filter(|other| *other != member)
            .collect()
    }

    /// Returns a client of a member's KV service.
    fn kv(&self, member: usize) -> KvClient<Channel> {
        KvClient::new(self.channel(member))
    }

    /// Puts a pair through a member, and returns the revision.
    fn put(
        &self,
        member: usize,
        key: &str,
        value: &str,
    ) -> BoxFuture<'static, Result<i64, Status>> {
        let mut kv = self.kv(member);
        let request = put(key, value);
        Box::pin(async move { Ok(revision(kv.put(request).await?.into_inner().header)) })
    }

    /// Reads a key through a member, linearizably.
    fn get(&self, member: usize, key: &str) -> BoxFuture<'static, Result<Option<String>, Status>> {
        let mut kv = self.kv(member);
        let request = get(key);
        Box::pin(async move {
            let pairs = kv.range(request).await?.into_inner().kvs;
            Ok(pairs
                .first()
                .map(|pair| String::from_utf8_lossy(&pair.value).into_owned()))
        })
    }

    /// Returns the token with which [`Cluster::status`] calls a member.
    fn token(&self, _member: usize) -> SharedToken {
        SharedToken::default()
    }

    /// Returns the status of a member.
    fn status(&self, member: usize) -> BoxFuture<'static, Result<StatusResponse>> {
        let mut maintenance =
            MaintenanceClient::with_interceptor(self.channel(member), self.token(member));
        Box::pin(async move {
            Ok(
                timeout(STATUS_TIMEOUT, maintenance.status(StatusRequest {}))
                    .await??
                    .into_inner(),
            )
        })
    }

    /// Waits until these members agree on a leader among them, and returns it.
    fn leader<'a>(&'a self, among: &'a [usize]) -> BoxFuture<'a, Result<usize>> {
        Box::pin(async move {
            let deadline = Instant::now() + TIMEOUT;
            loop {
                // The id of each member, and that of its leader.
                let mut ids = Vec::new();
                for member in among {
                    let status = self.status(*member).await.ok();
                    ids.push(
                        status.and_then(|status| Some((status.header?.member_id, status.leader))),
                    );
                }

                if let Some(position) = agreed_leader(&ids) {
                    return Ok(among[position]);
                }

                ensure!(
                    Instant::now() < deadline,
                    "members {among:?} don't agree on a leader: {ids:x?}"
                );
                sleep(POLL_INTERVAL).await;
            }
        })
    }

    /// Waits until all members have the same revision, and checks that they have the same history.
    fn converge(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let deadline = Instant::now() + TIMEOUT;
            loop {
                let mut hashes = Vec::new();
                for member in self.members() {
                    let mut maintenance = MaintenanceClient::new(self.channel(member));
                    let response = maintenance.hash_kv(HashKvRequest::default()).await?;
                    let hash = response.into_inner();
                    let revisions = (
                        revision(hash.header),
                        hash.hash_revision,
                        hash.compact_revision,
                    );
                    hashes.push((revisions, hash.hash));
                }

                // Hashes are comparable only if they cover the same revisions.
                if hashes.windows(2).all(|pair| pair[0].0 == pair[1].0) {
                    ensure!(
                        hashes.windows(2).all(|pair| pair[0] == pair[1]),
                        "the histories differ: {hashes:?}"
                    );
                    return Ok(());
                }

                ensure!(
                    Instant::now() < deadline,
                    "the revisions still differ: {hashes:?}"
                );
                sleep(POLL_INTERVAL).await;
            }
        })
    }
}

/// Returns the position of the member that all members take for the leader. `ids` has each member's own id and that of
/// its leader, or `None` if it didn't respond.
fn agreed_leader(ids: &[Option<(u64, u64)>]) -> Option<usize> {
    let ids: Vec<_> = ids.iter().copied().collect::<Option<_>>()?;
    let &(_, candidate) = ids.first()?;
    if ids.iter().any(|&(_, leader)| leader != candidate) {
        return None;
    }

    ids.iter().position(|&(member, _)| member == candidate)
}
