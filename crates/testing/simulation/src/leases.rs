//! Programs that use leases: they grant a lease, attach keys, keep it alive through any member, and revoke it or let it
//! expire.

use std::time::Duration;

use stentor_checks::history::{ClientRequest, LeaseLife};
use stentor_checks::perform::{self, perform};
use stentor_checks::random::Random;
use stentor_checks::workload::leased_key;
use tonic::Status;
use tonic::transport::Channel;

use crate::calls::{MemberChannels, in_time};
use crate::world::{SimulatedWorld, now};

/// Runs a program that uses one lease after another, until the run closes.
pub(crate) async fn run(
    world: SimulatedWorld,
    name: String,
    calls: MemberChannels,
    mut random: Random,
) {
    for number in 0.. {
        tokio::time::sleep(random.millis(0, 4_000)).await;
        if world.lock().quiet {
            return;
        }
        // If a call failed, stop renewing, so that the lease expires.
        if let Err(error) =
            use_lease(&world, &format!("{name}.{number}"), &calls, &mut random).await
        {
            world.trace_event(format_args!("{name}.{number}: {}", error.message()));
        }
    }
}

async fn use_lease(
    world: &SimulatedWorld,
    name: &str,
    calls: &MemberChannels,
    random: &mut Random,
) -> Result<(), Status> {
    let renewed_at = now();
    let ttl = random.between(1, 5) as i64;
    let granted = in_time(perform::grant(any_channel(world, calls, random)?, ttl)).await?;
    let id = granted.id;
    let ttl = Duration::from_secs(granted.ttl.unsigned_abs());

    {
        let mut state = world.lock();
        let lineage = state
            .lineages
            .number(granted.header.unwrap_or_default().revision);
        state.history.leases.insert(
            id,
            LeaseLife {
                ttl,
                renewed_at,
                lineage,
            },
        );
        state.reached.leases += 1;
        state.trace_event(
            now(),
            format_args!("{name} has lease {id:x} for {} s", granted.ttl),
        );
    }

    for _ in 0..random.between(1, 2) {
        let channel = any_channel(world, calls, random)?;
        let value = format!("{}.leased", world.lock().history.operations.len()).into();
        let put = ClientRequest::Put {
            key: leased_key(random),
            value,
            lease: id,
        };
        // Without a response the key may be attached.
        let _ = operate(world, format!("{name} attaches"), channel, put).await;
    }

    for _ in 0..random.below(6) {
        tokio::time::sleep(ttl.mul_f64(0.2) + random.millis(0, ttl.as_millis() as u64 / 3)).await;
        match renew(world, any_channel(world, calls, random)?, id).await {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error) => {
                world.trace_event(format_args!("{name} was not renewed: {}", error.message()))
            }
        }
    }

    if random.one_in(3) {
        let channel = any_channel(world, calls, random)?;
        let revoke = ClientRequest::Revoke(id);
        operate(world, format!("{name} revokes"), channel, revoke).await?;
        world.lock().reached.revocations += 1;
    }
    Ok(())
}

/// Returns the channel to a random host.
fn any_channel(
    world: &SimulatedWorld,
    calls: &MemberChannels,
    random: &mut Random,
) -> Result<Channel, Status> {
    let host = world.lock().some_host(random);
    calls.to(host)
}

/// Performs a request, and records it for the checks.
pub(crate) async fn operate(
    world: &SimulatedWorld,
    name: String,
    channel: Channel,
    request: ClientRequest,
) -> Result<(), Status> {
    let at = world.lock().history.record_request(name, request.clone());
    let (revision, response) = in_time(perform(channel, &request)).await?;
    world.lock().record_response(at, revision, response);
    Ok(())
}

/// Renews a lease. Returns whether it still exists.
async fn renew(world: &SimulatedWorld, channel: Channel, id: i64) -> Result<bool, Status> {
    let renewed_at = now();
    let renewed = in_time(perform::renew(channel, id)).await?;
    if renewed.ttl <= 0 {
        return Ok(false);
    }
    let mut state = world.lock();
    state.reached.renewals += 1;
    let header = renewed.header.unwrap_or_default();
    state.trace_event(
        now(),
        format_args!("lease {id:x} is renewed at revision {}", header.revision),
    );
    let lineage = state.lineages.number(header.revision);
    if let Some(life) = state
        .history
        .leases
        .get_mut(&id)
        .filter(|life| life.lineage == lineage)
    {
        life.renewed_at = life.renewed_at.max(renewed_at);
    }
    Ok(true)
}
