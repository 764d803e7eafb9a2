//! Checks a Watch stream at the level of the protocol, against the promises in docs/guarantees.md.
//!
//! A [`Ledger`] checks each response when it arrives, as far as the stream alone allows it. With a [`Log`] of what has
//! happened, it also checks that no event is missing or wrong.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::ops::Range;

use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::mvccpb::{Event, KeyValue};

use crate::log::{Change, Log, Published};
use crate::watch::{WatchBatch, WatchChecker, WatchEvent};

/// Watch id of responses that concern no watcher, or all watchers.
pub const NOBODY: i64 = -1;

macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err(format!($($message)+));
        }
    };
}

/// Net changes that a watcher has received instead of events.
#[derive(Debug)]
pub struct Gap {
    /// The revisions that they stand for. Empty until the end mark.
    pub revisions: Range<i64>,
    /// The changes, as they arrived.
    pub events: Vec<Event>,
}

/// Responses to one watcher, on all streams that it was on.
#[derive(Debug, Default)]
pub struct Seen {
    /// The request that created the watcher.
    pub request: WatchCreateRequest,
    /// Revision in the header of the first created response.
    pub created_at: i64,
    /// The received events.
    pub events: Vec<Event>,
    /// Revisions in the headers of the responses with events.
    pub headers: Vec<i64>,
    /// Highest revision in a progress notification for this watcher or its stream, or 0.
    pub noted: i64,
    /// The gaps that have ended.
    pub gaps: Vec<Gap>,
    /// A gap on the current stream that has no end mark.
    pub open_gap: Option<Gap>,
    /// Cancellation, if any.
    pub cancel: Option<WatchResponse>,
    /// True if the client's request to cancel it was confirmed.
    is_confirmed: bool,
    /// Number of events in complete responses. The others arrived in fragments, of which the last one is missing.
    complete: usize,
    /// Lowest revision that a progress notification on the current stream may report.
    least_progress: i64,
}

impl Seen {
    /// Returns the first revision for which the watcher can receive events.
    pub fn start(&self) -> i64 {
        if self.request.start_revision == 0 {
            self.created_at + 1
        } else {
            self.request.start_revision
        }
    }

    /// Returns the revision of the last event, or 0.
    pub fn last(&self) -> i64 {
        self.events.last().map_or(0, revision_of)
    }

    /// Returns the revisions of the events.
    pub fn revisions(&self) -> Vec<i64> {
        self.events.iter().map(revision_of).collect()
    }

    /// Selects the events that this watcher must receive.
    pub fn owed(&self, all: &[Event]) -> Vec<Event> {
        let due = all
            .iter()
            .filter(|event| revision_of(event) >= self.start() && self.selects_event(event));
        let shown = due.map(|event| match self.request.prev_kv {
            true => event.clone(),
            false => Event {
                prev_kv: None,
                ..event.clone()
            },
        });
        shown.collect()
    }

    /// Returns the next revision that the watcher needs, as clients compute it.
    pub fn next(&self) -> i64 {
        let last_complete = self
            .events
            .iter()
            .take(self.complete)
            .next_back()
            .map_or(0, revision_of);
        self.start().max(last_complete + 1).max(self.noted + 1)
    }

    /// Returns whether a compaction has cancelled this watcher, although the last change of each key would have served it.
    pub fn is_canceled_needlessly(&self, log: &Log) -> bool {
        let Some(cancel) = self
            .cancel
            .as_ref()
            .filter(|cancel| cancel.compact_revision != 0)
        else {
            return false;
        };
        let is_served = match self.request.net_changes {
            true => self.open_gap.is_none(),
            false => !self.has_lost_events(log, self.next()..cancel.compact_revision),
        };
        // A start at the first revision is always cancelled.
        self.next() > 1 && is_served && log.skip_over_watcher(self.next()).is_none()
    }

    /// Returns whether compacting these revisions discards a change of the range, or a previous pair that was requested.
    pub fn has_lost_events(&self, log: &Log, revisions: Range<i64>) -> bool {
        let mut changed = BTreeSet::new();
        self.changes_in(log, revisions).any(|change| {
            change.after.is_none()
                || !changed.insert(&change.key)
                || self.request.prev_kv && change.before.is_some()
        })
    }

