//! Programs that ask for net changes, are often away, and resume on any host. They use the protocol directly.

use std::ops::Range;

use stentor_checks::keys::Keys;
use stentor_checks::ledger::Ledger;
use stentor_checks::lineages::Lineages;
use stentor_checks::log::Log;
use stentor_checks::random::Random;
use stentor_checks::workload::WatchOptions;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::codegen::tokio_stream;
use tonic::transport::Channel;

use crate::calls::MemberChannels;
use crate::programs;
use crate::world::SimulatedWorld;

/// An agent starts at most this many revisions before the compacted one.
const MAX_START_OFFSET: u64 = 30;

/// Flow control window of an agent. It is smaller than a large value, so that a pause stalls a gap at the server.
pub(crate) const WINDOW_BYTES: u32 = 64 << 10;

/// One watcher on many streams.
pub(crate) struct ResumingAgent {
    start: i64,
    ledger: Ledger,
}

impl ResumingAgent {
    /// Compares the events and gaps with the history, which is never compacted.
    ///
    /// # Errors
    /// Description of the first violation.
    pub(crate) fn check(&self, lineages: &Lineages) -> Result<(), String> {
        let log = lineages.of(self.start);
        for seen in self.ledger.all() {
            // The revision before the start may be a skipped one, which an abandoned fork has too.
            let last = (seen.next() - 1).max(self.start);
            if lineages.number(last) > lineages.number(self.start) {
                return Err(format!(
                    "{:?} has continued in another lineage",
                    seen.request
                ));
            }
            if let Some(gap) = seen
                .gaps
                .iter()
                .find(|gap| !seen.has_lost_events(log, gap.revisions.clone()))
            {
                return Err(format!(
                    "{:?} could have had the events of {:?}",
                    seen.request, gap.revisions
                ));
            }
        }
        self.ledger.check(log, false)
    }

    fn is_in_gap(&self) -> bool {
        self.ledger.live().any(|(_, seen)| seen.open_gap.is_some())
    }
}

/// Runs one agent after another until the run closes.
pub(crate) async fn run(
    world: SimulatedWorld,
    calls: MemberChannels,
    hosts: Range<usize>,
    mut random: Random,
) {
    let mut current = None;
    loop {
        sleep(random.millis(0, 3_000)).await;
        let host = hosts.start + random.below(hosts.len() as u64) as usize;
        let Ok(channel) = calls.to(host) else { return };
        if world.lock().closing {
            return;
        }

        let number = match current {
            Some(number) if random.one_in(2) => number,
            _ => add(&world, host, &channel, &mut random).await,
        };
        current = Some(number);

        let stay = random.millis(500, 8_000);
        let ended = timeout(stay, visit(&world, number, host, channel, &mut random)).await;

        let state = &mut *world.lock();
        if state.agents[number].is_in_gap() {
            state.reached.gaps_interrupted += 1;
            let is_compacted =
                matches!(ended, Ok(Err(status)) if status.message().contains("compacted"));
            state.reached.gaps_compacted += u64::from(is_compacted);
        }
    }
}

/// Adds an agent, and returns its number. If it can, makes its gap end with large values, which take long to send.
async fn add(world: &SimulatedWorld, host: usize, channel: &Channel, random: &mut Random) -> usize {
    let large = last_large_put(world.lock().log());
    if let Some(revision) = large {
        programs::compact(world, host, KvClient::new(channel.clone()), revision + 1).await;
    }

    let mut state = world.lock();
    let log = state.log();
    let mut options = WatchOptions::draw(random, log, MAX_START_OFFSET);
    let mut start = (log.compacted() - random.below(MAX_START_OFFSET) as i64).max(log.base + 1);
    if let Some(revision) = large {
        options.selection.keys = Keys::All;
        options.selection.prev_kv = true;
        start = revision;
    }

    let mut ledger = Ledger::default();
    ledger.requested(WatchCreateRequest {
        start_revision: start,
        net_changes: true,
        progress_notify: true,
        ..options.request()
    });
    state.agents.push(ResumingAgent { start, ledger });
    state.agents.len() - 1
}

/// Returns the last revision that a compaction can still pass, and whose value exceeds an agent's window.
fn last_large_put(log: &Log) -> Option<i64> {
    let large = log.changes_from(log.compacted()).iter().rfind(|change| {
        let bytes = change.after.as_ref().map_or(0, |pair| pair.value.len());
        change.revision < log.revision && bytes > WINDOW_BYTES as usize
    });
    large.map(|change| change.revision)
}

/// Resumes an agent on a host, and reads until it has caught up.
async fn visit(
    world: &SimulatedWorld,
    number: usize,
    host: usize,
    channel: Channel,
    random: &mut Random,
) -> Result<(), Status> {
    let creates = world.lock().agents[number].ledger.resume();
    let requests = creates
        .into_iter()
        .map(RequestUnion::CreateRequest)
        .chain([RequestUnion::ProgressRequest(WatchProgressRequest {})])
        .map(|request| WatchRequest {
            request_union: Some(request),
        });
    let requests: Vec<_> = requests.collect();
    let mut responses = WatchClient::new(channel.clone())
        .watch(tokio_stream::iter(requests))
        .await?
        .into_inner();

    while let Some(response) = responses.message().await? {
        // Another host may know more, so the agent keeps its position.
        if response.compact_revision > 0 {
            return Err(Status::out_of_range("compacted"));
        }
        if response.canceled {
            return Err(Status::aborted(response.cancel_reason));
        }
        record(world, number, host, &response);

        match response.gap() {
            GapPart::None if response.events.is_empty() && !response.created => break,
            GapPart::Begin if random.one_in(2) => {
                sleep(random.millis(0, 2_000)).await;
                if !world.lock().quiet {
                    let newest = world.lock().log().revision;
                    programs::compact(world, host, KvClient::new(channel.clone()), newest).await;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn record(world: &SimulatedWorld, number: usize, host: usize, response: &WatchResponse) {
    let part = response.gap();
    let events = response.events.len();
    let revision = response.header.unwrap_or_default().revision;
    world.trace_event(format_args!(
        "agent {number} receives {events} events at {revision} from m{host}, gap: {part:?}"
    ));

    let mut state = world.lock();
    state.reached.gaps += u64::from(part == GapPart::End);
    if let Err(error) = state.agents[number].ledger.took(response) {
        state
            .wrong
            .push(format!("agent {number} on m{host}: {error:.500}"));
    }
}
