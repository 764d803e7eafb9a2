//! The flow control window of a connection's streams.
//!
//! A wide window lets a distant client send a whole request in one round trip. A narrow one lets many
//! uploads wait in little memory. So **a connection's window is wide while it uploads and memory is
//! plentiful**, and narrow otherwise.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use h2::{FlowControl, RecvStream};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};

use super::H2Connection;
use crate::call::service::ConnectedClient;

/// Time after the start of an upload for which the window stays wide. After a longer pause, TCP starts
/// slowly again (RFC 5681, section 4.1), and the window widens before it becomes the limit.
const WIDE_TIME: Duration = Duration::from_secs(5);

/// Chooses the window of a connection, and tells the client.
pub(super) struct Window {
    client: Arc<ConnectedClient>,
    /// Present while the window should be wide.
    grant: Option<WideWindowGrant>,
    announced: AnnouncedWindow,
    long_streams: Arc<LongStreams>,
}

/// The right to a wide window.
struct WideWindowGrant {
    permit: OwnedSemaphorePermit,
    expiry: Pin<Box<Sleep>>,
}

/// The window that the client was told.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AnnouncedWindow {
    Narrow,
    Wide,
    /// Narrow, but the client may not know yet.
    Narrowing,
}

impl Window {
    pub(super) fn new(client: Arc<ConnectedClient>) -> Window {
        let long_streams = LongStreams {
            min_bytes: client.server.settings.stream_window_bytes.into(),
            by_id: Mutex::default(),
        };
        Window {
            client,
            grant: None,
            announced: AnnouncedWindow::Narrow,
            long_streams: Arc::new(long_streams),
        }
    }

    pub(super) fn long_streams(&self) -> Arc<LongStreams> {
        self.long_streams.clone()
    }

    /// Changes the window if necessary. Call it after each poll of `h2`. Uploads needn't wake the
    /// connection for this: the window matters only while their data flows, which wakes it anyway.
    pub(super) fn adjust(&mut self, h2: &mut H2Connection, cx: &mut Context<'_>) {
        self.grant = self.next_grant(cx);

        let settings = &self.client.server.settings;
        let (next, bytes) = match (self.announced, &self.grant) {
            (AnnouncedWindow::Narrow, None) | (AnnouncedWindow::Wide, Some(_)) => return,
            (_, Some(_)) => (AnnouncedWindow::Wide, settings.wide_window_bytes()),
            (AnnouncedWindow::Wide, None) => {
                (AnnouncedWindow::Narrowing, settings.stream_window_bytes)
            }
            // Repeat the setting to learn whether it is in force: h2 accepts that only after the client's
            // acknowledgement.
            (AnnouncedWindow::Narrowing, None) => {
                (AnnouncedWindow::Narrow, settings.stream_window_bytes)
            }
        };
        if h2.set_initial_window_size(bytes).is_err() {
            // The client has yet to acknowledge the last setting.
            return;
        }

        self.announced = next;
        let unread = &self.client.connection.unread;
        unread.set_wide(next != AnnouncedWindow::Narrow);
        if next == AnnouncedWindow::Narrow {
            self.long_streams.update_windows();
        }

        // h2 sends the setting when it is polled next.
        cx.waker().wake_by_ref();
    }

    /// Returns the connection's right to a wide window: renewed if an upload asked for it, and `None` if it has expired
    /// or memory is short.
    fn next_grant(&mut self, cx: &mut Context<'_>) -> Option<WideWindowGrant> {
        let current = self.grant.take();
        let state = &self.client.connection;
        let is_requested = state.take_wide_window_request();
        if state.unread.parked_uploads() > 0 || !state.account.has_plenty() {
            return None;
        }

        let mut grant = if is_requested {
            let permit = match current {
                Some(grant) => grant.permit,
                None => self.client.server.wide_window_permit()?,
            };
            let expiry = Box::pin(sleep(WIDE_TIME));
            WideWindowGrant { permit, expiry }
        } else {
            current?
        };

        let has_expired = grant.expiry.as_mut().poll(cx).is_ready();
        if has_expired { None } else { Some(grant) }
    }
}

/// The open streams from which at least one narrow window of bytes was read.
///
/// h2 sends a WINDOW_UPDATE only once a large part of the window was read, and doesn't check again when the window
/// shrinks. Without a nudge, such a stream could be left with an empty window forever.
pub(super) struct LongStreams {
    /// Number of bytes after which a stream must be inserted.
    pub(super) min_bytes: u64,
    /// Taken before the lock of h2.
    by_id: Mutex<BTreeMap<u32, FlowControl>>,
}

impl LongStreams {
    pub(super) fn insert(&self, stream: &mut RecvStream) {
        let id = stream.stream_id().as_u32();
        self.by_id.lock().insert(id, stream.flow_control().clone());
    }

    pub(super) fn remove(&self, stream: &RecvStream) {
        self.by_id.lock().remove(&stream.stream_id().as_u32());
    }

    /// Makes h2 send the window updates that are due.
    fn update_windows(&self) {
        for stream in self.by_id.lock().values_mut() {
            // Releasing zero bytes makes h2 check for a due update. It fails only for more bytes than were received.
            let _ = stream.release_capacity(0);
        }
    }
}