    /// Iterates over the changes of the range in some revisions, whatever the filters are.
    fn changes_in<'a>(
        &'a self,
        log: &'a Log,
        revisions: Range<i64>,
    ) -> impl Iterator<Item = &'a Change> {
        log.changes_from(revisions.start)
            .iter()
            .take_while(move |change| change.revision < revisions.end)
            .filter(|change| contains(&self.request, change.key.as_bytes()))
    }

    /// Checks that a gap was requested, that its parts are in order, and that only its end moves the position.
    fn take_gap(&mut self, response: &WatchResponse, header: i64) -> Result<(), String> {
        ensure!(self.request.net_changes, "a gap that was not requested");
        ensure!(
            response.events.is_empty() != (response.gap() == GapPart::Changes)
                && !response.fragment,
            "a malformed part of a gap: {response:?}"
        );

        match (response.gap(), self.open_gap.take()) {
            (GapPart::Begin, None) => {
                self.note(header, self.next() - 1)?;
                self.open_gap = Some(Gap {
                    revisions: header + 1..header + 1,
                    events: Vec::new(),
                });
            }
            (GapPart::Changes, Some(mut gap)) if header + 1 == gap.revisions.start => {
                gap.events.extend_from_slice(&response.events);
                self.open_gap = Some(gap);
            }
            (GapPart::End, Some(mut gap)) => {
                self.note(header, gap.revisions.start)?;
                gap.revisions.end = header + 1;
                self.gaps.push(gap);
            }
            (_, open) => return Err(format!("{response:?} doesn't continue the gap {open:?}")),
        }
        Ok(())
    }

    /// Checks that a gap has the last change of each key that the filters let pass, once, and nothing else.
    fn check_gap(&self, gap: &Gap, log: &Log) -> Result<(), String> {
        let revisions = &gap.revisions;
        ensure!(
            revisions.end <= log.revision,
            "the gap {revisions:?} ends beyond the log"
        );

        let mut last = BTreeMap::new();
        for change in self.changes_in(log, revisions.clone()) {
            last.insert(change.key.clone(), change);
        }
        last.retain(|key, change| selects(&self.request, key.as_bytes(), change.after.is_some()));

        for event in &gap.events {
            let Published {
                revision,
                key,
                after,
            } = Published::of_event(event)?;
            let is_last = last
                .remove(&key)
                .is_some_and(|change| change.revision == revision && change.after == after);
            ensure!(
                is_last && event.prev_kv.is_none(),
                "the gap {revisions:?} has a wrong change of {key} at {revision}"
            );
        }
        ensure!(
            last.is_empty(),
            "the gap {revisions:?} lacks {:?}",
            last.keys()
        );
        Ok(())
    }

    fn selects_event(&self, event: &Event) -> bool {
        event
            .kv
            .as_ref()
            .is_some_and(|kv| selects(&self.request, &kv.key, is_put(event)))
    }

    /// Checks that a progress notification is neither below a delivered event nor below `least`.
    fn note(&mut self, revision: i64, least: i64) -> Result<(), String> {
        ensure!(
            revision >= self.last(),
            "progress at {revision} after an event at {}",
            self.last()
        );
        ensure!(
            revision >= least,
            "progress at {revision}, below the start at {least}"
        );
        ensure!(
            self.open_gap.is_none() || revision <= self.noted,
            "progress at {revision} passes an unfinished gap"
        );
        self.noted = self.noted.max(revision);
        Ok(())
    }

    /// Checks that events are in order, in whole revisions, as requested, and not covered by earlier progress.
    fn take(&mut self, response: &WatchResponse, header: i64) -> Result<(), String> {
        ensure!(
            !response.fragment || self.request.fragment,
            "a fragment that was not requested"
        );
        ensure!(self.open_gap.is_none(), "events within a gap");

        for event in &response.events {
            self.check_next_event(event, header)?;
            self.events.push(event.clone());
        }

        self.headers.push(header);
        if !response.fragment {
            self.complete = self.events.len();
        }
        Ok(())
    }

    /// Checks that an event may follow the earlier ones, in a response whose header has this revision.
    fn check_next_event(&self, event: &Event, header: i64) -> Result<(), String> {
        let revision = revision_of(event);
        let before = self.last();
        let may_be_same = self.events.len() > self.complete;
        ensure!(
            revision > before || may_be_same && revision == before,
            "revision {revision} after {before}"
        );

        ensure!(
            revision >= self.start(),
            "revision {revision}, below the start at {}",
            self.start()
        );
        ensure!(
            revision > self.noted,
            "revision {revision} after progress at {}",
            self.noted
        );
        ensure!(
            revision <= header,
            "a header at {header} with an event at {revision}"
        );

        ensure!(
            self.selects_event(event),
            "{event:?} for {:?}",
            self.request
        );
        self.check_pairs(event)
    }

    fn check_pairs(&self, event: &Event) -> Result<(), String> {
        let kv = event.kv.as_ref().ok_or("an event without a pair")?;
        let tombstone = || KeyValue {
            key: kv.key.clone(),
            mod_revision: kv.mod_revision,
            ..KeyValue::default()
        };
        ensure!(
            is_put(event) || *kv == tombstone(),
            "a delete with more than key and revision: {event:?}"
        );
        let is_creation = is_put(event) && kv.create_revision == kv.mod_revision;
        // A key that is created and deleted in one revision has no previous pair.
        let may_be_new = || {
            let mut same_revision = self
                .events
                .iter()
                .rev()
                .take_while(|seen| revision_of(seen) == kv.mod_revision);
            !selects(&self.request, &kv.key, true)
                || same_revision.any(|seen| seen.kv.as_ref().is_some_and(|p| p.key == kv.key))
        };
        let is_right = match self.request.prev_kv && !is_creation {
            true => event.prev_kv.is_some() || !is_put(event) && may_be_new(),
            false => event.prev_kv.is_none(),
        };
        ensure!(is_right, "wrong previous pair of {event:?}");
        Ok(())
    }

    /// Compares the events with the log, and checks a cancellation by compaction.
    fn check(&self, log: &Log, is_settled: bool) -> Result<(), String> {
        for gap in &self.gaps {
            self.check_gap(gap, log)?;
        }

        let later = log.changes_from(self.start()).iter();
        let due = later
            .filter(|change| {
                !self
                    .gaps
                    .iter()
                    .any(|gap| gap.revisions.contains(&change.revision))
            })
            .filter(|change| selects(&self.request, change.key.as_bytes(), change.after.is_some()));
        let mut checker = WatchChecker::new(due, self.request.prev_kv);

        let complete = self
            .events
            .get(..self.complete)
            .ok_or("more complete events than events")?;
        if let Some(last) = complete.last() {
            let events = complete
                .iter()
                .map(|event| WatchEvent::of(event, self.request.prev_kv));
            checker.check_batch(&WatchBatch {
                revision: revision_of(last),
                events: events.collect::<Result<_, _>>()?,
            })?;
        }
        checker.check_progress(self.noted, "a progress notification")?;

        match &self.cancel {
            None if is_settled && self.open_gap.is_some() => Err("a gap has no end".to_owned()),
            None if is_settled => checker.check_progress(log.revision, "the settled stream"),
            Some(cancel) if cancel.compact_revision != 0 => self.check_compaction(cancel, log),
            _ => Ok(()),
        }
    }

    /// Checks that a compaction justifies the cancellation of this watcher.
    fn check_compaction(&self, cancel: &WatchResponse, log: &Log) -> Result<(), String> {
        let at = cancel.compact_revision;
        let next = self.next();

        ensure!(
            log.may_begin_at(at) || log.skip_over_watcher(next) == Some(at),
            "cancelled by a compaction at {at} that never happened"
        );
        ensure!(
            next < at,
            "cancelled by a compaction at {at}, but it needed only {next}"
        );
        ensure!(
            cancel.cancel_reason.is_empty(),
            "a compaction with a reason: {cancel:?}"
        );
        Ok(())
    }
}

