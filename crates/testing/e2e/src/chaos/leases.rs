//! Leases: granted, attached to keys, kept alive through any member, and revoked or left to expire.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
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

/// What the response to a renewal says about the lease.
enum RenewalOutcome {
    Renewed,
    /// The lease is gone, and was allowed to be.
    Expired,
    /// The lease is gone before its time. The text describes the violation.
    ExpiredEarly(String),
}

/// Uses one lease after another.
pub(super) async fn use_leases(shared: Arc<Shared>, number: u64, mut random: Random) -> Result<()> {
    while !shared.is_over() {
        // If a call failed, stop renewing. The lease then expires, possibly before it was used.
        if let Ok(Some(error)) = hold(&shared, &format!("l{number}"), &mut random).await {
            bail!(error);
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
        attach(shared, &shared.client(random), name, key, id).await?;
    }

    for _ in 0..random.below(6) {
        sleep(ttl.mul_f64(0.2) + random.millis(0, ttl.as_millis() as u64 / 3)).await;
        match renew(shared, shared.client(random), id).await {
            Ok(RenewalOutcome::Renewed) => {}
            Ok(RenewalOutcome::Expired) => return Ok(None),
            Ok(RenewalOutcome::ExpiredEarly(violation)) => return Ok(Some(violation)),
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

/// Puts a key with a lease, on behalf of the program `name`.
async fn attach(
    shared: &Shared,
    client: &Client,
    name: &str,
    key: String,
    lease: i64,
) -> Result<(), Status> {
    shared
        .operate(client, name, |value| ClientRequest::Put {
            key,
            value,
            lease,
        })
        .await
}

/// Renews a lease, and records when the renewal was sent.
async fn renew(shared: &Shared, client: Client, id: i64) -> Result<RenewalOutcome, Status> {
    let renewed_at = shared.now();
    let renewed = in_time(perform::renew(client.calls(), id)).await?;
    let now = shared.now();

    let mut state = shared.lock();
    let Some(life) = state.history.leases.get_mut(&id) else {
        return Ok(RenewalOutcome::Expired);
    };
    if renewed.ttl <= 0 {
        return Ok(match expired_early(id, *life, now) {
            Some(violation) => RenewalOutcome::ExpiredEarly(violation),
            None => RenewalOutcome::Expired,
        });
    }

    life.renewed_at = life.renewed_at.max(renewed_at);
    drop(state);
    count(&shared.reached.renewals);
    Ok(RenewalOutcome::Renewed)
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
            None => grant_renewed_lease(&shared, &client).await.ok(),
            Some(id) => match renew(&shared, client, id).await {
                Ok(RenewalOutcome::ExpiredEarly(violation)) => bail!(violation),
                Ok(RenewalOutcome::Expired) => None,
                Ok(RenewalOutcome::Renewed) | Err(_) => Some(id),
            },
        };
        sleep(RENEWAL_INTERVAL).await;
    }
    Ok(())
}

/// Grants the lease that is kept alive, and attaches [`RENEWED_KEY`]. Returns its id.
async fn grant_renewed_lease(shared: &Shared, client: &Client) -> Result<i64, Status> {
    let (id, _) = grant(shared, client.clone(), shared.settings.renewed_ttl).await?;

    // The key may be attached even without a response.
    let _ = attach(shared, client, "kept", RENEWED_KEY.to_owned(), id).await;
    Ok(id)
}

/// Waits until all leases that are no longer renewed have expired, each after its full time.
pub(super) async fn check_other_leases_expire(shared: &Shared) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    for client in &shared.clients {
        let mut client = client.clone();
        loop {
            let requested_at = shared.now();
            let response = client.lease.lease_leases(LeaseLeasesRequest {}).await?;
            let leases = response.into_inner().leases;
            check_none_expired_early(shared, &mut client, requested_at).await?;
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

/// Checks the leases whose TTL had not passed at the time `at`.
async fn check_none_expired_early(
    shared: &Shared,
    client: &mut Client,
    at: Duration,
) -> Result<()> {
    let lives = shared.lock().history.leases.clone();
    for (id, life) in lives {
        if at >= life.renewed_at + life.ttl {
            continue;
        }

        let request = LeaseTimeToLiveRequest { id, keys: false };
        let response = client.lease.lease_time_to_live(request).await?.into_inner();

        // The remaining time is in whole seconds, so it is 0 during the last second.
        if response.ttl < 0
            && let Some(violation) = expired_early(id, life, shared.now())
            && !was_revoked(shared, id)
        {
            bail!(violation);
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
