//! Admits a request: finds memory for it, and takes that back if its client stalls while others wait.
//!
//! What a client announces decides whether its own call is admitted. Only what has arrived is charged, and until the request
//! is complete, that counts as a buffer that waits for the client. So neither announcing nor stalling gets others refused.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::request::Parts;
use tokio::time::{Sleep, sleep, timeout};
use tonic::Status;

use crate::budget::{BLOCK_BYTES, Charge, Priority, Purpose, too_many_requests};
use crate::fair::{Permits, Reservation, STALL_TIME};
use crate::state::{ConnectionState, StalledRequest};

/// Memory that is charged for the state of a call, apart from its headers and messages.
pub(crate) const CALL_BYTES: usize = 4 << 10;

/// Memory that is charged for a header, apart from its name and value.
const HEADER_BYTES: usize = 128;

/// Maximum memory of a small request. It may use the reserve, and isn't charged during its response, so that idle
/// streams use none of the budget.
const SMALL_BYTES: usize = 16 << 10;

/// Maximum time for which a complete upload keeps its reservation. A call that takes longer, such as one that waits for
/// a lock, would block other uploads for as long as its client likes.
const RESPONSE_TIME: Duration = Duration::from_secs(10);

/// The memory of a request, from its headers until its response.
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
    /// The part of the budget that has admitted the call, and the bytes that it expects there.
    purpose: Purpose,
    announced: Announced<'a>,
    upload: Option<Box<Reservation>>,
    decoding: Option<Box<(Option<Permits>, Charge)>>,
    /// Ends when an incomplete upload must give up its reservation.
    eviction: Option<BoxFuture<'static, ()>>,
    wait: Wait<'a>,
}

/// The wait for the next part of a body.
enum Wait<'a> {
    None,
    /// Lasts until the request counts as stalled, unless [`SMALL_BYTES`] arrive before.
    Begun {
        stall: Pin<Box<Sleep>>,
        bytes: usize,
    },
    Stalled {
        _counted: StalledRequest<'a>,
        bytes: usize,
    },
}

impl<'a> Wait<'a> {
    /// Records that no data is ready.
    fn poll(&mut self, connection: &'a ConnectionState, cx: &mut Context<'_>) {
        if let Wait::None = self {
            *self = Wait::Begun {
                stall: Box::pin(sleep(STALL_TIME)),
                bytes: 0,
            };
        }
        if let Wait::Begun { stall, bytes } = self
            && stall.as_mut().poll(cx).is_ready()
        {
            *self = Wait::Stalled {
                _counted: StalledRequest::new(connection),
                bytes: *bytes,
            };
        }
    }

    /// Records that data has arrived. A trickle doesn't end the wait.
    fn advance(&mut self, more: usize) {
        if let Wait::Begun { bytes, .. } | Wait::Stalled { bytes, .. } = self {
            *bytes += more;
            if *bytes >= SMALL_BYTES {
                *self = Wait::None;
            }
        }
    }
}

/// A call's part of [`MemoryAccount::announced`](crate::MemoryAccount::announced).
struct Announced<'a>(&'a AtomicUsize, usize);

impl Announced<'_> {
    /// Changes the number of bytes, and returns that of the whole connection.
    fn set(&mut self, bytes: usize) -> usize {
        let more = bytes.wrapping_sub(std::mem::replace(&mut self.1, bytes));
        self.0.fetch_add(more, Relaxed).wrapping_add(more)
    }
}

