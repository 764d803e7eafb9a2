use stentor_conventions::invariant;
use stentor_conventions::invariants::Violation;
use stentor_mvcc::Record;
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;

use crate::collections::span::Span;
use crate::engine::{FanOut, SentEvents};

/// Identifies a watcher within its stream. Unlike watch ids, keys are never reused: a slot's generation grows with each
/// use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct WatcherKey {
    pub(crate) slot: u32,
    pub(crate) generation: u32,
}

/// State of a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncState {
    /// Advances together with the other synced watchers.
    Synced,
    /// Synced, but starts at a future revision.
    Future,
    /// Synced, with undelivered events in the current batch.
    Victim,
    /// Catches up from history with its own cursor.
    Unsynced,
}

/// The kinds of change that a watcher is matched against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interest {
    Both,
    Puts,
    Deletes,
    /// None at the moment: it is unsynced, or starts in the future.
    Nothing,
}

/// A progress notification that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notification {
    None,
    /// Only if no event is sent first.
    IfIdle,
    Always,
}

/// Where the delivery to a watcher starts or continues.
#[derive(Clone, Copy)]
pub(crate) struct StartPosition {
    /// The first revision that the watcher needs.
    pub(crate) from: Revision,
    /// The lowest revision that a progress notification may report to the watcher.
    pub(crate) min_progress_revision: Revision,
}

impl StartPosition {
    /// Returns the position for the start revision of a create request, in which zero means "after `current`".
    pub(crate) fn requested(start_revision: Revision, current: Revision) -> StartPosition {
        if start_revision != Revision::ZERO {
            return StartPosition::at(start_revision);
        }
        StartPosition {
            from: current.next(),
            min_progress_revision: current,
        }
    }

    /// Returns the position of a watcher that starts at `from`, and must get no progress notification below it.
    pub(crate) fn at(from: Revision) -> StartPosition {
        StartPosition {
            from,
            min_progress_revision: from,
        }
    }

    /// Returns the position of a watcher that has received everything below `from`.
    pub(crate) fn continuing_at(from: Revision) -> StartPosition {
        StartPosition {
            from,
            min_progress_revision: from.previous(),
        }
    }
}

/// A watcher. There may be a million of them, so state that only few watchers need is stored elsewhere.
pub(crate) struct Watcher {
    pub(crate) id: i64,
    pub(crate) span: Span,
    /// The cursor: the next revision it needs. It never moves back.
    from: Revision,
    /// Events and bytes sent. Allocated with the first event.
    sent: Option<Box<SentEvents>>,
    pub(crate) options: WatcherOptions,
    pub(crate) state: SyncState,
    pub(crate) notification: Notification,
    /// True if an event was sent since the last tick.
    pub(crate) active: bool,
    /// The next slot in the ring of watchers with the same range and filters.
    pub(crate) next: u32,
}

impl Watcher {
    /// Creates a synced watcher that starts at `from`.
    pub(crate) fn new(id: i64, span: Span, from: Revision, options: WatcherOptions) -> Watcher {
        Watcher {
            id,
            span,
            from,
            sent: None,
            options,
            state: SyncState::Synced,
            notification: Notification::None,
            active: false,
            next: 0,
        }
    }

    /// Returns the cursor: the next revision it needs.
    pub(crate) fn from(&self) -> Revision {
        self.from
    }

    /// Moves the cursor to `next`. The watcher must have received all of its events below that revision.
    pub(crate) fn advance_to(&mut self, next: Revision) -> Result<(), Violation> {
        invariant!(
            next >= self.from,
            "the cursor of watcher {} moves back from {} to {next}",
            self.id,
            self.from
        )?;
        self.from = next;
        Ok(())
    }

    /// Moves the cursor past a revision that a relay's source has named, unless it is past that revision already.
    pub(crate) fn advance_past(&mut self, revision: Revision) {
        self.from = self.from.max(revision.next());
    }

    /// Returns whether a change is in its range and passes its filters.
    pub(crate) fn wants(&self, record: &Record) -> bool {
        self.span.contains(record.key()) && self.options.allows(record)
    }

