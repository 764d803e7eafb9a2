//! Programs that run random watches, and resume them on any member.

use std::sync::Arc;

use anyhow::{Context, Error, Result};
use stentor_checks::ledger::{Ledger, revision_of};
use stentor_checks::random::Random;
use stentor_checks::workload::WatchOptions;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use tokio::time::{Instant, sleep, timeout_at};

use super::digest;
use super::load::{Observations, Shared, count};
use crate::client::Client;
use crate::watch::{self, WithoutLeader};

/// A watch starts at most this many revisions before the current one.
const MAX_START_OFFSET: u64 = 400;

/// The responses to one watch, on all its streams.
#[derive(Default)]
pub(super) struct RecordedWatch {
    pub(super) ledger: Ledger,
    /// Set if its program has ended the watch. Otherwise it must receive all events, unless they are compacted.
    pub(super) is_dropped: bool,
}

/// What a program does with its watch when a stream has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterStream {
    /// Continues the watch on a new stream.
    Resume,
    /// Ends the watch, because its time is up or its next revision was compacted.
    Stop,
}

/// Runs one watch after another.
pub(super) async fn run(shared: Arc<Shared>, number: u64, mut random: Random) -> Result<()> {
    while !shared.is_over() {
        let until = Instant::now() + random.millis(1_000, 30_000);
        let at = add_random(&mut shared.lock(), &mut random);
        let without_leader = if random.one_in(3) {
            WithoutLeader::End
        } else {
            WithoutLeader::Wait
        };

        loop {
            let client = shared.client(&mut random);
            let next = follow(&shared, &client, at, until, without_leader)
                .await
                .with_context(|| format!("watch {number}"))?;
            if next == AfterStream::Stop {
                break;
            }

            count(&shared.reached.resumed);
            sleep(random.millis(0, 200)).await;
        }
    }
    Ok(())
}

/// Adds the record of a watch with random options, and returns its index.
fn add_random(state: &mut Observations, random: &mut Random) -> usize {
    let mut create = WatchOptions::draw(random, &state.log, MAX_START_OFFSET).request();
    if create.start_revision != 0 {
        // The log has no events up to its base, and etcd's events of the compacted revision are incomplete.
        let earliest = state.log.compacted().max(state.log.base + 1);
        create.start_revision = create.start_revision.max(earliest);
    }

    add(state, create)
}

/// Adds the record of a new watch, and returns its index.
pub(super) fn add(state: &mut Observations, create: WatchCreateRequest) -> usize {
    let mut record = RecordedWatch::default();
    record.ledger.requested(create);
    state.records.push(record);
    state.records.len() - 1
}

/// Opens a stream for the record with this index, and reads it until it ends.
pub(super) async fn follow(
    shared: &Shared,
    client: &Client,
    at: usize,
    until: Instant,
    without_leader: WithoutLeader,
) -> Result<AfterStream> {
    let create = shared.lock().records[at]
        .ledger
        .resume()
        .pop()
        .context("no watcher to resume")?;
    let Ok(mut stream) = watch::open(client, create, without_leader).await else {
        return Ok(AfterStream::Resume);
    };

    loop {
        let response = match timeout_at(until, stream.message()).await {
            Ok(response) => response,
            // The last watches continue until they have received everything.
            Err(_) if shared.is_over() => stream.message().await,
            Err(_) => {
                shared.lock().records[at].is_dropped = true;
                return Ok(AfterStream::Stop);
            }
        };
        let Ok(Some(mut response)) = response else {
            return Ok(AfterStream::Resume);
        };
        if response.canceled && response.compact_revision == 0 {
            return Ok(AfterStream::Resume);
        }

        record_response(shared, at, &mut response)?;
        if response.canceled {
            return Ok(AfterStream::Stop);
        }
    }
}

/// Adds a response to the record with this index. A cancellation must be due to a compaction.
fn record_response(shared: &Shared, at: usize, response: &mut WatchResponse) -> Result<()> {
    if response.canceled {
        shared.record_compaction(response.compact_revision)?;
    }

    digest::events(&mut response.events);
    let mut state = shared.lock();
    state.records[at]
        .ledger
        .took(response)
        .map_err(Error::msg)?;
    if response.canceled {
        return Ok(());
    }

    match response.events.last() {
        Some(event) => state.history.record_revision(revision_of(event)),
        None if response.created => {}
        None => count(&shared.reached.progress_notifications),
    }
    Ok(())
}
