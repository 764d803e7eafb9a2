//! Leases: granted, attached to keys, kept alive through any member, and revoked or left to expire.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use stentor_checks::history::{ClientRequest, LeaseLife};
use stentor_checks::perform;
use stentor_checks::random::Random;
use stentor_checks::workload::leased_key;
use stentor_proto::etcdserverpb::{LeaseLeasesRequest, LeaseTimeToLiveRequest};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::load::{Shared, count, in_time};
use super::testbed::TIMEOUT;
use crate::client::Client;

const RENEWAL_INTERVAL: Duration = Duration::from_millis(300);
/// Key attached to the renewed lease.
const RENEWED_KEY: &str = "/l/kept";

/// Uses one lease after another.
pub(super) async fn use_leases(shared: Arc<Shared>, number: u64, mut random: Random) -> Result<()> {
    while !shared.is_over() {
        // If a call failed, stop renewing. The lease then expires, possibly before it was used.
        if let Ok(Some(error)) = hold(&shared, &format!("l{number}"), &mut random).await {
            anyhow::bail!(error);
        }
        sleep(random.millis(0, 1_000)).await;
    }
    Ok(())
}

/// Holds a lease and returns a violation, if there is one. Skips the check if a call got no response.
async fn hold(shared: &Shared, name: &str, random: &mut Random) -> Result<Option<String>, Status> {
    let (id, ttl) = grant(shared, shared.client(random), random.between(1, 4) as i64).await?;
    for _ in 0..random.between(1, 2) {
        let key = leased_key(random);
        shared
            .operate(&shared.client(random), name, |value| ClientRequest::Put {
                key,
                value,
                lease: id,
            })
            .await?;
    }
    for _ in 0..random.below(6) {
        sleep(ttl.mul_f64(0.2) + random.millis(0, ttl.as_millis() as u64 / 3)).await;
        match renew(shared, shared.client(random), id).await {
            Ok(Ok(())) => {}
            Ok(Err(wrong)) => return Ok(wrong),
            // This member failed; another one may succeed.
            Err(_) => {}
        }
    }
    if random.one_in(3) {
        shared
            .operate(&shared.client(random), name, |_| ClientRequest::Revoke(id))
            .await?;
    }
    Ok(None)
}

async fn grant(shared: &Shared, client: Client, ttl: i64) -> Result<(i64, Duration), Status> {
    let renewed_at = shared.now();
    let granted = in_time(perform::grant(client.calls(), ttl)).await?;
    let ttl = Duration::from_secs(granted.ttl.unsigned_abs());
    shared.lock().history.leases.insert(
        granted.id,
        LeaseLife {
            ttl,
            renewed_at,
            lineage: 0,
        },
    );
    Ok((granted.id, ttl))
}

/// Renews a lease. If it no longer exists, returns an error, with a violation if it had not expired.
async fn renew(
    shared: &Shared,
    client: Client,
    id: i64,
) -> Result<Result<(), Option<String>>, Status> {
    let renewed_at = shared.now();
    let renewed = in_time(perform::renew(client.calls(), id)).await?;
    let now = shared.now();
    let mut state = shared.lock();
    let Some(life) = state.history.leases.get_mut(&id) else {
        return Ok(Err(None));
    };
    if renewed.ttl <= 0 {
        return Ok(Err(expired_early(id, *life, now)));
    }
    life.renewed_at = life.renewed_at.max(renewed_at);
    drop(state);
    count(&shared.reached.renewals);
    Ok(Ok(()))
}

/// Returns a violation if a lease ended too early.
fn expired_early(id: i64, life: LeaseLife, now: Duration) -> Option<String> {
    (now < life.renewed_at + life.ttl)
        .then(|| format!("lease {id:x} ended too early, at {now:?}: {life:?}"))
}

/// Keeps one lease with a key alive, and grants another one if faults prevented renewals for too long.
pub(super) async fn keep_lease_alive(shared: Arc<Shared>, mut random: Random) -> Result<()> {
    let mut kept = None;
    // Keep the last lease, which is checked at the end.
    while !shared.is_over() || kept.is_none() {
        let client = shared.client(&mut random);
        kept = match kept {
            None => match grant(&shared, client.clone(), shared.settings.renewed_ttl).await {
                Ok((id, _)) => {
                    let put = |value| ClientRequest::Put {
                        key: RENEWED_KEY.to_owned(),
                        value,
                        lease: id,
                    };
                    // Without a response the key may be attached.
                    let _ = shared.operate(&client, "kept", put).await;
                    Some(id)
                }
                Err(_) => None,
            },
            Some(id) => match renew(&shared, client, id).await {
                Ok(Err(Some(wrong))) => anyhow::bail!(wrong),
                Ok(Err(None)) => None,
                _ => Some(id),
            },
        };
        sleep(RENEWAL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until all leases that are no longer renewed have expired, each after its full time.
pub(super) async fn check_other_leases_expire(shared: &Shared) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    for client in &shared.clients {
        let mut client = client.clone();
        loop {
            let requested_at = shared.now();
            let leases = client
                .lease
                .lease_leases(LeaseLeasesRequest {})
                .await?
                .into_inner()
                .leases;
            let lives = shared.lock().history.leases.clone();
            for (id, life) in lives
                .iter()
                .filter(|(_, life)| requested_at < life.renewed_at + life.ttl)
            {
                let to_live = LeaseTimeToLiveRequest {
                    id: *id,
                    keys: false,
                };
                let left = client
                    .lease
                    .lease_time_to_live(to_live)
                    .await?
                    .into_inner()
                    .ttl;
                // The remaining time is in whole seconds, so it is 0 during the last second.
                let wrong = (left < 0)
                    .then(|| expired_early(*id, *life, shared.now()))
                    .flatten();
                ensure!(
                    wrong.is_none() || was_revoked(shared, *id),
                    "{}",
                    wrong.unwrap_or_default()
                );
            }
            if leases.is_empty() {
                break;
            }
            ensure!(
                Instant::now() < deadline,
                "these leases have not expired, although no client renews them: {leases:?}"
            );
            sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

fn was_revoked(shared: &Shared, lease: i64) -> bool {
    shared
        .lock()
        .history
        .operations
        .iter()
        .any(|operation| operation.request == ClientRequest::Revoke(lease))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_that_end_early_are_detected() {
        let life = LeaseLife {
            ttl: Duration::from_secs(2),
            renewed_at: Duration::from_secs(5),
            lineage: 0,
        };
        assert_eq!(expired_early(7, life, Duration::from_secs(7)), None);
        assert!(expired_early(7, life, Duration::from_millis(6_999)).is_some());
    }
}
