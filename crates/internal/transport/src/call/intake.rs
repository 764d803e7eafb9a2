//! Admits a request: finds memory for it, and limits the time for which its client may keep the server waiting.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::request::Parts;
use tokio::time::timeout;
use tonic::Status;

use crate::budget::{BLOCK_BYTES, Charge, Priority, Purpose};
use crate::call::request::Due;
use crate::call::response::Pace;
use crate::fair::Reservation;
use crate::state::ConnectionState;

/// Memory that is charged for the state of a call, apart from its headers and messages.
pub(crate) const CALL_BYTES: usize = 4 << 10;

/// Memory that is charged for a header, apart from its name and value.
const HEADER_BYTES: usize = 128;

/// Maximum memory of a small request. It may use the reserve, and isn't charged during its response, so that idle
/// streams use none of the budget.
const SMALL_BYTES: usize = 16 << 10;

/// Maximum time for which a complete upload keeps its reservation. A call that takes longer, such as one that waits for
/// a lock, would block other uploads for as long as its client likes.
const ANSWER_TIME: Duration = Duration::from_secs(10);

/// The memory of a request, from its headers until it is answered.
pub(crate) struct Intake<'a> {
    connection: &'a ConnectionState,
    priority: Priority,
    /// Number of bytes that the client can send without being read. `None` for a call of an HTTP handler, whose body
    /// is charged already.
    window: Option<usize>,
    charge: Charge,
    head_bytes: usize,
    /// Size of the body for which there is room.
    body_bytes: usize,
    upload: Option<Box<Reservation>>,
    due: Due,
}

impl<'a> Intake<'a> {
    /// Creates the intake for a request with this head. Nothing is charged yet.
    pub(crate) fn new(
        connection: &'a ConnectionState,
        Parts { uri, headers, .. }: &Parts,
        priority: Priority,
        window: Option<usize>,
    ) -> Self {
        let headers: usize = headers.iter().map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len()).sum();
        let head_bytes = CALL_BYTES + uri.path_and_query().map_or(0, |path| path.as_str().len()) + headers;
        let charge = connection.account.charge(Purpose::Call);
        Intake { connection, priority, window, charge, head_bytes, body_bytes: 0, upload: None, due: Due::default() }
    }

    /// Charges the head and `body_bytes`.
    ///
    /// # Errors
    /// Refuses the call if the memory for waiting calls has run out.
    pub(crate) fn admit(&mut self, body_bytes: usize) -> Result<(), Status> {
        let bytes = self.head_bytes + body_bytes;
        match self.charge.try_set(Purpose::Call, bytes) {
            Err(_) if self.priority == Priority::Urgent && bytes <= SMALL_BYTES => {
                self.charge.try_set(Purpose::Reserve, bytes)
            }
            result => result,
        }
    }

    /// Waits until there is room for a body of `bytes`, of which `present` are in memory.
    ///
    /// # Errors
    /// Returns the error of [`Intake::admit`].
    pub(crate) async fn make_room(&mut self, bytes: usize, present: usize) -> Result<(), Status> {
        let Some(window) = self.window.filter(|_| bytes > self.body_bytes) else { return Ok(()) };
        self.body_bytes = bytes;
        if bytes <= BLOCK_BYTES { self.admit(bytes) } else { self.reserve(bytes, present + window).await }
    }

    /// Boxed, so that it doesn't enlarge the future of every call.
    fn reserve(&mut self, bytes: usize, parked_bytes: usize) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            // A message has grown by decompression. Calls that hold memory while they wait for more could deadlock.
            if self.upload.take().is_some() {
                self.due = Due::default();
            }
            let pool = self.connection.account.uploads();
            let upload = match pool.reserve(bytes).now_or_never() {
                Some(upload) => upload,
                // Waiting would save no memory.
                None if bytes <= parked_bytes => return self.admit(bytes),
                None => {
                    self.admit(parked_bytes)?;
                    let _parked = self.connection.unread.park();
                    pool.reserve(bytes).await
                }
            };
            self.charge.set_for(Purpose::Upload, self.head_bytes + bytes);
            self.due = Due::at(upload.forfeited(bytes, Duration::ZERO));
            self.upload = Some(Box::new(upload));
            Ok(())
        })
    }

    /// Waits for the next data of the body, which `poll` returns.
    ///
    /// # Errors
    /// Fails if `poll` does, or if the client has stalled.
    pub(crate) async fn receive(
        &mut self,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>>,
    ) -> Result<Option<Bytes>, Status> {
        let data = poll_fn(|cx| match poll(cx) {
            Poll::Pending => self.due.poll(cx),
            ready => ready,
        });
        let Some(data) = data.await? else {
            self.due = Due::default();
            return Ok(None);
        };
        if self.window.is_some() {
            self.connection.unread.taken(&data);
        }
        if let Some(upload) = &self.upload {
            upload.advance(data.len());
        }
        Ok(Some(data))
    }

    /// Keeps only the head charged, for a request that is answered although its body has failed.
    pub(crate) fn discard_body(&mut self) {
        self.upload = None;
        self.charge.set_for(Purpose::Request, self.head_bytes);
    }

    /// Waits for the answer to the request.
    pub(crate) async fn serve<F: Future>(&mut self, mut answer: Pin<&mut F>) -> F::Output {
        if let Some(_upload) = self.upload.take() {
            match Box::pin(timeout(ANSWER_TIME, &mut answer)).await {
                Ok(answer) => return answer,
                Err(_) => self.charge.set_for(Purpose::Request, self.charge.bytes()),
            }
        }
        answer.await
    }

    /// Returns the charge for what a stream of responses may keep of the request.
    pub(crate) fn into_kept(mut self, pace: Pace) -> Option<Charge> {
        (pace != Pace::Whole && self.charge.bytes() > SMALL_BYTES).then(|| {
            self.charge.set_for(Purpose::Request, self.charge.bytes());
            self.charge
        })
    }
}
