//! Programs that write and read through any member, and record the responses.

use std::collections::BTreeMap;
use std::time::Duration;

use stentor_checks::history::ClientRequest;
use stentor_checks::keys::Keys;
use stentor_checks::perform::perform;
use stentor_checks::random::Random;
use stentor_checks::workload::Workload;
use stentor_proto::etcdserverpb::CompactionRequest;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::Channel;

use crate::calls::{MemberChannels, in_time, unary};
use crate::world::{SimulatedWorld, WorldState};

/// Runs a program until the run closes.
pub(crate) async fn run(
    world: SimulatedWorld,
    name: String,
    calls: MemberChannels,
    mut workload: Workload,
    mut random: Random,
) {
    // Revision of the last write through each host.
    let mut written = BTreeMap::new();
    for number in 0.. {
        let longest = if random.one_in(20) { 3_000 } else { 300 };
        // Occasionally send many requests at once.
        let pause = if random.one_in(4) {
            Duration::ZERO
        } else {
            random.millis(0, longest)
        };
        tokio::time::sleep(pause).await;

        let member = world.lock().some_host(&mut random);
        let Ok(channel) = calls.to(member) else {
            return;
        };
        let compaction = workload.compaction(world.lock().log());
        if let Some(revision) = compaction {
            compact(&world, member, KvClient::new(channel.clone()), revision).await;
        }

        let label = format!("{name}.{number} by m{member}");
        let Some((at, request)) = draw(&world, &mut workload, &label) else {
            return;
        };
        let result = in_time(perform(channel, &request)).await;

        let mut state = world.lock();
        match result {
            Ok((revision, response)) => {
                state.reached.count_response(&request, &response);
                check_own_writes(
                    &mut state,
                    member,
                    &request,
                    revision,
                    written.entry(member).or_default(),
                );
                state.record_response(at, revision, response);
            }
            Err(error) => {
                state.reached.calls_failed += 1;
                state.trace_event(
                    crate::world::now(),
                    format_args!("{label}: {}", error.message()),
                );
            }
        }
    }
}

/// Checks that a serializable read from the copy of a relay sees what the program has `written` through that relay.
fn check_own_writes(
    state: &mut WorldState,
    host: usize,
    request: &ClientRequest,
    revision: i64,
    written: &mut i64,
) {
    let Some(prefix) = state.relay(host).map(|relay| relay.prefix) else {
        return;
    };
    state.reached.relay_prefix_responses += u64::from(!prefix.is_empty());
    match request {
        ClientRequest::Read {
            keys: Keys::One(key) | Keys::Prefix(key),
            serializable: true,
        } if *written > 0 && key.starts_with(prefix) => {
            state.reached.relay_reads_after_writes += 1;
            // After a restore, a relay may have had sources in both lineages.
            if revision < *written && state.lineages.of(*written).base <= revision {
                state.wrong.push(format!(
                    "m{host} serves a read at revision {revision} after a write at {written}"
                ));
            }
        }
        ClientRequest::Read { .. } => {}
        _ => *written = revision,
    }
}

/// Returns the next operation and its index, or `None` once writing has stopped.
fn draw(
    world: &SimulatedWorld,
    workload: &mut Workload,
    name: &str,
) -> Option<(usize, ClientRequest)> {
    let mut state = world.lock();
    if state.quiet {
        return None;
    }
    let place = state.history.operations.len();
    let request = workload.next(state.log(), place);
    Some((
        state
            .history
            .record_request(name.to_owned(), request.clone()),
        request,
    ))
}

pub(crate) async fn compact(
    world: &SimulatedWorld,
    host: usize,
    mut kv: KvClient<Channel>,
    revision: i64,
) {
    world
        .lock()
        .lineages
        .of_mut(revision)
        .requested_compactions
        .insert(revision);
    // The effect is visible in the stores.
    if unary(kv.compact(CompactionRequest {
        revision,
        physical: false,
    }))
    .await
    .is_ok()
    {
        world.trace_event(format_args!(
            "m{host} confirms a compaction at revision {revision}"
        ));
        world.lock().reached.compactions += 1;
    }
}