    /// Returns the kinds of change it has to be matched against in its current state.
    pub(crate) fn interest(&self) -> Interest {
        match self.state {
            SyncState::Future | SyncState::Unsynced => Interest::Nothing,
            _ if self.options.has(WatcherOptions::NO_DELETE) => Interest::Puts,
            _ if self.options.has(WatcherOptions::NO_PUT) => Interest::Deletes,
            SyncState::Synced | SyncState::Victim => Interest::Both,
        }
    }

    /// Returns a request for the events from its cursor on.
    pub(crate) fn request(&self) -> WatchCreateRequest {
        let mut filters = Vec::new();
        if self.options.has(WatcherOptions::NO_PUT) {
            filters.push(FilterType::Noput as i32);
        }
        if self.options.has(WatcherOptions::NO_DELETE) {
            filters.push(FilterType::Nodelete as i32);
        }

        let (key, range_end) = self.span.range().to_wire();
        WatchCreateRequest {
            key,
            range_end,
            start_revision: self.from.get(),
            filters,
            prev_kv: self.options.prev_kv(),
            ..Default::default()
        }
    }

    /// Records that events were sent.
    pub(crate) fn count(&mut self, events: u64, bytes: u64) {
        self.active = true;
        let sent = self.sent.get_or_insert_default();
        sent.events += events;
        sent.bytes += bytes;
    }

    /// Returns the events and bytes sent so far.
    pub(crate) fn sent(&self) -> SentEvents {
        self.sent.as_deref().copied().unwrap_or_default()
    }
}

/// The options of a create request as bit flags.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct WatcherOptions(u8);

impl WatcherOptions {
    const PREV_KV: u8 = 1;
    const FRAGMENT: u8 = 2;
    const PROGRESS_NOTIFY: u8 = 4;
    const NO_PUT: u8 = 8;
    const NO_DELETE: u8 = 16;
    const NET_CHANGES: u8 = 32;

    pub(crate) fn of(request: &WatchCreateRequest) -> WatcherOptions {
        let no_put = request.filters.contains(&(FilterType::Noput as i32));
        let no_delete = request.filters.contains(&(FilterType::Nodelete as i32));
        let flags = [
            (request.prev_kv, WatcherOptions::PREV_KV),
            (request.fragment, WatcherOptions::FRAGMENT),
            (request.progress_notify, WatcherOptions::PROGRESS_NOTIFY),
            (request.net_changes, WatcherOptions::NET_CHANGES),
            (no_put, WatcherOptions::NO_PUT),
            (no_delete, WatcherOptions::NO_DELETE),
        ];

        let mut bits = 0;
        for (is_set, flag) in flags {
            if is_set {
                bits |= flag;
            }
        }
        WatcherOptions(bits)
    }

    fn has(self, flag: u8) -> bool {
        self.0 & flag != 0
    }

    pub(crate) fn prev_kv(self) -> bool {
        self.has(WatcherOptions::PREV_KV)
    }

    pub(crate) fn fragment(self) -> bool {
        self.has(WatcherOptions::FRAGMENT)
    }

    pub(crate) fn progress_notify(self) -> bool {
        self.has(WatcherOptions::PROGRESS_NOTIFY)
    }

    pub(crate) fn net_changes(self) -> bool {
        self.has(WatcherOptions::NET_CHANGES)
    }

    /// Only the options that affect the content of a response.
    pub(crate) fn of_content(self) -> WatcherOptions {
        WatcherOptions(
            self.0
                & !(WatcherOptions::FRAGMENT
                    | WatcherOptions::PROGRESS_NOTIFY
                    | WatcherOptions::NET_CHANGES),
        )
    }

    /// Returns whether the filters exclude every event.
    pub(crate) fn excludes_all_events(self) -> bool {
        self.has(WatcherOptions::NO_PUT) && self.has(WatcherOptions::NO_DELETE)
    }

    /// Returns the events that a change causes for one watcher.
    pub(crate) fn fan_out(self) -> FanOut {
        FanOut {
            puts: u64::from(!self.has(WatcherOptions::NO_PUT)),
            deletes: u64::from(!self.has(WatcherOptions::NO_DELETE)),
        }
    }

    /// Returns whether the filters `NOPUT` and `NODELETE` allow the event of a change.
    pub(crate) fn allows(self, record: &Record) -> bool {
        let excluding_filter = if record.is_delete() {
            WatcherOptions::NO_DELETE
        } else {
            WatcherOptions::NO_PUT
        };
        !self.has(excluding_filter)
    }
}
