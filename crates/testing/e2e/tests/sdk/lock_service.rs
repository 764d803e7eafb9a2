//! The services Lock and Election of each server, in the same queues as the locks and elections of our client.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use stentor_e2e::client::Client as Direct;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use stentor_proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
};
use stentor_proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::{Code, Status, Streaming};

use super::process::Fixture;
use crate::common::fixture::within;
use crate::common::locks::queued;

async fn lock(direct: &Direct, lease: i64) -> Result<String, Status> {
    let response = direct
        .lock
        .clone()
        .lock(LockRequest {
            name: "/l".into(),
            lease,
        })
        .await?
        .into_inner();
    Ok(String::from_utf8_lossy(&response.key).into_owned())
}

async fn unlock(direct: &Direct, key: &str) -> Result<(), Status> {
    direct
        .lock
        .clone()
        .unlock(UnlockRequest {
            key: key.to_owned().into(),
        })
        .await
        .map(drop)
}

async fn campaign(direct: &Direct, lease: i64, value: &str) -> Result<LeaderKey, Status> {
    let request = CampaignRequest {
        name: "/e".into(),
        lease,
        value: value.to_owned().into(),
    };
    let response = direct
        .election
        .clone()
        .campaign(request)
        .await?
        .into_inner();
    response
        .leader
        .ok_or_else(|| Status::internal("no leader in the response"))
}

async fn proclaim(direct: &Direct, leader: Option<LeaderKey>, value: &str) -> Result<(), Status> {
    let request = ProclaimRequest {
        leader,
        value: value.to_owned().into(),
    };
    direct.election.clone().proclaim(request).await.map(drop)
}

async fn leader(direct: &Direct) -> Result<String, Status> {
    Ok(value(
        direct
            .election
            .clone()
            .leader(LeaderRequest { name: "/e".into() })
            .await?
            .into_inner(),
    ))
}

async fn next_leader(leaders: &mut Streaming<LeaderResponse>) -> Result<String> {
    let response = within("a leader", leaders.message()).await??;
    Ok(value(response.context("it goes on")?))
}

fn value(response: LeaderResponse) -> String {
    response
        .kv
        .map(|pair| String::from_utf8_lossy(&pair.value).into_owned())
        .unwrap_or_default()
}

/// Checks that a call was refused with code Unknown and this text.
fn refused<T>(result: Result<T, Status>, text: &str) -> Result<()> {
    let status = result
        .err()
        .with_context(|| format!("not refused: {text}"))?;
    ensure!(
        (status.code(), status.message()) == (Code::Unknown, text),
        "{status:?} instead of {text}"
    );
    Ok(())
}

async fn grant(direct: &Direct, ids: std::ops::RangeInclusive<i64>) -> Result<()> {
    for id in ids {
        direct
            .lease
            .clone()
            .lease_grant(LeaseGrantRequest { id, ttl: 600 })
            .await?;
    }
    Ok(())
}

async fn locks_are_shared_with_our_client(binary: &Path) -> Result<()> {
    let fixture = Fixture::start(binary).await?;
    let direct = Direct::connect(&fixture.server.process.endpoint()).await?;
    grant(&direct, 1..=3).await?;
    refused(lock(&direct, 99).await, EtcdError::LeaseNotFound.text())?;
    refused(unlock(&direct, "").await, EtcdError::EmptyKey.text())?;
    unlock(&direct, "missing").await?;
    assert_eq!(lock(&direct, 1).await?, "/l/1");
    assert_eq!(
        lock(&direct, 1).await?,
        "/l/1",
        "the lease holds the lock already"
    );

    // Order in the queue: the service, our client, the service.
    let ours = tokio::spawn(fixture.client.lock("/l").into_future());
    queued(&fixture.client, "/l/", 2).await?;
    let last = tokio::spawn({
        let direct = direct.clone();
        async move { lock(&direct, 2).await }
    });
    queued(&fixture.client, "/l/", 3).await?;
    unlock(&direct, "/l/1").await?;
    let guard = within("the lock", ours).await???;
    ensure!(!last.is_finished(), "only one client holds the lock");
    guard.unlock().await?;
    assert_eq!(within("the lock", last).await???, "/l/2");

    // A caller that gives up leaves the queue.
    let given_up = tokio::spawn({
        let direct = direct.clone();
        async move { lock(&direct, 3).await }
    });
    queued(&fixture.client, "/l/", 2).await?;
    given_up.abort();
    queued(&fixture.client, "/l/", 1).await?;
    direct
        .lease
        .clone()
        .lease_revoke(LeaseRevokeRequest { id: 2 })
        .await?;
    assert_eq!(lock(&direct, 3).await?, "/l/3");
    Ok(())
}

async fn elections_are_shared_with_our_client(binary: &Path) -> Result<()> {
    let fixture = Fixture::start(binary).await?;
    let direct = Direct::connect(&fixture.server.process.endpoint()).await?;
    grant(&direct, 1..=2).await?;

    refused(leader(&direct).await, "election: no leader")?;
    refused(
        campaign(&direct, 99, "x").await,
        EtcdError::LeaseNotFound.text(),
    )?;
    refused(
        proclaim(&direct, None, "x").await,
        "\"leader\" field must be provided",
    )?;

    let leading = campaign(&direct, 1, "one").await?;
    assert_eq!(
        (&leading.name[..], &leading.key[..], leading.lease),
        (&b"/e"[..], &b"/e/1"[..], 1)
    );
    assert_eq!(
        campaign(&direct, 1, "uno").await?,
        leading,
        "the lease leads already"
    );
    assert_eq!(leader(&direct).await?, "uno");

    let request = LeaderRequest { name: "/e".into() };
    let mut leaders = direct.election.clone().observe(request).await?.into_inner();
    assert_eq!(next_leader(&mut leaders).await?, "uno");
    proclaim(&direct, Some(leading.clone()), "busy").await?;
    assert_eq!(next_leader(&mut leaders).await?, "busy");

    let ours = tokio::spawn(fixture.client.election("/e").campaign("ours").into_future());
    direct
        .election
        .clone()
        .resign(ResignRequest {
            leader: Some(leading.clone()),
        })
        .await?;
    let ours = within("our leadership", ours).await???;
    assert_eq!(next_leader(&mut leaders).await?, "ours");
    refused(
        proclaim(&direct, Some(leading), "late").await,
        "election: not leader",
    )?;
    ours.resign().await?;
    Ok(())
}

with_each_server!(
    locks_are_shared_with_our_client,
    elections_are_shared_with_our_client
);