/// Responses of one client, on one stream after another.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The watchers of the current stream by id, including cancelled ones.
    pub watchers: BTreeMap<i64, Seen>,
    /// Number of fragments that were not the last of their response.
    pub fragments: usize,
    /// Number of refused requests to create a watcher.
    pub refused: usize,
    /// Requests without a response, each with the watcher that it resumes. Responses arrive in the same order.
    creates: VecDeque<(WatchCreateRequest, Option<Seen>)>,
    /// Cancelled watchers whose id was used again, or that were on an earlier stream.
    ended: Vec<Seen>,
    /// Watcher with an incomplete fragmented response.
    fragment_of: Option<i64>,
}

impl Ledger {
    /// Records a request to create a watcher.
    pub fn requested(&mut self, request: WatchCreateRequest) {
        self.creates.push_back((request, None));
    }

    /// Returns whether a request to create a watcher has no response yet.
    pub fn is_creating(&self) -> bool {
        !self.creates.is_empty()
    }

    /// Iterates over the watchers of the current stream that were not cancelled, with their ids.
    pub fn live(&self) -> impl Iterator<Item = (i64, &Seen)> {
        self.watchers
            .iter()
            .filter(|(_, seen)| seen.cancel.is_none())
            .map(|(id, seen)| (*id, seen))
    }

    /// Iterates over all watchers that were ever created.
    pub fn all(&self) -> impl Iterator<Item = &Seen> {
        let resuming = self.creates.iter().filter_map(|(_, seen)| seen.as_ref());
        self.ended
            .iter()
            .chain(self.watchers.values())
            .chain(resuming)
    }

    /// Counts the events of all watchers.
    pub fn events(&self) -> usize {
        self.all().map(|seen| seen.events.len()).sum()
    }

