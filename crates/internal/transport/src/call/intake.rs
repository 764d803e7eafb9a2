//! Admits a request: reserves memory for it, and takes that back if its client stalls while others wait.
//!
//! A body above [`BLOCK_BYTES`] is an *upload*. It reserves its full size before it is read, so that it can always
//! finish.
//!
//! The size that a client announces decides only whether its own call is admitted. Only bytes that have arrived are
//! charged, and until the request is complete they count as a buffer that waits for the client. So a client can't get
//! others refused by announcing or by stalling.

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

use crate::budget::{BLOCK_BYTES, Charge, ChargePurpose, DecodingMemory, Priority};
use crate::call::reserved::ReservedMemory;
use crate::fair::{Reservation, STALL_TIME};
use crate::gate::Gate;
use crate::state::{ConnectionState, StalledRequest};
use crate::status::too_many_requests;
use crate::usage::{Figure, Meter};

/// Memory that is charged for the state of a call, apart from its headers and messages.
pub(crate) const CALL_BYTES: usize = 4 << 10;

/// Memory that is charged for a header, apart from its name and value.
const HEADER_BYTES: usize = 128;

/// Maximum memory of a small request. It may use the reserve, and isn't charged during its response, so that idle
/// streams use none of the budget.
const SMALL_BYTES: usize = 16 << 10;

// A call can be small, and a small call by itself counts nothing against the budget.
const _: () = assert!(CALL_BYTES < SMALL_BYTES && SMALL_BYTES < BLOCK_BYTES);

/// Maximum time for which a complete upload keeps its reservation. A call that takes longer, such as one that waits for
/// a lock, would block other uploads for as long as its client likes.
const MAX_RESERVATION_TIME: Duration = Duration::from_secs(10);

/// The memory of a request, from its headers until its response.
pub(crate) struct Intake<'a> {
    connection: &'a ConnectionState,
    /// Counts the bytes of the body.
    meter: &'a Meter,
    priority: Priority,
    /// The flow control window: how many bytes the client can send without being read. `None` for a call of an HTTP
    /// handler, whose body is charged already.
    window_bytes: Option<usize>,
    charge: Charge,
    head_bytes: usize,
    /// Size of the body that has been admitted so far.
    body_bytes: usize,
    /// The part of the budget that admitted the call.
    purpose: ChargePurpose,
    announced: Announced<'a>,
    upload: Option<Box<Reservation>>,
    decoding: Option<Box<DecodingMemory>>,
    /// Ends when an incomplete upload must give up its reservation.
    eviction: Option<BoxFuture<'static, ()>>,
    wait: BodyWait<'a>,
}

/// Detects a client that stalls while it sends a body.
enum BodyWait<'a> {
    None,
    /// The request counts as stalled when the timer fires, unless [`SMALL_BYTES`] arrive first.
    Begun {
        stall: Pin<Box<Sleep>>,
        bytes: usize,
    },
    Stalled {
        _counted: StalledRequest<'a>,
        bytes: usize,
    },
}

impl<'a> BodyWait<'a> {
    /// Records that no data is ready.
    fn poll(&mut self, connection: &'a ConnectionState, cx: &mut Context<'_>) {
        if let BodyWait::None = self {
            *self = BodyWait::Begun {
                stall: Box::pin(sleep(STALL_TIME)),
                bytes: 0,
            };
        }

        if let BodyWait::Begun { stall, bytes } = self
            && stall.as_mut().poll(cx).is_ready()
        {
            *self = BodyWait::Stalled {
                _counted: StalledRequest::new(connection),
                bytes: *bytes,
            };
        }
    }

    /// Records that data has arrived. A trickle doesn't end the wait.
    fn advance(&mut self, received_bytes: usize) {
        if let BodyWait::Begun { bytes, .. } | BodyWait::Stalled { bytes, .. } = self {
            *bytes += received_bytes;
            if *bytes >= SMALL_BYTES {
                *self = BodyWait::None;
            }
        }
    }
}

/// Counts the current call as refused, and returns its status.
pub(crate) fn refuse_call() -> Status {
    Meter::current().add_refusal();
    too_many_requests()
}

