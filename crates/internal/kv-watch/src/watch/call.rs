//! A watch call: reads requests, waits for events, and writes frames.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::Frame;
use stentor_node::ProposeError;
use stentor_proto::EtcdError;
use stentor_transport::Idle;
use stentor_watch::engine::{FillOutcome, Read, ReadDone, StreamError, WatchStream};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::WatchService;
use super::catch_up::CatchUp;
use super::lag::{Lag, Rest};
use super::packer::Packer;
use super::requests::Requests;
use crate::failpoints;
use crate::interceptor::LeaderTimeout;
use crate::raw::trailers;

/// Maximum time for a stream to send pending events during a shutdown.
const DRAIN_TIME: Duration = Duration::from_millis(500);

/// Maximum number of quick reads for a frame. Further ones run on another thread, so that other calls have their turn.
const QUICK_READS: usize = 8;

/// A watch call in progress.
pub(super) struct Call {
    service: Arc<WatchService>,
    stream: WatchStream,
    requests: Requests,
    packer: Packer,
    /// Read of history in progress. No frame is sent until it has ended.
    reading: Option<BoxFuture<'static, Result<ReadDone, EtcdError>>>,
    /// True if a read waits until the connection has taken the last frame.
    is_read_postponed: bool,
    /// Time of the next progress notification, if a watcher requested them.
    tick: Option<Pin<Box<Sleep>>>,
    /// True if the last check found no pending work.
    is_idle: bool,
    lag: Lag,
    catch_up: Option<Box<CatchUp>>,
    /// A child of the service's token. Checking a token locks it, and all calls would contend for one.
    stop: CancellationToken,
    /// Set when the server is stopping: pending events may be sent until then.
    drain_until: Option<Instant>,
    leader_timeout: LeaderTimeout,
    /// Set while the call waits for a leader. It then takes no requests and reports no progress, so that it doesn't
    /// look healthy to its client.
    outage: Option<BoxFuture<'static, ()>>,
}

impl Call {
    pub(super) fn new(
        service: Arc<WatchService>,
        stream: WatchStream,
        requests: Requests,
        leader_timeout: LeaderTimeout,
    ) -> Call {
        Call {
            stop: service.stop.child_token(),
            service,
            stream,
            requests,
            packer: Packer::default(),
            reading: None,
            is_read_postponed: false,
            tick: None,
            is_idle: false,
            lag: Lag::new(),
            catch_up: CatchUp::of_current_call(),
            drain_until: None,
            leader_timeout,
            outage: None,
        }
    }

