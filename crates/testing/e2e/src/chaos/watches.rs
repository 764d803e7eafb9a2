//! Programs that watch some keys, from now on or from a revision, with filters, previous values, progress notifications
//! and fragments, and resume on any member.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use stentor_checks::log::Log;
use stentor_checks::random::Random;
use stentor_checks::watch::{Keys, Selection, WatchBatch, WatchChecker, WatchEvent};
use stentor_checks::workload::KEYS;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use stentor_proto::mvccpb::Event;
use tokio::time::{Instant, sleep, timeout_at};

use super::load::{Shared, count};
use super::stream;
use crate::client::Client;

/// Parameters of a watch.
#[derive(Clone, Debug)]
pub(super) struct WatchOptions {
    selection: Selection,
    /// Start revision; 0 for the next one.
    start: i64,
    progress: bool,
    fragment: bool,
    needs_leader: bool,
}

/// History of a watch across all its streams.
#[derive(Debug)]
pub(super) struct Record {
    options: WatchOptions,
    /// First revision, once known. For a watch without a start revision, it is the next revision of its member.
    start: Option<i64>,
    items: Vec<Item>,
    /// Revision from which it resumes.
    cursor: i64,
    /// End of the watch: by the client, or by compaction up to a revision.
    end: Option<Option<i64>>,
}

#[derive(Clone, Debug)]
enum Item {
    Events(WatchBatch),
    Progress(i64),
}

/// Runs one watch after another.
pub(super) async fn run(shared: Arc<Shared>, number: u64, mut random: Random) -> Result<()> {
    while !shared.is_over() {
        let until = Instant::now() + random.millis(1_000, 30_000);
        let at = {
            let mut state = shared.lock();
            let options =
                WatchOptions::draw(&mut random, state.log.revision, state.log.compacted().max(state.log.base + 1));
            state.records.push(Record::new(options));
            state.records.len() - 1
        };
        while follow(&shared, at, until, &mut random).await.with_context(|| format!("watch {number}"))? {
            count(&shared.reached.resumed);
            sleep(random.millis(0, 200)).await;
        }
    }
    Ok(())
}

/// Reads a stream until it ends. Returns whether to resume.
async fn follow(shared: &Shared, at: usize, until: Instant, random: &mut Random) -> Result<bool> {
    let (create, needs_leader) = {
        let state = shared.lock();
        let record = state.records.get(at).context("no such watch")?;
        (record.create(), record.options.needs_leader)
    };
    let mut parts = Vec::new();
    let Ok(mut stream) = stream::open(&shared.client(random), create, needs_leader).await else { return Ok(true) };
    loop {
        // The last watches continue until they have received everything.
        let response = if shared.is_over() {
            stream.message().await
        } else {
            match timeout_at(until, stream.message()).await {
                Ok(response) => response,
                Err(_) if shared.is_over() => continue,
                Err(_) => {
                    shared.edit(at, |record| record.end = Some(None))?;
                    return Ok(false);
                }
            }
        };
        let Ok(Some(response)) = response else { return Ok(true) };
        let Some(response) = join_fragments(&mut parts, response) else { continue };
        if response.canceled && response.compact_revision == 0 {
            return Ok(true);
        }
        if shared.edit(at, |record| record.take(&response))?? {
            count(&shared.reached.compacted);
            return Ok(false);
        }
        if let Some(revision) = response.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision)).max() {
            shared.lock().history.record_revision(revision);
        } else if !response.created {
            count(&shared.reached.progress_notifications);
        }
    }
}

/// Joins the fragments of a response.
fn join_fragments(parts: &mut Vec<Event>, mut response: WatchResponse) -> Option<WatchResponse> {
    parts.append(&mut response.events);
    if response.fragment {
        return None;
    }
    response.events = std::mem::take(parts);
    Some(response)
}

impl Shared {
    fn edit<T>(&self, at: usize, change: impl FnOnce(&mut Record) -> T) -> Result<T> {
        Ok(change(self.lock().records.get_mut(at).context("no such watch")?))
    }
}

impl WatchOptions {
    fn draw(random: &mut Random, current: i64, first: i64) -> WatchOptions {
        let key = |random: &mut Random| KEYS[random.below(KEYS.len() as u64) as usize].to_owned();
        let keys = match random.below(5) {
            0 => Keys::Key(key(random)),
            1 => Keys::Prefix(key(random).chars().take(3).collect()),
            2 => {
                let one = key(random);
                let other = key(random);
                if one == other { Keys::All } else { Keys::Interval(one.clone().min(other.clone()), one.max(other)) }
            }
            _ => Keys::All,
        };
        let back = random.below(400) as i64;
        let start = match random.below(4) {
            0 | 1 => 0,
            2 => (current - back).max(first),
            // Includes future revisions.
            _ => (current + 100 - back).max(first),
        };
        let selection =
            Selection { keys, prev_kv: random.one_in(2), skip_puts: random.one_in(8), skip_deletes: random.one_in(6) };
        let progress = random.one_in(2);
        let fragment = !random.one_in(4);
        WatchOptions { selection, start, progress, fragment, needs_leader: random.one_in(3) }
    }
}

impl Record {
    fn new(options: WatchOptions) -> Record {
        let start = (options.start > 0).then_some(options.start);
        Record { cursor: options.start, options, start, items: Vec::new(), end: None }
    }

