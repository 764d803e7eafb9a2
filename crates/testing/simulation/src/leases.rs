//! Programs that use leases: they grant a lease, attach keys, keep it alive through any member, and revoke it or let it
//! expire.

use std::time::Duration;

use futures::stream;
use stentor_checks::history::{Answer, ClientRequest, LeaseLife};
use stentor_checks::perform::perform;
use stentor_checks::random::Random;
use stentor_checks::workload::LEASED;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};
use tonic::Status;
use tonic::transport::Channel;

use crate::calls::{Calls, answer, in_time};
use crate::world::{World, now};

/// Runs a program that uses one lease after another, until the run closes.
pub(crate) async fn run(world: World, name: String, calls: Calls, mut random: Random) {
    for number in 0.. {
        tokio::time::sleep(random.millis(0, 4_000)).await;
        if world.lock().quiet {
            return;
        }
        // If a call failed, stop renewing, so that the lease expires.
        if let Err(error) = use_lease(&world, &format!("{name}.{number}"), &calls, &mut random).await {
            world.trace_event(format_args!("{name}.{number}: {}", error.message()));
        }
    }
}

async fn use_lease(world: &World, name: &str, calls: &Calls, random: &mut Random) -> Result<(), Status> {
    let any = |random: &mut Random| {
        let host = world.lock().some_host(random);
        calls.to(host)
    };
    let renewed_at = now();
    let request = LeaseGrantRequest { ttl: random.between(1, 5) as i64, id: 0 };
    let granted = answer(LeaseClient::new(any(random)?).lease_grant(request)).await?;
    let id = granted.id;
    let ttl = Duration::from_secs(granted.ttl.unsigned_abs());
    {
        let mut state = world.lock();
        let lineage = state.lineages.number(granted.header.unwrap_or_default().revision);
        state.history.leases.insert(id, LeaseLife { ttl, renewed_at, lineage });
        state.reached.leases += 1;
        state.trace_event(now(), format_args!("{name} has lease {id:x} for {} s", granted.ttl));
    }
    for _ in 0..random.between(1, 2) {
        attach(world, name, KvClient::new(any(random)?), id, random).await;
    }
    for _ in 0..random.below(6) {
        tokio::time::sleep(ttl.mul_f64(0.2) + random.millis(0, ttl.as_millis() as u64 / 3)).await;
        match renew(world, any(random)?, id).await {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error) => world.trace_event(format_args!("{name} was not renewed: {}", error.message())),
        }
    }
    if random.one_in(3) {
        revoke(world, name, LeaseClient::new(any(random)?), id).await?;
    }
    Ok(())
}

async fn attach(world: &World, name: &str, kv: KvClient<Channel>, lease: i64, random: &mut Random) {
    let key = LEASED.get(random.below(LEASED.len() as u64) as usize).copied().unwrap_or_default().to_owned();
    let (at, request) = {
        let mut state = world.lock();
        let value = format!("{}.leased", state.history.operations.len()).into();
        let request = ClientRequest::Put { key, value, lease };
        (state.history.record_request(format!("{name} attaches"), request.clone()), request)
    };
    if let Ok((revision, done)) = in_time(perform(kv, &request)).await {
        world.lock().record_response(at, revision, done);
    }
}

/// Renews a lease. Returns whether it still exists.
async fn renew(world: &World, channel: Channel, id: i64) -> Result<bool, Status> {
    let renewed_at = now();
    let once = stream::iter([LeaseKeepAliveRequest { id }]);
    let mut client = LeaseClient::new(channel);
    let renewing = async {
        let mut answers = client.lease_keep_alive(once).await?.into_inner();
        answers.message().await.map(tonic::Response::new)
    };
    let renewed = answer(renewing).await?.ok_or_else(|| Status::unavailable("no answer"))?;
    if renewed.ttl <= 0 {
        return Ok(false);
    }
    let mut state = world.lock();
    state.reached.renewals += 1;
    let header = renewed.header.unwrap_or_default();
    state.trace_event(now(), format_args!("lease {id:x} is renewed at revision {}", header.revision));
    let lineage = state.lineages.number(header.revision);
    if let Some(life) = state.history.leases.get_mut(&id).filter(|life| life.lineage == lineage) {
        life.renewed_at = life.renewed_at.max(renewed_at);
    }
    Ok(true)
}

async fn revoke(world: &World, name: &str, mut client: LeaseClient<Channel>, id: i64) -> Result<(), Status> {
    let at = world.lock().history.record_request(format!("{name} revokes"), ClientRequest::Revoke(id));
    let response = answer(client.lease_revoke(LeaseRevokeRequest { id })).await?;
    let revision = response.header.unwrap_or_default().revision;
    let mut state = world.lock();
    state.reached.revocations += 1;
    state.record_response(at, revision, Answer::Done);
    Ok(())
}