    /// Returns the next frame, or the status with which the call ends.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        self.lag.polled(&self.stream, &self.service);
        let frame = self.poll_stream(cx);
        if frame.is_ready() {
            let rest = if self.is_idle && self.packer.is_empty() {
                Rest::Nothing
            } else {
                Rest::More
            };
            self.lag.sending(rest, &self.stream, &self.service);
        } else if self.is_idle {
            self.lag.idle();
        }
        frame
    }

    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        let mut quick_reads = 0;
        if self.leader_timeout == LeaderTimeout::Failover {
            self.outage = self
                .outage
                .take()
                .or_else(|| self.service.local.next_leader());
            self.outage
                .take_if(|outage| outage.as_mut().poll(cx).is_ready());
        }
        loop {
            // A postponed read has priority over further requests, since their responses could postpone it forever.
            let took_all_requests =
                !std::mem::take(&mut self.is_read_postponed) && self.take_requests(cx)?;
            self.begin_stop();
            // The call does no other work while history is being read.
            ready!(self.poll_read(cx))?;
            let may_take_more = !took_all_requests && self.stream.accepts_requests();
            if self.is_idle && !may_take_more && !self.poll_wakes(cx) {
                return Poll::Pending;
            }
            if self.is_time_up() {
                return Poll::Ready(self.packer.take().ok_or_else(stopped));
            }
            let next = if self.packer.is_full() {
                FillOutcome::Full
            } else {
                self.fill()
            };
            self.is_idle = matches!(next, FillOutcome::Idle);
            match next {
                // While the call drains, reads that would take long are left to the client, which resumes. The rest of
                // a response is completed here, because pending work is no longer polled.
                FillOutcome::Read(read)
                    if read.is_quick() && quick_reads < QUICK_READS
                        || self.drain_until.is_some() && !self.stream.is_between_responses() =>
                {
                    quick_reads += 1;
                    self.service.history_reads.inc();
                    self.finish_read(read.run())?;
                    continue;
                }
                FillOutcome::Read(_) | FillOutcome::Idle if self.drain_until.is_some() => {
                    return Poll::Ready(self.packer.take().ok_or_else(stopped));
                }
                FillOutcome::Read(read) if self.packer.is_empty() => {
                    self.begin_read(read);
                    continue;
                }
                // The frame is sent before history is read. The connection polls again only when the client has taken
                // the frame, which may never happen, and the data read in the meantime would stay in memory.
                FillOutcome::Read(_) => {
                    self.stream.forget_read();
                    self.is_read_postponed = true;
                }
                FillOutcome::Broken(error) => {
                    return Poll::Ready(self.packer.take().ok_or_else(|| broken(error)));
                }
                FillOutcome::More if self.packer.is_empty() => {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                FillOutcome::Full | FillOutcome::More | FillOutcome::Idle => {}
            }
            if let Some(frame) = self.packer.take() {
                return Poll::Ready(Ok(frame));
            }
        }
    }

    fn fill(&mut self) -> FillOutcome {
        let Some(catch_up) = &mut self.catch_up else {
            return self.stream.fill(&mut self.packer);
        };

        catch_up.observe(&self.stream);
        let next = self.stream.fill(&mut self.packer);
        catch_up.observe(&self.stream);
        next
    }

    /// When the server stops, tells the stream to send its pending events and to end.
    fn begin_stop(&mut self) {
        if self.drain_until.is_none() && self.stop.is_cancelled() {
            self.drain_until = Some(Instant::now() + DRAIN_TIME);
            // The connection is closing. If an unfinished response needs the read, it is done synchronously.
            if self.reading.take().is_some() {
                self.stream.forget_read();
            }
            self.stream.stop();
            self.is_idle = false;
        }
    }

    /// Returns whether the server is stopping and the time of the stream is over. An incomplete response is still
    /// completed if the client accepts it.
    fn is_time_up(&self) -> bool {
        self.drain_until
            .is_some_and(|until| Instant::now() >= until && self.stream.is_between_responses())
    }

    /// Passes received requests to the stream, as many as it accepts. Returns true if there are no more.
    fn take_requests(&mut self, cx: &mut Context<'_>) -> Result<bool, Status> {
        if self.drain_until.is_some() || self.outage.is_some() || self.requests.is_quiet(cx) {
            return Ok(true);
        }
        while self.stream.accepts_requests() {
            let Poll::Ready(Some(request)) = self.requests.poll_next(cx)? else {
                return Ok(true);
            };
            self.is_idle = false;
            self.stream.request(request);
        }
        Ok(false)
    }

    fn begin_read(&mut self, read: Read) {
        self.service.history_reads.inc();
        let readers = self.service.readers.clone();
        let workers = self.service.local.environment.workers;
        self.reading = Some(Box::pin(async move {
            readers.run(workers, move || read.run()).await
        }));
    }

    /// Ends the call if the read has found damage. The stream would cancel the watchers for good, although their client
    /// can resume them at another member.
    fn finish_read(&mut self, done: ReadDone) -> Result<(), Status> {
        self.service.integrity.check().map_err(ProposeError::from)?;
        self.stream.read_done(done);
        Ok(())
    }

    /// Returns `Ready` when no history is being read.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        if let Some(reading) = &mut self.reading {
            let done = ready!(reading.as_mut().poll(cx));
            self.reading = None;
            self.is_idle = false;
            self.finish_read(done?)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Returns whether there is new work. If not, the current task is woken when there is. Requests and reads have
    /// already been polled, and during a shutdown the connection polls by itself.
    fn poll_wakes(&mut self, cx: &mut Context<'_>) -> bool {
        self.poll_tick(cx) | self.stream.poll_changed(cx).is_ready()
    }

    fn poll_tick(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.stream.wants_ticks() || self.outage.is_some() {
            self.tick = None;
            return false;
        }
        let service = &self.service;
        let tick = self
            .tick
            .get_or_insert_with(|| Box::pin(sleep(service.tick_period())));
        if tick.as_mut().poll(cx).is_pending() {
            return false;
        }
        tick.as_mut().reset(Instant::now() + service.tick_period());
        self.stream.tick();
        // Polling the timer registers the task to be woken for the next notification.
        let _ = tick.as_mut().poll(cx);
        true
    }
}

fn stopped() -> Status {
    EtcdError::Stopped.into()
}

fn broken(error: StreamError) -> Status {
    Status::unavailable(format!("stentor: {error}"))
}

/// Body of the response to a watch call.
pub(super) struct ResponseStream(Option<Box<Call>>, Idle);

impl ResponseStream {
    pub(super) fn of(call: Call, idle: Idle) -> ResponseStream {
        ResponseStream(Some(Box::new(call)), idle)
    }
}

impl http_body::Body for ResponseStream {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let this = self.get_mut();
        let Some(call) = &mut this.0 else {
            return Poll::Ready(None);
        };
        match call.poll_frame(cx) {
            Poll::Pending => {
                this.1.set(call.reading.is_none());
                Poll::Pending
            }
            Poll::Ready(Ok(frame)) => {
                failpoints::BEFORE_WATCH_RESPONSE.hit();
                Poll::Ready(Some(Ok(Frame::data(frame))))
            }
            Poll::Ready(Err(status)) => {
                this.0 = None;
                Poll::Ready(Some(Ok(trailers(Some(status)))))
            }
        }
    }
}