    /// Records that the stream has broken. Returns the requests to send on the next one, which are already recorded.
    pub fn resume(&mut self) -> Vec<WatchCreateRequest> {
        self.fragment_of = None;
        let pending = mem::take(&mut self.creates);
        for mut seen in mem::take(&mut self.watchers).into_values() {
            if seen.cancel.is_some() {
                self.ended.push(seen);
                continue;
            }
            seen.events.truncate(seen.complete);
            seen.open_gap = None;
            let request = WatchCreateRequest {
                start_revision: seen.next(),
                ..seen.request.clone()
            };
            self.creates.push_back((request, Some(seen)));
        }
        self.creates.extend(pending);
        self.creates
            .iter_mut()
            .for_each(|(request, _)| request.watch_id = 0);
        self.creates
            .iter()
            .map(|(request, _)| request.clone())
            .collect()
    }

    /// Checks and records a response.
    ///
    /// # Errors
    /// Description of the violation.
    pub fn took(&mut self, response: &WatchResponse) -> Result<(), String> {
        let header = response
            .header
            .ok_or("a response without a header")?
            .revision;
        let id = response.watch_id;
        let has_events = !response.events.is_empty();

        if let Some(open) = self.fragment_of {
            ensure!(
                open == id && has_events,
                "{response:?} between fragments of {open}"
            );
        }
        ensure!(
            !(has_events && (response.created || response.canceled)),
            "unexpected events in {response:?}"
        );

        if response.created {
            return self.created(response, header);
        }
        if id == NOBODY && !has_events && !response.canceled {
            for seen in self.watchers.values_mut() {
                if seen.cancel.is_none() {
                    // The response to a request may report the revision just before the start.
                    seen.note(header, seen.next() - 1)?;
                }
            }
            return Ok(());
        }

        // The client's request gets a response even if the server has cancelled the watcher before.
        let confirms = response.canceled
            && response.compact_revision == 0
            && response.cancel_reason.is_empty();
        let seen = match self.watchers.get_mut(&id) {
            Some(seen) if seen.cancel.is_none() || (confirms && !seen.is_confirmed) => seen,
            _ => return Err(format!("{response:?} for an unknown or cancelled watcher")),
        };

        if response.canceled {
            seen.is_confirmed = confirms;
            seen.cancel.get_or_insert_with(|| response.clone());
            Ok(())
        } else if response.gap() != GapPart::None {
            seen.take_gap(response, header)
        } else if has_events {
            self.fragment_of = response.fragment.then_some(id);
            self.fragments += usize::from(response.fragment);
            seen.take(response, header)
        } else {
            ensure!(
                seen.request.progress_notify,
                "unexpected progress notification for watcher {id}"
            );
            seen.note(header, seen.least_progress)
        }
    }

    fn created(&mut self, response: &WatchResponse, header: i64) -> Result<(), String> {
        let (request, resumed) = self
            .creates
            .pop_front()
            .ok_or("a created response without a request")?;
        let id = response.watch_id;
        if response.canceled {
            ensure!(id == NOBODY, "a refusal must not have the id of a watcher");
            ensure!(
                resumed.is_none(),
                "a resumed watcher was refused: {response:?}"
            );
            self.refused += 1;
            return Ok(());
        }

        // Without a start revision, events up to the created revision are not expected.
        let least_progress = if request.start_revision == 0 {
            header
        } else {
            request.start_revision
        };
        let mut seen = resumed.unwrap_or(Seen {
            request,
            created_at: header,
            ..Seen::default()
        });
        seen.least_progress = least_progress;

        if let Some(before) = self.watchers.insert(id, seen) {
            ensure!(before.cancel.is_some(), "id {id} was in use");
            self.ended.push(before);
        }
        Ok(())
    }

    /// Compares all watchers with the log. `is_settled`: the store is idle, and the stream was read to its end.
    ///
    /// # Errors
    /// Description of the first violation.
    pub fn check(&self, log: &Log, is_settled: bool) -> Result<(), String> {
        self.all().try_for_each(|seen| {
            seen.check(log, is_settled)
                .map_err(|error| format!("{error}, for {:?}", seen.request))
        })
    }
}

/// Returns whether a change matches the range and the filters of a watcher.
pub fn selects(request: &WatchCreateRequest, key: &[u8], is_put: bool) -> bool {
    contains(request, key) && !request.filters.contains(&i32::from(!is_put))
}

fn contains(request: &WatchCreateRequest, key: &[u8]) -> bool {
    let least: &[u8] = if request.key.is_empty() {
        &[0]
    } else {
        &request.key
    };
    match &request.range_end[..] {
        [] => key == least,
        [0] => key >= least,
        end => key >= least && key < end,
    }
}

/// Returns the revision of an event, or 0 if it has no pair.
pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Returns whether an event is a put.
pub fn is_put(event: &Event) -> bool {
    event.r#type == i32::from(EventType::Put)
}

#[cfg(test)]
#[path = "ledger_tests.rs"]
mod tests;
