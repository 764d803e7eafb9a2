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
use stentor_transport::{Charge, Idle};
use stentor_watch::engine::{FillOutcome, HistoryRead, ReadDone, StreamError, WatchStream};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::WatchService;
use super::catch_up::CatchUpTracer;
use super::lag::{LagMeter, RemainingOutput};
use super::packer::Packer;
use super::requests::RequestDecoder;
use crate::failpoints;
use crate::interceptor::LeaderTimeout;
use crate::raw::trailers;

/// Maximum time for a stream to send pending events during a shutdown.
const DRAIN_TIME: Duration = Duration::from_millis(500);

/// Maximum number of quick reads that run inline for one frame. Further reads run on another thread, so that other
/// calls aren't delayed.
const MAX_INLINE_READS: usize = 8;

/// A watch call in progress.
pub(super) struct WatchCall {
    service: Arc<WatchService>,
    stream: WatchStream,
    requests: RequestDecoder,
    packer: Packer,
    /// Counts [`WatchStream::excess_bytes`] towards the memory of the connection.
    excess: Charge,
    /// Read of history in progress. No frame is sent until it has ended.
    reading: Option<BoxFuture<'static, Result<ReadDone, EtcdError>>>,
    /// True if a read waits until the connection has taken the last frame.
    is_read_postponed: bool,
    /// Time of the next progress notification, if a watcher requested them.
    tick: Option<Pin<Box<Sleep>>>,
    /// True if the last check found no pending work.
    is_idle: bool,
    lag: LagMeter,
    catch_up: Option<Box<CatchUpTracer>>,
    /// A child of the service's token. Checking a token locks it, so all calls would contend for a shared one.
    stop: CancellationToken,
    /// Set when the server is stopping: pending events may be sent until then.
    drain_until: Option<Instant>,
    leader_timeout: LeaderTimeout,
    /// Set while the call waits for a leader. It then takes no requests and reports no progress, so that it doesn't
    /// look healthy to its client.
    outage: Option<BoxFuture<'static, ()>>,
}

/// What a call does with a read of history that its stream needs.
enum HistoryReadPlan {
    /// Runs it at once, on the thread of the connection.
    Inline,
    /// Runs it on another thread.
    OnThread,
    /// Sends the current frame, and asks for the read again afterwards.
    AfterFrame,
    /// Ends the call, because the server is stopping. The client resumes its watchers elsewhere.
    Abandon,
}

impl WatchCall {
    pub(super) fn new(
        service: Arc<WatchService>,
        stream: WatchStream,
        requests: RequestDecoder,
        excess: Charge,
        leader_timeout: LeaderTimeout,
    ) -> WatchCall {
        WatchCall {
            stop: service.stop.child_token(),
            service,
            stream,
            requests,
            packer: Packer::default(),
            excess,
            reading: None,
            is_read_postponed: false,
            tick: None,
            is_idle: false,
            lag: LagMeter::new(),
            catch_up: CatchUpTracer::of_current_call(),
            drain_until: None,
            leader_timeout,
            outage: None,
        }
    }

    /// Returns the next frame, or the status with which the call ends.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        self.lag.record_poll(&self.stream, &self.service);
        let frame = self.poll_stream(cx);
        self.excess.set_capped(self.stream.excess_bytes());

