//! Computes the expected events of a watcher from its request and the history.

use bytes::Bytes;
use stentor_checks::ledger::{is_put, revision_of, selects};
use stentor_harness::programs::Version;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::mvccpb::Event;

use super::coverage::Coverage;
use super::differences::{ExpectedEvent, may_miss};

/// An active watcher of a run.
pub(crate) struct WatcherModel {
    /// Index of its stream.
    pub(crate) stream: usize,
    /// Id of the watcher on the stream.
    pub(crate) id: i64,
    /// First revision that it must receive.
    pub(crate) start: i64,
    /// The compacted revision when it was created.
    pub(crate) compacted_at_create: i64,
    /// True if it started in the past and may not have caught up: a compaction may overtake it on one server only.
    pub(crate) behind: bool,
    /// Expected events so far.
    pub(crate) expected: Vec<Event>,
    /// For each side, the number of compared expected events and received events.
    pub(crate) checked: [(usize, usize); 2],
    /// For each server, omitted events that are excusable. They may still arrive.
    pub(crate) excused: [Vec<usize>; 2],
    /// For each expected event, whether its key changes again in the same revision.
    changed_again: Vec<bool>,
    create: WatchCreateRequest,
    /// The store's revision when it was created.
    pub(crate) created_at: i64,
    /// Number of history entries included in `expected`.
    covered: usize,
}

impl WatcherModel {
    /// Creates a watcher with this id at this revision of the store.
    pub(crate) fn new(
        stream: usize,
        id: i64,
        mut create: WatchCreateRequest,
        revision: i64,
        compacted: i64,
    ) -> WatcherModel {
        // An empty key means a single zero byte.
        if create.key.is_empty() {
            create.key = Bytes::from_static(b"\0");
        }
        let start = if create.start_revision == 0 {
            revision + 1
        } else {
            create.start_revision
        };

        WatcherModel {
            stream,
            id,
            start,
            compacted_at_create: compacted,
            behind: start <= revision,
            expected: Vec::new(),
            checked: [(0, 0); 2],
            excused: [Vec::new(), Vec::new()],
            changed_again: Vec::new(),
            create,
            created_at: revision,
            covered: 0,
        }
    }

    /// Returns whether the watcher's start revision is still in the future. etcd reports no progress on its stream
    /// until then.
    pub(crate) fn waits(&self, revision: i64) -> bool {
        self.create.start_revision > revision
    }

    /// Adds new expected events from history, and counts their kinds.
    pub(crate) fn extend(&mut self, history: &[Event], coverage: &mut Coverage) {
        for (at, event) in history.iter().enumerate().skip(self.covered) {
            if self.matches(event) {
                let mut later = history
                    .iter()
                    .skip(at + 1)
                    .take_while(|e| revision_of(e) == revision_of(event));
                let key = event.kv.as_ref().map(|pair| &pair.key);
                self.changed_again
                    .push(later.any(|later| later.kv.as_ref().map(|pair| &pair.key) == key));

                let mut event = event.clone();
                if !self.create.prev_kv {
                    event.prev_kv = None;
                }
                self.count(&event, coverage);
                self.expected.push(event);
            }
        }
        self.covered = history.len();
    }

    fn count(&self, event: &Event, coverage: &mut Coverage) {
        coverage.add(if is_put(event) {
            "event put"
        } else {
            "event delete"
        });
        if event.prev_kv.is_some() {
            coverage.add("event with prev_kv");
        }
        if revision_of(event) <= self.created_at {
            coverage.add("event replayed");
        }
        if revision_of(event) == self.compacted_at_create {
            coverage.add("event replayed at the compacted revision");
        }
    }

    fn matches(&self, event: &Event) -> bool {
        let is_selected = event
            .kv
            .as_ref()
            .is_some_and(|pair| selects(&self.create, &pair.key, is_put(event)));
        is_selected && revision_of(event) >= self.start
    }

    /// Returns an expected event for a server that has compacted this far.
    pub(crate) fn replay(&self, at: usize, compacted: i64) -> Option<ExpectedEvent<'_>> {
        let expected = self.expected.get(at)?;
        let changed_again = self.changed_again.get(at).copied().unwrap_or_default();
        Some(ExpectedEvent {
            expected,
            changed_again,
            compacted_at_create: self.compacted_at_create,
            compacted,
        })
    }

    /// Returns the last revision with events that this server must still send, and their number.
    pub(crate) fn awaited(
        &self,
        side: usize,
        server: Version,
        compacted: i64,
    ) -> Option<(i64, usize)> {
        let (due, _) = self.checked[side];
        let mut certain = (due..self.expected.len())
            .rev()
            .filter(|&at| !self.may_be_omitted(at, server, compacted))
            .map(|at| revision_of(&self.expected[at]));

        let last = certain.next()?;
        let others = certain.take_while(|&revision| revision == last).count();
        Some((last, 1 + others))
    }

    /// Returns whether a known difference permits this server to omit the expected event with this index.
    fn may_be_omitted(&self, at: usize, server: Version, compacted: i64) -> bool {
        self.replay(at, compacted)
            .is_some_and(|replay| may_miss(server, &replay).is_some())
    }

    /// Returns the minimum number of events at or below a revision that this server must have sent, given its compacted
    /// revision.
    pub(crate) fn due_by(&self, revision: i64, server: Version, compacted: i64) -> usize {
        let due = self
            .expected
            .partition_point(|event| revision_of(event) <= revision);
        (0..due)
            .filter(|&at| !self.may_be_omitted(at, server, compacted))
            .count()
    }

    /// Returns the requested key and range end.
    pub(crate) fn range(&self) -> (&Bytes, &Bytes) {
        (&self.create.key, &self.create.range_end)
    }

    /// Describes the watcher.
    pub(crate) fn show(&self) -> String {
        format!(
            "watcher {} of stream {}, {:?}, from revision {}",
            self.id, self.stream, self.create, self.start
        )
    }
}
