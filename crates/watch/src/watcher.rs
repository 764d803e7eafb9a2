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

/// A watcher. There may be a million of them, so state that only few watchers need is stored elsewhere.
pub(crate) struct Watcher {
    pub(crate) id: i64,
    pub(crate) span: Span,
    /// The cursor: the next revision it needs.
    pub(crate) from: Revision,
    /// Events and bytes sent. Allocated with the first event.
    sent: Option<Box<SentEvents>>,
    pub(crate) options: Options,
    pub(crate) state: SyncState,
    pub(crate) notification: Notification,
    /// True if an event was sent since the last tick.
    pub(crate) active: bool,
    /// The next slot in the ring of watchers with the same range and filters.
    pub(crate) next: u32,
}

impl Watcher {
    /// Creates a synced watcher that starts at `from`.
    pub(crate) fn new(id: i64, span: Span, from: Revision, options: Options) -> Watcher {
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

    /// Returns the kinds of change it has to be matched against in its current state.
    pub(crate) fn interest(&self) -> Interest {
        match self.state {
            SyncState::Future | SyncState::Unsynced => Interest::Nothing,
            _ if self.options.has(Options::NO_DELETE) => Interest::Puts,
            _ if self.options.has(Options::NO_PUT) => Interest::Deletes,
            SyncState::Synced | SyncState::Victim => Interest::Both,
        }
    }

    /// Returns a request for the events from its cursor on.
    pub(crate) fn request(&self) -> WatchCreateRequest {
        let (key, range_end) = self.span.range().to_wire();
        let filters = [
            (Options::NO_PUT, FilterType::Noput),
            (Options::NO_DELETE, FilterType::Nodelete),
        ];
        let filters = filters
            .iter()
            .filter(|(flag, _)| self.options.has(*flag))
            .map(|(_, f)| *f as i32)
            .collect();
        let start_revision = self.from.get();
        let prev_kv = self.options.prev_kv();
        WatchCreateRequest {
            key,
            range_end,
            start_revision,
            filters,
            prev_kv,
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
pub(crate) struct Options(u8);

impl Options {
    const PREV_KV: u8 = 1;
    const FRAGMENT: u8 = 2;
    const PROGRESS_NOTIFY: u8 = 4;
    const NO_PUT: u8 = 8;
    const NO_DELETE: u8 = 16;
    const NET_CHANGES: u8 = 32;

    pub(crate) fn of(request: &WatchCreateRequest) -> Options {
        let has = |filter: FilterType| request.filters.contains(&(filter as i32));
        let flags = [
            (request.prev_kv, Options::PREV_KV),
            (request.fragment, Options::FRAGMENT),
            (request.progress_notify, Options::PROGRESS_NOTIFY),
            (request.net_changes, Options::NET_CHANGES),
            (has(FilterType::Noput), Options::NO_PUT),
            (has(FilterType::Nodelete), Options::NO_DELETE),
        ];
        Options(
            flags
                .iter()
                .filter(|(is_set, _)| *is_set)
                .map(|(_, flag)| flag)
                .sum(),
        )
    }

    fn has(self, flag: u8) -> bool {
        self.0 & flag != 0
    }

    pub(crate) fn prev_kv(self) -> bool {
        self.has(Options::PREV_KV)
    }

    pub(crate) fn fragment(self) -> bool {
        self.has(Options::FRAGMENT)
    }

    pub(crate) fn progress_notify(self) -> bool {
        self.has(Options::PROGRESS_NOTIFY)
    }

    pub(crate) fn net_changes(self) -> bool {
        self.has(Options::NET_CHANGES)
    }

    /// Only the options that affect the content of a response.
    pub(crate) fn of_content(self) -> Options {
        Options(self.0 & !(Options::FRAGMENT | Options::PROGRESS_NOTIFY | Options::NET_CHANGES))
    }

    /// Returns whether the filters exclude every event.
    pub(crate) fn exclude_everything(self) -> bool {
        self.has(Options::NO_PUT) && self.has(Options::NO_DELETE)
    }

    /// Returns the events that a change causes for one watcher.
    pub(crate) fn fan_out(self) -> FanOut {
        FanOut {
            puts: u64::from(!self.has(Options::NO_PUT)),
            deletes: u64::from(!self.has(Options::NO_DELETE)),
        }
    }

    /// Returns whether the filters let a change pass.
    pub(crate) fn pass(self, record: &Record) -> bool {
        !self.has(if record.is_delete() {
            Options::NO_DELETE
        } else {
            Options::NO_PUT
        })
    }
}