        if frame.is_ready() {
            let rest = if self.is_idle && self.packer.is_empty() {
                RemainingOutput::Nothing
            } else {
                RemainingOutput::More
            };
            self.lag.record_frame(rest, &self.stream, &self.service);
        } else if self.is_idle {
            self.lag.record_idle();
        }
        frame
    }

    /// Runs the stream until a frame is ready, the call ends, or there is nothing to do.
    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        self.poll_outage(cx);

        let mut inline_reads = 0;
        loop {
            ready!(self.poll_work(cx))?;
            if self.is_drain_time_over() {
                return self.last_frames_then(stopped_status);
            }

            let outcome = self.fill();
            self.is_idle = matches!(outcome, FillOutcome::Idle);

            match outcome {
                FillOutcome::Read(read) => match self.plan_read(&read, inline_reads) {
                    HistoryReadPlan::Inline => {
                        inline_reads += 1;
                        self.service.history_reads.inc();
                        self.finish_read(read.run())?;
                        continue;
                    }
                    HistoryReadPlan::OnThread => {
                        self.begin_read(read);
                        continue;
                    }
                    HistoryReadPlan::AfterFrame => {
                        self.stream.forget_read();
                        self.is_read_postponed = true;
                    }
                    HistoryReadPlan::Abandon => return self.last_frames_then(stopped_status),
                },
                FillOutcome::Idle if self.is_draining() => {
                    return self.last_frames_then(stopped_status);
                }
                FillOutcome::Broken(error) => {
                    return self.last_frames_then(|| broken_status(error));
                }
                FillOutcome::More if self.packer.is_empty() => {
                    // There is more work, but no frame yet. Yield to other calls.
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

    /// Updates `outage` when the member loses or regains its leader. Applies only to [`LeaderTimeout::Failover`].
    fn poll_outage(&mut self, cx: &mut Context<'_>) {
        if self.leader_timeout != LeaderTimeout::Failover {
            return;
        }

        if self.outage.is_none() {
            self.outage = self.service.local.next_leader();
        }
        if let Some(outage) = &mut self.outage
            && outage.as_mut().poll(cx).is_ready()
        {
            self.outage = None;
        }
    }

    /// Passes requests, a shutdown and the result of a read to the stream. Ready if the stream may have something to send.
    fn poll_work(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        // A postponed read has priority over further requests, since their responses could postpone it forever.
        let was_read_postponed = std::mem::take(&mut self.is_read_postponed);
        let took_all_requests = !was_read_postponed && self.take_requests(cx)?;
        self.begin_drain_if_stopping();

        // The call does no other work while history is being read.
        ready!(self.poll_read(cx))?;

        let may_take_more = !took_all_requests && self.stream.accepts_requests();
        if self.is_idle && !may_take_more && !self.poll_for_new_work(cx) {
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    /// Decides how to run a read, given the number of reads that have run inline for the current frame.
    fn plan_read(&self, read: &HistoryRead, inline_reads: usize) -> HistoryReadPlan {
        if read.is_quick() && inline_reads < MAX_INLINE_READS {
            return HistoryReadPlan::Inline;
        }

        // During a shutdown, the transport ends a call that returns `Pending`, so the read can't run on another thread.
        // Block only to finish a response that has begun.
        if self.is_draining() {
            return if self.stream.is_between_responses() {
                HistoryReadPlan::Abandon
            } else {
                HistoryReadPlan::Inline
            };
        }

        // Don't read while a frame is unsent. The connection polls again only when the client has taken the frame. That
        // may never happen, and the result of the read would stay in memory.
        if self.packer.is_empty() {
            HistoryReadPlan::OnThread
        } else {
            HistoryReadPlan::AfterFrame
        }
    }

    /// Returns the next frame that is encoded already. If there is none, ends the call with `status`.
    fn last_frames_then(&mut self, status: impl FnOnce() -> Status) -> Poll<Result<Bytes, Status>> {
        Poll::Ready(self.packer.take().ok_or_else(status))
    }

    fn fill(&mut self) -> FillOutcome {
        if self.packer.is_full() {
            return FillOutcome::Full;
        }
        let Some(catch_up) = &mut self.catch_up else {
            return self.stream.fill(&mut self.packer);
        };

        catch_up.observe(&self.stream);
        let outcome = self.stream.fill(&mut self.packer);
        catch_up.observe(&self.stream);
        outcome
    }

    fn is_draining(&self) -> bool {
        self.drain_until.is_some()
    }

    /// When the server stops, tells the stream to send its pending events and to end.
    fn begin_drain_if_stopping(&mut self) {
        if self.is_draining() || !self.stop.is_cancelled() {
            return;
        }
        self.drain_until = Some(Instant::now() + DRAIN_TIME);

        // Abandon a running read. If an unfinished response needs it, it is repeated inline.
        if self.reading.take().is_some() {
            self.stream.forget_read();
        }

        self.stream.stop();
        self.is_idle = false;
    }

    /// Returns whether [`DRAIN_TIME`] has passed since the shutdown began. Returns false in the middle of a response,
    /// which is still completed if the client accepts it.
    fn is_drain_time_over(&self) -> bool {
        self.drain_until
            .is_some_and(|until| Instant::now() >= until && self.stream.is_between_responses())
    }

    /// Passes received requests to the stream, as many as it accepts. Returns false if the stream stopped accepting
    /// them, so that some may be left.
    fn take_requests(&mut self, cx: &mut Context<'_>) -> Result<bool, Status> {
        if self.is_draining() || self.outage.is_some() || self.requests.is_quiet(cx) {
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

    fn begin_read(&mut self, read: HistoryRead) {
        self.service.history_reads.inc();

        let readers = self.service.readers.clone();
        let workers = self.service.local.environment.workers;
        self.reading = Some(Box::pin(async move {
            readers.run(workers, move || read.run()).await
        }));
    }

    /// Passes the result of a read to the stream. If the store was found damaged, ends the call instead: the stream
    /// would cancel the watchers for good, although their client can resume them at another member.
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
    fn poll_for_new_work(&mut self, cx: &mut Context<'_>) -> bool {
        // Don't short-circuit: both must register the waker.
        let has_ticked = self.poll_tick(cx);
        let has_changed = self.stream.poll_changed(cx).is_ready();
        has_ticked || has_changed
    }

    /// Lets the stream schedule its periodic progress notifications if they are due, and returns whether they were.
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

fn stopped_status() -> Status {
    EtcdError::Stopped.into()
}

fn broken_status(error: StreamError) -> Status {
    Status::unavailable(format!("stentor: {error}"))
}

/// Body of the response to a watch call.
pub(super) struct ResponseStream {
    /// `None` after the trailers.
    call: Option<Box<WatchCall>>,
    idle: Idle,
}

impl ResponseStream {
    pub(super) fn of(call: WatchCall, idle: Idle) -> ResponseStream {
        ResponseStream {
            call: Some(Box::new(call)),
            idle,
        }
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
        let Some(call) = &mut this.call else {
            return Poll::Ready(None);
        };

        match call.poll_frame(cx) {
            Poll::Pending => {
                this.idle.set(call.reading.is_none());
                Poll::Pending
            }
            Poll::Ready(Ok(frame)) => {
                failpoints::BEFORE_WATCH_RESPONSE.hit();
                Poll::Ready(Some(Ok(Frame::data(frame))))
            }
            Poll::Ready(Err(status)) => {
                this.call = None;
                Poll::Ready(Some(Ok(trailers(Some(status)))))
            }
        }
    }
}