/// A call's part of [`MemoryAccount::announced`](crate::MemoryAccount::announced).
struct Announced<'a> {
    connection_bytes: &'a AtomicUsize,
    bytes: usize,
}

impl Announced<'_> {
    /// Changes the bytes of this call, and returns the new total of the connection.
    fn set(&mut self, bytes: usize) -> usize {
        // `delta` is a signed difference in two's complement: adding it with wrap-around also subtracts.
        let delta = bytes.wrapping_sub(self.bytes);
        self.bytes = bytes;
        self.connection_bytes
            .fetch_add(delta, Relaxed)
            .wrapping_add(delta)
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
        meter: &'a Meter,
        Parts { uri, headers, .. }: &Parts,
        priority: Priority,
        window_bytes: Option<usize>,
    ) -> Self {
        let header_bytes: usize = headers
            .iter()
            .map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len())
            .sum();
        let path_bytes = uri.path_and_query().map_or(0, |path| path.as_str().len());

        Intake {
            connection,
            meter,
            priority,
            window_bytes,
            charge: connection.account.for_request(),
            head_bytes: CALL_BYTES + path_bytes + header_bytes,
            body_bytes: 0,
            purpose: ChargePurpose::Call,
            announced: Announced {
                connection_bytes: connection.account.announced(),
                bytes: 0,
            },
            upload: None,
            decoding: None,
            eviction: None,
            wait: BodyWait::None,
        }
    }

    /// Admits the head and `body_bytes`, which needn't have arrived.
    ///
    /// # Errors
    /// Refuses the call if the memory for waiting calls has run out.
    pub(crate) fn admit(&mut self, body_bytes: usize) -> Result<(), Status> {
        self.admit_as(ChargePurpose::Call, body_bytes)
    }

    fn admit_as(&mut self, purpose: ChargePurpose, body_bytes: usize) -> Result<(), Status> {
        let ConnectionState {
            account, unread, ..
        } = self.connection;
        let bytes = self.head_bytes + body_bytes;

        // Require room for all that the connection's calls have announced, except for unread data, which is charged
        // already.
        let announced = self.announced.set(bytes);
        let expected_bytes = announced.saturating_sub(unread.payload_bytes()).max(bytes);

        self.purpose = if account.has_room(purpose, expected_bytes) {
            ChargePurpose::Call
        } else if self.priority == Priority::Urgent
            && bytes <= SMALL_BYTES
            && account.has_room(ChargePurpose::Reserve, bytes)
        {
            ChargePurpose::Reserve
        } else {
            return Err(refuse_call());
        };
        Ok(())
    }

    /// Waits until there is memory for a body of `total_bytes`, of which `received_bytes` have arrived.
    ///
    /// # Errors
    /// Returns the error of [`Intake::admit`].
    pub(crate) async fn make_room(
        &mut self,
        total_bytes: usize,
        received_bytes: usize,
    ) -> Result<(), Status> {
        let Some(window_bytes) = self.window_bytes else {
            return Ok(());
        };

        if self.upload.is_none() {
            self.charge.set(self.head_bytes + received_bytes);
        }

        // An upload gets no reservation until `SMALL_BYTES` have arrived, so that merely announcing a size ties up
        // nothing.
        let is_unproven_upload = total_bytes > BLOCK_BYTES && received_bytes < SMALL_BYTES;
        if total_bytes <= self.body_bytes || is_unproven_upload {
            return Ok(());
        }

        self.body_bytes = total_bytes;
        if total_bytes <= BLOCK_BYTES {
            self.admit(total_bytes)
        } else {
            self.reserve(total_bytes, received_bytes, window_bytes)
                .await
        }
    }

    /// Reserves the memory of an upload. The future is boxed, so that it doesn't enlarge the future of every call.
    fn reserve(
        &mut self,
        total_bytes: usize,
        received_bytes: usize,
        window_bytes: usize,
    ) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            // An earlier reservation is too small, because the message grew by decompression. Release it first: calls
            // that hold memory while they wait for more could deadlock.
            if self.upload.take().is_some() {
                self.charge
                    .set_for(ChargePurpose::Request, self.head_bytes + received_bytes);
                self.eviction = None;
            }

            // From here on the client waits for the server, which must not count as a stall.
            self.wait = BodyWait::None;

            let account = &self.connection.account;
            // Try without waiting. If the pool is full, a small rest is admitted like an ordinary call, and a large one
            // queues.
            let upload = match account.uploads().reserve(total_bytes).now_or_never() {
                Some(upload) => {
                    if total_bytes > window_bytes {
                        self.connection.request_wide_window();
                    }
                    upload
                }
                None if total_bytes <= received_bytes + account.sizes().window_bytes => {
                    return self.admit(total_bytes);
                }
                None => {
                    self.wait_for_reservation(total_bytes, received_bytes, window_bytes)
                        .await?
                }
            };

            self.announced.set(0);
            self.charge
                .set_for(ChargePurpose::Upload, self.head_bytes + total_bytes);
            self.eviction = Some(upload.evicted().boxed());
            self.upload = Some(Box::new(upload));
            Ok(())
        })
    }

    /// Waits until memory is reserved for an upload. Meanwhile, the client may send one window of data.
    ///
    /// # Errors
    /// Refuses the call if there is no memory for that data. The connection and its other calls go on.
    async fn wait_for_reservation(
        &mut self,
        total_bytes: usize,
        received_bytes: usize,
        window_bytes: usize,
    ) -> Result<Reservation, Status> {
        let expected_bytes = window_bytes.min(total_bytes - received_bytes);
        self.admit_as(ChargePurpose::Parked, received_bytes + expected_bytes)?;
        self.announced.set(expected_bytes);
        self.charge
            .set_waiting(ChargePurpose::Parked, self.head_bytes + received_bytes);

        let connection = self.connection;
        let _parked = connection.unread.park_upload();
        let waiting = Gate::Uploads.enter();
        let upload = tokio::select! {
            biased;
            upload = connection.account.uploads().reserve(total_bytes) => upload,
            () = connection.refuse_uploads.notified() => return Err(refuse_call()),
        };
        waiting.pass();
        Ok(upload)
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
            let mut waiting = Box::pin(account.reserve_for_decoding(bytes));
            let memory = self.serve(waiting.as_mut()).await?;
            self.decoding = Some(Box::new(memory));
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
            self.wait = BodyWait::None;
            return Ok(None);
        };

        self.meter.add(Figure::ReceivedBytes, data.len() as u64);
        self.wait.advance(data.len());
        if self.window_bytes.is_some() {
            self.connection.unread.record_read(&data);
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
        self.charge.set_for(ChargePurpose::Request, self.head_bytes);
    }

    /// Awaits a step of serving the request. If it takes longer than [`MAX_RESERVATION_TIME`], or if the service
    /// [asks for it](ReservedMemory::release), releases the reservations for others, and keeps waiting.
    pub(crate) async fn serve<F: Future>(&mut self, mut step: Pin<&mut F>) -> F::Output {
        if self.upload.is_some() || self.decoding.is_some() {
            let reserved = ReservedMemory::until_released(&mut step);
            match Box::pin(timeout(MAX_RESERVATION_TIME, reserved)).await {
                Ok(Some(result)) => return result,
                Ok(None) | Err(_) => self.keep_as_buffer(),
            }
        }
        step.await
    }

    /// Releases the reservations, and charges their bytes as an ordinary buffer.
    fn keep_as_buffer(&mut self) {
        self.upload = None;
        let decoded_bytes = self
            .decoding
            .take()
            .map_or(0, |decoding| decoding.charge.bytes());
        self.charge
            .set_for(ChargePurpose::Request, self.charge.bytes() + decoded_bytes);
    }

    /// Returns a charge for the request, since the response may keep it in memory. Returns `None` for a small request.
    pub(crate) fn into_request_charge(mut self) -> Option<Charge> {
        if self.charge.bytes() <= SMALL_BYTES && self.decoding.is_none() {
            return None;
        }

        self.keep_as_buffer();
        Some(self.charge)
    }
}
