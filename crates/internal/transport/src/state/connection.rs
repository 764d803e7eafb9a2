//! State of a connection that is shared by its byte stream and its requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use stentor_conventions::allowance::Share;
use tokio::sync::Notify;

use super::unread::UnreadFrames;
use crate::budget::MemoryAccount;

/// Progress of the handshake, the open requests and the memory of a connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionState {
    established: AtomicBool,
    used: AtomicBool,
    has_read: AtomicBool,
    wants_wide_window: AtomicBool,
    open: AtomicUsize,
    /// Number of the open requests whose bodies have stalled.
    stalled: AtomicUsize,
    /// Wrapping count of the polls of the HTTP library.
    pub(crate) polls: AtomicUsize,
    pub(crate) unread: UnreadFrames,
    /// Notified when there is no memory for what the waiting uploads have sent.
    pub(crate) refuse_uploads: Notify,
    pub(crate) account: MemoryAccount,
    /// The connection's share of the server's limit on streaming calls.
    streams: Share,
}

impl ConnectionState {
    pub(crate) fn new(account: MemoryAccount, streams: Share) -> ConnectionState {
        ConnectionState {
            established: AtomicBool::new(false),
            used: AtomicBool::new(false),
            has_read: AtomicBool::new(false),
            wants_wide_window: AtomicBool::new(false),
            open: AtomicUsize::new(0),
            stalled: AtomicUsize::new(0),
            polls: AtomicUsize::new(0),
            unread: UnreadFrames::default(),
            refuse_uploads: Notify::new(),
            account,
            streams,
        }
    }

    pub(crate) fn set_established(&self) {
        self.established.store(true, Relaxed);
    }

    pub(crate) fn is_established(&self) -> bool {
        self.established.load(Relaxed)
    }

    pub(crate) fn set_has_read(&self) {
        self.has_read.store(true, Relaxed);
    }

    /// Returns whether bytes have arrived since the last call.
    pub(crate) fn take_has_read(&self) -> bool {
        self.has_read.swap(false, Relaxed)
    }

    /// Asks for a wide flow control window, for an upload that exceeds the narrow one and got its memory without
    /// waiting.
    pub(crate) fn request_wide_window(&self) {
        self.wants_wide_window.store(true, Relaxed);
    }

    /// Returns whether a wide window was requested since the last call.
    pub(crate) fn take_wide_window_request(&self) -> bool {
        self.wants_wide_window.swap(false, Relaxed)
    }

    /// Returns whether the connection has had a request.
    pub(crate) fn is_used(&self) -> bool {
        self.used.load(Relaxed)
    }

    /// Returns the number of unfinished requests.
    pub(crate) fn open_streams(&self) -> usize {
        self.open.load(Relaxed)
    }

    /// Returns whether there are unfinished requests other than those whose bodies have stalled.
    pub(crate) fn is_busy(&self) -> bool {
        self.open_streams() > self.stalled.load(Relaxed)
    }
}

/// Counts an open request as stalled until it is dropped.
pub(crate) struct StalledRequest<'a>(&'a ConnectionState);

impl<'a> StalledRequest<'a> {
    pub(crate) fn new(state: &'a ConnectionState) -> Self {
        state.stalled.fetch_add(1, Relaxed);
        StalledRequest(state)
    }
}

impl Drop for StalledRequest<'_> {
    fn drop(&mut self) {
        self.0.stalled.fetch_sub(1, Relaxed);
    }
}

/// Counts a request as open until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenRequest {
    connection: Arc<ConnectionState>,
    is_stream: bool,
}

impl OpenRequest {
    pub(crate) fn new(state: &Arc<ConnectionState>) -> Self {
        state.used.store(true, Relaxed);
        state.open.fetch_add(1, Relaxed);
        OpenRequest {
            connection: Arc::clone(state),
            is_stream: false,
        }
    }

    pub(crate) fn account(&self) -> &MemoryAccount {
        &self.connection.account
    }

    /// Counts the request against the limit of streams, since no budget covers an idle one. Returns false if there is
    /// no room.
    pub(crate) fn try_count_as_stream(&mut self) -> bool {
        self.is_stream = self.connection.streams.try_take(1);
        self.is_stream
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.connection.open.fetch_sub(1, Relaxed);
        if self.is_stream {
            self.connection.streams.give_back(1);
        }
    }
}