impl Drop for Announced<'_> {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl<'a> Intake<'a> {
    /// Creates the intake for a request with this head. Nothing is charged yet.
    pub(crate) fn new(
        connection: &'a ConnectionState,
        Parts { uri, headers, .. }: &Parts,
        priority: Priority,
        window: Option<usize>,
    ) -> Self {
        let headers: usize = headers
            .iter()
            .map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len())
            .sum();
        let head_bytes =
            CALL_BYTES + uri.path_and_query().map_or(0, |path| path.as_str().len()) + headers;
        Intake {
            connection,
            priority,
            window,
            charge: connection.account.for_request(),
            head_bytes,
            body_bytes: 0,
            purpose: Purpose::Call,
            announced: Announced(connection.account.announced(), 0),
            upload: None,
            decoding: None,
            eviction: None,
            wait: Wait::None,
        }
    }

    /// Admits the head and `body_bytes`, which needn't have arrived.
    ///
    /// # Errors
    /// Refuses the call if the memory for waiting calls has run out.
    pub(crate) fn admit(&mut self, body_bytes: usize) -> Result<(), Status> {
        self.admit_as(Purpose::Call, body_bytes)
    }

    fn admit_as(&mut self, purpose: Purpose, body_bytes: usize) -> Result<(), Status> {
        let ConnectionState {
            account, unread, ..
        } = self.connection;
        let bytes = self.head_bytes + body_bytes;
        // The bytes that waiting uploads have sent are charged already.
        let expected = self
            .announced
            .set(bytes)
            .saturating_sub(unread.payload_bytes())
            .max(bytes);
        self.purpose = if account.has_room(purpose, expected) {
            Purpose::Call
        } else if self.priority == Priority::Urgent
            && bytes <= SMALL_BYTES
            && account.has_room(Purpose::Reserve, bytes)
        {
            Purpose::Reserve
        } else {
            return Err(too_many_requests());
        };
        Ok(())
    }

    /// Waits until the rest of a body of `bytes` may be read, of which `present` are in memory.
    ///
    /// # Errors
    /// Returns the error of [`Intake::admit`].
    pub(crate) async fn make_room(&mut self, bytes: usize, present: usize) -> Result<(), Status> {
        let Some(window) = self.window else {
            return Ok(());
        };
        if self.upload.is_none() {
            self.charge.set(self.head_bytes + present);
        }
        // An upload reserves nothing until its client has shown that it sends.
        if bytes <= self.body_bytes || bytes > BLOCK_BYTES && present < SMALL_BYTES {
            return Ok(());
        }
        self.body_bytes = bytes;
        if bytes <= BLOCK_BYTES {
            self.admit(bytes)
        } else {
            self.reserve(bytes, present, window).await
        }
    }

    /// Boxed, so that it doesn't enlarge the future of every call.
    fn reserve(
        &mut self,
        bytes: usize,
        present: usize,
        window: usize,
    ) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            // A message has grown by decompression. Calls that hold memory while they wait for more could deadlock.
            if self.upload.take().is_some() {
                self.charge
                    .set_for(Purpose::Request, self.head_bytes + present);
                self.eviction = None;
            }
            // From here on, it is the client that waits.
            self.wait = Wait::None;
            let account = &self.connection.account;
            let upload = match account.uploads().reserve(bytes).now_or_never() {
                Some(upload) => {
                    if bytes > window {
                        self.connection.request_wide_window();
                    }
                    upload
                }
                None if bytes <= present + account.small_upload_bytes() => {
                    return self.admit(bytes);
                }
                None => self.wait_for_turn(bytes, present, window).await?,
            };

            self.announced.set(0);
            self.charge
                .set_for(Purpose::Upload, self.head_bytes + bytes);
            self.eviction = Some(upload.evicted().boxed());
            self.upload = Some(Box::new(upload));
            Ok(())
        })
    }

    /// Waits until memory is reserved for an upload. Meanwhile, the client may send one window of data.
    ///
    /// # Errors
    /// Refuses the call if there is no memory for that data. The connection and its other calls go on.
    async fn wait_for_turn(
        &mut self,
        bytes: usize,
        present: usize,
        window: usize,
    ) -> Result<Reservation, Status> {
        let expected = window.min(bytes - present);
        self.admit_as(Purpose::Parked, present + expected)?;
        self.announced.set(expected);
        self.charge
            .set_waiting(Purpose::Parked, self.head_bytes + present);

        let connection = self.connection;
        let _parked = connection.unread.park_upload();
        tokio::select! {
            biased;
            upload = connection.account.uploads().reserve(bytes) => Ok(upload),
            () = connection.refuse_uploads.notified() => Err(too_many_requests()),
        }
    }

    /// Records that the request has arrived, and now waits for the server.
    pub(crate) fn complete(&mut self) {
        self.announced.set(0);
        if self.upload.is_none() {
            self.charge
                .set_waiting(self.purpose, self.head_bytes + self.body_bytes);
        }
    }

    /// Waits until the request may grow by `bytes`.
    ///
    /// # Errors
    /// Fails if there will never be that much room.
    pub(crate) async fn make_room_for_decoding(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes > CALL_BYTES {
            let account = &self.connection.account;
            self.decoding = Some(Box::new(
                self.serve(Box::pin(account.decoding(bytes)).as_mut())
                    .await?,
            ));
        }
        Ok(())
    }

    /// Waits for the next data of the body, which `poll` returns.
    ///
    /// # Errors
    /// Fails if `poll` does, or if the upload was evicted.
    pub(crate) async fn receive(
        &mut self,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>>,
    ) -> Result<Option<Bytes>, Status> {
        let data = poll_fn(|cx| match poll(cx) {
            Poll::Pending => {
                self.charge.set(self.charge.bytes().max(self.head_bytes));
                self.wait.poll(self.connection, cx);
                self.poll_eviction(cx).map(Err)
            }
            ready => ready,
        });
        let Some(data) = data.await? else {
            self.eviction = None;
            self.wait = Wait::None;
            return Ok(None);
        };
        self.wait.advance(data.len());
        if self.window.is_some() {
            self.connection.unread.taken(&data);
        }
        if let Some(upload) = &self.upload {
            upload.advance(data.len());
        }
        Ok(Some(data))
    }

    fn poll_eviction(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        let Some(eviction) = &mut self.eviction else {
            return Poll::Pending;
        };
        ready!(eviction.as_mut().poll(cx));
        Poll::Ready(Status::deadline_exceeded(
            "timed out waiting for the request body, whose memory other uploads need",
        ))
    }

    /// Keeps only the head charged, for a request that is served although its body has failed.
    pub(crate) fn discard_body(&mut self) {
        self.upload = None;
        self.announced.set(0);
        self.charge.set_for(Purpose::Request, self.head_bytes);
    }

    /// Waits for a step of serving the request. If that takes long, gives up the reservations.
    pub(crate) async fn serve<F: Future>(&mut self, mut step: Pin<&mut F>) -> F::Output {
        if self.upload.is_some() || self.decoding.is_some() {
            match Box::pin(timeout(RESPONSE_TIME, &mut step)).await {
                Ok(result) => return result,
                Err(_) => self.keep_as_buffer(),
            }
        }
        step.await
    }

    fn keep_as_buffer(&mut self) {
        self.upload = None;
        let decoded_bytes = self
            .decoding
            .take()
            .map_or(0, |decoding| decoding.1.bytes());
        self.charge
            .set_for(Purpose::Request, self.charge.bytes() + decoded_bytes);
    }

    /// Returns the charge for what the response may keep of the request.
    pub(crate) fn into_kept(mut self) -> Option<Charge> {
        (self.charge.bytes() > SMALL_BYTES || self.decoding.is_some()).then(|| {
            self.keep_as_buffer();
            self.charge
        })
    }
}
