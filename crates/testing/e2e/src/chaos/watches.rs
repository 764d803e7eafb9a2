//! Programs that run random watches, and resume them on any member.

use std::sync::Arc;

use anyhow::{Context, Error, Result};
use stentor_checks::ledger::{Ledger, revision_of};
use stentor_checks::random::Random;
use stentor_checks::workload::WatchOptions;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use tokio::time::{Instant, sleep, timeout_at};

use super::digest;
use super::load::{Observations, Shared, count};
use crate::client::Client;
use crate::watch;

/// A watch starts at most this many revisions before the current one.
const MAX_START_OFFSET: u64 = 400;

/// The responses to one watch, on all its streams.
#[derive(Default)]
pub(super) struct Record {
    pub(super) ledger: Ledger,
    /// Set if its program has ended the watch. Otherwise it must receive all events, unless they are compacted.
    pub(super) is_dropped: bool,
}

/// Runs one watch after another.
pub(super) async fn run(shared: Arc<Shared>, number: u64, mut random: Random) -> Result<()> {
    while !shared.is_over() {
        let until = Instant::now() + random.millis(1_000, 30_000);
        let at = {
            let mut state = shared.lock();
            let mut create =
                WatchOptions::draw(&mut random, &state.log, MAX_START_OFFSET).request();
            if create.start_revision != 0 {
                // The log has no events up to its base, and etcd's events of the compacted revision are incomplete.
                create.start_revision = create
                    .start_revision
                    .max(state.log.compacted())
                    .max(state.log.base + 1);
            }
            add(&mut state, create)
        };
        let needs_leader = random.one_in(3);
        let context = || format!("watch {number}");
        while follow(
            &shared,
            &shared.client(&mut random),
            at,
            until,
            needs_leader,
        )
        .await
        .with_context(context)?
        {
            count(&shared.reached.resumed);
            sleep(random.millis(0, 200)).await;
        }
    }
    Ok(())
}

/// Adds the record of a new watch, and returns its index.
pub(super) fn add(state: &mut Observations, create: WatchCreateRequest) -> usize {
    let mut record = Record::default();
    record.ledger.requested(create);
    state.records.push(record);
    state.records.len() - 1
}

/// Opens a stream for the record with this index, and reads it until it ends. Returns whether to resume.
pub(super) async fn follow(
    shared: &Shared,
    client: &Client,
    at: usize,
    until: Instant,
    needs_leader: bool,
) -> Result<bool> {
    let create = shared.lock().records[at]
        .ledger
        .resume()
        .pop()
        .context("no watcher to resume")?;
    let Ok(mut stream) = watch::open(client, create, needs_leader).await else {
        return Ok(true);
    };
    loop {
        let response = match timeout_at(until, stream.message()).await {
            Ok(response) => response,
            // The last watches continue until they have received everything.
            Err(_) if shared.is_over() => stream.message().await,
            Err(_) => {
                shared.lock().records[at].is_dropped = true;
                return Ok(false);
            }
        };
        let Ok(Some(mut response)) = response else {
            return Ok(true);
        };
        if response.canceled && response.compact_revision == 0 {
            return Ok(true);
        }
        if response.canceled {
            shared.record_compaction(response.compact_revision)?;
        }
        digest::events(&mut response.events);
        let mut state = shared.lock();
        state.records[at]
            .ledger
            .took(&response)
            .map_err(Error::msg)?;
        if response.canceled {
            return Ok(false);
        }
        match response.events.last() {
            Some(event) => state.history.record_revision(revision_of(event)),
            None if response.created => {}
            None => count(&shared.reached.progress_notifications),
        }
    }
}
