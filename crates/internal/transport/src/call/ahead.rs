//! Reads a client's stream ahead of its service.
//!
//! While a service takes no requests, for example because the client reads no responses, the HTTP/2 library buffers
//! what arrives, without telling how much. Reading ahead moves these bytes to where the memory budget can count them.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Body as _, Frame};
use parking_lot::Mutex;

use crate::budget::Charge;
use crate::state::ConnectionState;
use crate::wire::unread::{Parked, UnreadFrames};

/// Number of bytes after which reading ahead stops, so that flow control slows the client down. The stream is then
/// charged for the whole window that the client may still fill.
const AHEAD_BYTES: usize = 64 << 10;

/// The service's end of a body that is read ahead.
pub(crate) struct Ahead(Arc<Mutex<Inbox>>);

struct Inbox {
    bytes: Vec<u8>,
    charge: Charge,
    parked: Option<Parked>,
    /// Result of the body, once it has ended or the service has dropped it.
    end: Option<Result<(), axum::Error>>,
    service: Option<Waker>,
    reader: Option<Waker>,
}

/// Returns a body with the data of `body`, and the future that reads it, which ends with either body.
pub(crate) fn read_ahead(
    mut body: Body,
    connection: Arc<ConnectionState>,
    window: usize,
) -> (Ahead, BoxFuture<'static, ()>) {
    let charge = connection.account.for_request();
    let inbox =
        Arc::new(Mutex::new(Inbox { bytes: Vec::new(), charge, parked: None, end: None, service: None, reader: None }));
    let ahead = Ahead(inbox.clone());
    (ahead, Box::pin(poll_fn(move |cx| inbox.lock().poll_fill(&mut body, &connection.unread, window, cx))))
}

impl Inbox {
    fn poll_fill(&mut self, body: &mut Body, unread: &UnreadFrames, window: usize, cx: &mut Context<'_>) -> Poll<()> {
        while self.end.is_none()
            && !self.is_full()
            && let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx)
        {
            match frame {
                Some(Ok(frame)) => {
                    let data = frame.into_data().unwrap_or_default();
                    unread.taken(&data);
                    self.bytes.extend_from_slice(&data);
                }
                Some(Err(error)) => self.end = Some(Err(error)),
                None => self.end = Some(Ok(())),
            }
            wake(&mut self.service);
        }
        self.parked = self.is_full().then(|| unread.park());
        self.charge.set(self.bytes.capacity() + if self.is_full() { window } else { 0 });
        if self.end.is_some() {
            return Poll::Ready(());
        }
        self.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn is_full(&self) -> bool {
        self.bytes.len() >= AHEAD_BYTES
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl http_body::Body for Ahead {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let inbox = &mut *self.0.lock();
        if !inbox.bytes.is_empty() {
            if inbox.is_full() {
                wake(&mut inbox.reader);
            }
            inbox.charge.set(0);
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut inbox.bytes).into()))));
        }
        let Some(end) = &mut inbox.end else {
            inbox.service = Some(cx.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err))
    }
}

impl Drop for Ahead {
    fn drop(&mut self) {
        let mut inbox = self.0.lock();
        inbox.end = Some(Ok(()));
        wake(&mut inbox.reader);
    }
}
