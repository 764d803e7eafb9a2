//! Grants leases as fast as the members respond.

use std::time::Duration;

use anyhow::Result;
use stentor_proto::etcdserverpb::LeaseGrantRequest;
use tokio::time::sleep;

use super::{Done, Target, Targets};
use crate::client::Client;

/// Number of concurrent requests per member.
const CONCURRENCY: usize = 64;
/// TTL in seconds. Short, so that the leases have expired before the next attack.
const TTL: i64 = 10;
/// Pause after a refused request.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

pub(super) async fn run(targets: Targets) -> Result<()> {
    let attack = |target: Target, done: Done| async move {
        let mut client = Client::lazy(&target.endpoint)?;
        loop {
            match client.lease.lease_grant(LeaseGrantRequest { ttl: TTL, id: 0 }).await {
                Ok(_) => done.one(),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    };
    targets.attack_all(CONCURRENCY, attack).await
}