    /// Returns the request that resumes the watch on another member.
    fn create(&self) -> WatchCreateRequest {
        let everything = Bytes::from_static(b"\0");
        let (key, range_end) = match self.options.selection.keys.clone() {
            Keys::Key(key) => (key.into(), Bytes::new()),
            Keys::Prefix(prefix) | Keys::Segment(prefix) => (prefix.clone().into(), format!("{prefix}\u{7f}").into()),
            Keys::Interval(start, end) => (start.into(), end.into()),
            Keys::All => (everything.clone(), everything),
        };
        let Selection { prev_kv, skip_puts, skip_deletes, .. } = self.options.selection;
        let filters = [(skip_puts, FilterType::Noput), (skip_deletes, FilterType::Nodelete)];
        WatchCreateRequest {
            key,
            range_end,
            start_revision: self.cursor,
            progress_notify: self.options.progress,
            filters: filters.into_iter().filter_map(|(skips, filter)| skips.then_some(filter.into())).collect(),
            prev_kv,
            fragment: self.options.fragment,
            ..WatchCreateRequest::default()
        }
    }

    /// Records a complete response. Returns true if the watch has ended.
    fn take(&mut self, response: &WatchResponse) -> Result<bool> {
        if response.canceled {
            self.end = Some(Some(response.compact_revision));
            return Ok(true);
        }
        let revision = response.header.as_ref().context("a response without a header")?.revision;
        if response.created {
            if self.start.is_none() {
                self.start = Some(revision + 1);
                self.cursor = revision + 1;
            }
            return Ok(false);
        }
        let Some(last) = response.events.last() else {
            self.items.push(Item::Progress(revision));
            self.cursor = self.cursor.max(revision + 1);
            return Ok(false);
        };
        let events = response.events.iter().map(|event| WatchEvent::of(event, self.options.selection.prev_kv));
        let events = events.collect::<Result<Vec<_>, _>>().map_err(|error| anyhow!(error))?;
        let last = last.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        ensure!(last >= self.cursor, "received revision {last}, although the watch resumed from {}", self.cursor);
        ensure!(last <= revision, "received an event of revision {last} in a response of revision {revision}");
        self.cursor = last + 1;
        self.items.push(Item::Events(WatchBatch { revision: last, events }));
        Ok(false)
    }

    /// Returns the events that a running watch has not received yet.
    pub(super) fn missing(&self, log: &Log) -> Option<String> {
        let start = match (self.end, self.start) {
            (Some(_), _) => return None,
            (None, Some(start)) => start,
            // The watch was never confirmed, so it's unknown which events it should receive.
            (None, None) => return None,
        };
        let due = self.options.selection.due(log, start).count();
        (self.events() < due)
            .then(|| format!("a watch has received {} of {due} events: {:?}", self.events(), self.options))
    }

    pub(super) fn events(&self) -> usize {
        self.items.iter().map(|item| if let Item::Events(taken) = item { taken.events.len() } else { 0 }).sum()
    }

    /// Compares everything with the log.
    pub(super) fn check(&self, log: &Log) -> Result<()> {
        let Some(start) = self.start else { return Ok(()) };
        let selection = &self.options.selection;
        let mut checker = WatchChecker::new(selection.due(log, start), selection.prev_kv);
        let mut taken = self.items.iter().map(|item| match item {
            Item::Events(batch) => checker.check_batch(batch),
            Item::Progress(revision) => checker.check_progress(*revision, "a progress notification"),
        });
        if let Some(wrong) = taken.find_map(Result::err) {
            bail!("{wrong}, in a watch from revision {start}: {:?}", self.options);
        }
        match self.end {
            Some(Some(compacted)) => {
                let is_right = log.compactions.contains(&compacted) && self.cursor < compacted;
                ensure!(
                    is_right,
                    "the watch was cancelled by a compaction at {compacted}, although it needed only revisions from {} \
                     on",
                    self.cursor
                );
            }
            Some(None) => {}
            None => ensure!(checker.missing().is_none(), "{:?} was not delivered", checker.missing()),
        }
        Ok(())
    }
}

/// Replays a member's history from the compacted revision on, and compares it with the log.
pub(super) async fn replay(shared: &Shared, client: &Client, from: i64, time_limit: Duration) -> Result<usize> {
    let selection = Selection { keys: Keys::All, prev_kv: true, skip_puts: false, skip_deletes: false };
    let options = WatchOptions { selection, start: from, progress: false, fragment: true, needs_leader: false };
    let mut record = Record::new(options);
    let mut stream = stream::open(client, record.create(), false).await?;
    let mut parts = Vec::new();
    let deadline = Instant::now() + time_limit;
    let newest = shared.lock().log.revision;
    while record.cursor <= newest {
        let response =
            timeout_at(deadline, stream.message()).await.context("the replay of history has timed out")??;
        let Some(response) = join_fragments(&mut parts, response.context("the stream of the replay has ended")?) else {
            continue;
        };
        ensure!(!response.canceled, "the replay was cancelled: {response:?}");
        record.take(&response)?;
    }
    record.check(&shared.lock().log)?;
    Ok(record.events())
}

#[cfg(test)]
#[path = "watches_tests.rs"]
mod tests;
