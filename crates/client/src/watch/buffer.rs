//! Bounded buffer between a watch stream and the program. It is the only state that both sides share.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use stentor_proto::etcdserverpb::WatchResponse;

use crate::{Batch, Endpoint, Error, Interruption, Revision, WatchItem};

/// Handle to the buffer, shared by the watch, which takes items, and its group, which adds them.
#[derive(Clone, Debug)]
pub(crate) struct WatchBuffer(Arc<Mutex<WatchBufferState>>);

#[derive(Debug, Default)]
struct WatchBufferState {
    queue: VecDeque<BufferedItem>,
    /// Total size of the queued batches.
    bytes: usize,
    max_bytes: usize,
    /// Number of queued notices: items that report an interruption or a resumption, and raw responses without events.
    notices: usize,
    /// True between an interruption and the notice that it ended.
    is_interrupted: bool,
    optional_items: OptionalItems,
    stage: WatchStage,
    /// Set while the group has paused the watcher. The watcher resumes when at most this many bytes are left.
    resume_at_bytes: Option<usize>,
    /// True if the watch was dropped.
    abandoned: bool,
    /// Last revision that the program has taken completely.
    position: Option<Revision>,
    /// An epoch whose history includes the position; 0 if it is unknown.
    epoch: u64,
    waker: Option<Waker>,
    /// Task of a stream that waits for room.
    stream_waker: Option<Waker>,
}

/// Optional items that the watch yields in addition to events.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OptionalItems {
    pub(crate) progress: bool,
    pub(crate) notices: bool,
}

#[derive(Debug, Default, PartialEq)]
enum WatchStage {
    /// The server has not confirmed the watcher yet.
    #[default]
    Starting,
    Running,
    Ended,
}

#[derive(Debug)]
enum BufferedItem {
    /// Events, and their size in bytes.
    Batch(Batch, usize),
    /// The start of a [gap](crate::Gap) or some of its net changes, and their size in bytes.
    Gap(WatchItem, usize),
    Progress(Revision),
    /// The epoch of the items that follow.
    Epoch(u64),
    Notice(WatchItem),
    Response(Box<WatchResponse>),
    End(Option<Error>),
}

/// Number of queued notices beyond which repeated ones are dropped.
const MAX_NOTICES: usize = 16;

/// Result of [`WatchBuffer::poll_next`].
pub(crate) struct Taken {
    pub(crate) item: Option<Result<WatchItem, Error>>,
    /// True if the buffer has room again for a paused watcher, so that its group must be notified.
    pub(crate) drained: bool,
}

impl WatchBuffer {
    pub(crate) fn new(max_bytes: usize, optional_items: OptionalItems) -> WatchBuffer {
        WatchBuffer(Arc::new(Mutex::new(WatchBufferState {
            max_bytes,
            optional_items,
            ..WatchBufferState::default()
        })))
    }

    // The group's side.

    /// Returns whether `bytes` more bytes fit. An empty buffer accepts any number, since a revision can't be divided.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        let state = self.0.lock();
        state.bytes == 0 || state.bytes + bytes <= state.max_bytes
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.lock().is_full()
    }

    /// Ready when the buffer isn't full.
    pub(crate) fn poll_room(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if !state.is_full() {
            return Poll::Ready(());
        }

        state.stream_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(crate) fn push(&self, batch: Batch, bytes: usize) {
        self.push_entry(BufferedItem::Batch(batch, bytes), bytes);
    }

    pub(crate) fn push_gap(&self, part: WatchItem, bytes: usize) {
        self.push_entry(BufferedItem::Gap(part, bytes), bytes);
    }

    fn push_entry(&self, entry: BufferedItem, bytes: usize) {
        let mut state = self.0.lock();
        if !state.abandoned {
            state.bytes += bytes;
        }
        state.enqueue(entry);
    }

    /// Records that the queue has received everything up to `revision`.
    pub(crate) fn progress(&self, revision: Revision) {
        let mut state = self.0.lock();

        // A newer progress notification replaces an older one.
        if let Some(BufferedItem::Progress(last)) = state.queue.back_mut() {
            *last = revision;
        } else {
            state.enqueue(BufferedItem::Progress(revision));
        }
    }

    /// Sets the start of the watch, which is its position until an item is taken.
    pub(crate) fn set_start(&self, revision: Revision) {
        self.0.lock().position.get_or_insert(revision);
    }

    /// Sets the epoch of the items that are added from now on.
    pub(crate) fn set_epoch(&self, epoch: u64) {
        let mut state = self.0.lock();
        if state.queue.is_empty() {
            state.epoch = epoch;
        } else {
            state.enqueue(BufferedItem::Epoch(epoch));
        }
    }

    pub(crate) fn created(&self) {
        let mut state = self.0.lock();
        if state.stage == WatchStage::Starting {
            state.stage = WatchStage::Running;
            state.wake();
        }
    }

    pub(crate) fn interrupted(&self, why: Interruption) {
        self.0.lock().push_notice(WatchItem::Interrupted(why));
    }

    pub(crate) fn resumed(&self, endpoint: Endpoint, gap: Duration) {
        self.0
            .lock()
            .push_notice(WatchItem::Resumed { endpoint, gap });
    }

    /// Queues a raw server response. A response with events follows the batch of the same events, so the byte limit
    /// bounds both. Responses without events count towards [`MAX_NOTICES`], except that a cancellation is never
    /// dropped.
    pub(crate) fn response(&self, response: WatchResponse) {
        let mut state = self.0.lock();
        let is_notice = response.events.is_empty();

        if !is_notice || response.canceled || state.notices < MAX_NOTICES {
            state.notices += usize::from(is_notice);
            state.enqueue(BufferedItem::Response(Box::new(response)));
        }
    }

    /// Adds the last item: an error, or the end requested by the program.
    pub(crate) fn end(&self, error: Option<Error>) {
        let mut state = self.0.lock();
        if state.stage != WatchStage::Ended {
            state.stage = WatchStage::Ended;
            state.enqueue(BufferedItem::End(error));
        }
    }

    /// Arranges for [`Taken::drained`] to be set once there is room again. Returns false if the buffer is already
    /// empty.
    pub(crate) fn pause(&self) -> bool {
        let mut state = self.0.lock();
        let half = state.max_bytes / 2;
        state.resume_at_bytes = match state.bytes {
            0 => None,
            bytes if bytes > half => Some(half),
            // The response didn't fit although half of the buffer is free. Wait for an empty buffer, which accepts any
            // size.
            _ => Some(0),
        };
        state.resume_at_bytes.is_some()
    }

    /// Returns whether the program still holds the watch.
    pub(crate) fn is_wanted(&self) -> bool {
        let state = self.0.lock();
        !state.abandoned && state.stage != WatchStage::Ended
    }

    // The watch's side.

    pub(crate) fn abandon(&self) {
        let mut state = self.0.lock();
        state.abandoned = true;
        state.queue.clear();
        state.bytes = 0;
    }

    pub(crate) fn position(&self) -> Option<Revision> {
        self.0.lock().position
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.0.lock().epoch
    }

    /// Ready when the server has confirmed the watcher, or when the watch has ended before that.
    pub(crate) fn poll_created(&self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let mut state = self.0.lock();
        match state.stage {
            WatchStage::Running => return Poll::Ready(Ok(())),
            WatchStage::Ended => return Poll::Ready(Err(state.cause_of_end())),
            WatchStage::Starting => {}
        }

        state.register_waker(cx);
        Poll::Pending
    }

    /// Takes the next item for the program, and advances the position past it.
    pub(crate) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Taken> {
        let mut state = self.0.lock();

        let item = loop {
            let Some(entry) = state.queue.pop_front() else {
                state.register_waker(cx);
                return Poll::Pending;
            };
            match entry {
                BufferedItem::Batch(batch, bytes) => {
                    state.release(bytes);
                    state.position = state.position.max(Some(batch.revision()));
                    break Some(Ok(WatchItem::Events(batch)));
                }
                BufferedItem::Gap(part, bytes) => {
                    state.release(bytes);
                    break Some(Ok(part));
                }
                BufferedItem::Progress(revision) => {
                    state.position = state.position.max(Some(revision));
                    if state.optional_items.progress {
                        break Some(Ok(WatchItem::Progress(revision)));
                    }
                }
                BufferedItem::Epoch(epoch) => state.epoch = epoch,
                BufferedItem::Notice(notice) => {
                    state.notices -= 1;
                    break Some(Ok(notice));
                }
                BufferedItem::Response(response) => {
                    state.notices -= usize::from(response.events.is_empty());
                    #[cfg(feature = "raw")]
                    break Some(Ok(WatchItem::Response(response)));
                }
                BufferedItem::End(error) => break error.map(Err),
            }
        };

        let bytes = state.bytes;
        let drained = state
            .resume_at_bytes
            .take_if(|threshold| bytes <= *threshold)
            .is_some();
        Poll::Ready(Taken { item, drained })
    }
}

impl WatchBufferState {
    fn is_full(&self) -> bool {
        self.bytes >= self.max_bytes
    }

    /// Returns the queued error that ends the watch, or `Closed` if there is none.
    fn cause_of_end(&self) -> Error {
        for entry in &self.queue {
            if let BufferedItem::End(Some(error)) = entry {
                return error.clone();
            }
        }
        Error::closed()
    }

    /// Frees space, and wakes a stream that is waiting for it.
    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if let Some(stream) = self.stream_waker.take() {
            stream.wake();
        }
    }

    fn enqueue(&mut self, entry: BufferedItem) {
        if !self.abandoned {
            self.queue.push_back(entry);
            self.wake();
        }
    }

    fn push_notice(&mut self, notice: WatchItem) {
        let is_resumption = matches!(notice, WatchItem::Resumed { .. });
        // Every reported interruption must be followed by a notice of its end.
        let should_queue = if is_resumption {
            self.is_interrupted
        } else {
            self.notices < MAX_NOTICES || self.ends_with_events()
        };

        if self.optional_items.notices && should_queue && !self.abandoned {
            self.is_interrupted = !is_resumption;
            self.notices += 1;
            self.enqueue(BufferedItem::Notice(notice));
        }
    }

    /// Returns whether events were queued after the last notice.
    ///
    /// An interruption after events is always reported, so that the program can check that the store still has
    /// those events. The byte limit on events also bounds the number of such notices.
    fn ends_with_events(&self) -> bool {
        let last = self
            .queue
            .iter()
            .rfind(|entry| !matches!(entry, BufferedItem::Progress(_) | BufferedItem::Epoch(_)));
        matches!(last, Some(BufferedItem::Batch(..) | BufferedItem::Gap(..)))
    }

    fn register_waker(&mut self, cx: &Context<'_>) {
        match &self.waker {
            Some(waker) if waker.will_wake(cx.waker()) => {}
            _ => self.waker = Some(cx.waker().clone()),
        }
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    fn batch(revision: i64) -> Batch {
        Batch::new(Vec::new(), Revision::new(revision).unwrap())
    }

    fn take(buffer: &WatchBuffer) -> Option<Taken> {
        match buffer.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(taken) => Some(taken),
            Poll::Pending => None,
        }
    }

    #[test]
    fn a_full_buffer_pauses_until_it_is_half_empty() {
        let buffer = WatchBuffer::new(100, OptionalItems::default());
        assert!(
            buffer.has_room(500),
            "a revision that is larger than an empty buffer has to go through"
        );

        for revision in 1..=5 {
            assert!(buffer.has_room(20));
            buffer.push(batch(revision), 20);
        }
        assert!(!buffer.has_room(1));
        assert!(buffer.pause());

        let drained: Vec<_> = (0..5).map(|_| take(&buffer).unwrap().drained).collect();
        assert_eq!(drained, [false, false, true, false, false]);
        assert!(
            !buffer.pause(),
            "there is room, so nothing would resume the stream"
        );
        assert!(take(&buffer).is_none());
    }

    #[test]
    fn oversized_responses_wait_for_an_empty_buffer() {
        let buffer = WatchBuffer::new(100, OptionalItems::default());
        buffer.push(batch(1), 20);
        buffer.push(batch(2), 20);
        assert!(!buffer.has_room(70));
        assert!(buffer.pause(), "the response doesn't fit, so it must wait");
        let drained: Vec<_> = (0..2).map(|_| take(&buffer).unwrap().drained).collect();
        assert_eq!(drained, [false, true]);
        assert!(buffer.has_room(70));
    }

    #[test]
    fn progress_advances_the_position_and_only_the_latest_is_queued() {
        let buffer = WatchBuffer::new(
            100,
            OptionalItems {
                progress: true,
                notices: false,
            },
        );
        buffer.set_start(Revision::new(3).unwrap());
        assert_eq!(buffer.position(), Revision::new(3));

        for revision in 4..9 {
            buffer.progress(Revision::new(revision).unwrap());
        }
        buffer.interrupted(Interruption::SlowConsumer);

        assert!(
            matches!(take(&buffer).unwrap().item, Some(Ok(WatchItem::Progress(r))) if r.get() == 8)
        );
        assert!(take(&buffer).is_none());
        assert_eq!(buffer.position(), Revision::new(8));
    }

    #[test]
    fn unread_notices_are_bounded() {
        let buffer = WatchBuffer::new(
            100,
            OptionalItems {
                progress: false,
                notices: true,
            },
        );
        for _ in 0..100 {
            buffer.interrupted(Interruption::SlowConsumer);
        }
        buffer.end(None);

        let items = std::iter::from_fn(|| take(&buffer).and_then(|taken| taken.item)).count();
        assert_eq!(items, MAX_NOTICES);
    }

    #[test]
    fn every_reported_interruption_is_followed_by_its_end() {
        let buffer = WatchBuffer::new(
            100,
            OptionalItems {
                progress: false,
                notices: true,
            },
        );
        for _ in 0..MAX_NOTICES {
            buffer.interrupted(Interruption::SlowConsumer);
            buffer.resumed(Endpoint::parse("a:1").unwrap(), Duration::ZERO);
        }
        buffer.interrupted(Interruption::SlowConsumer);

        let notices: Vec<_> = std::iter::from_fn(|| take(&buffer)?.item)
            .map(|item| matches!(item, Ok(WatchItem::Interrupted(_))))
            .collect();
        assert_eq!(notices, [true, false].repeat(MAX_NOTICES / 2));
    }

    #[test]
    fn an_interruption_between_events_is_always_reported() {
        let buffer = WatchBuffer::new(
            100,
            OptionalItems {
                progress: false,
                notices: true,
            },
        );
        for revision in 1..=50 {
            buffer.push(batch(revision), 1);
            buffer.interrupted(Interruption::Moved);
            buffer.resumed(Endpoint::parse("a:1").unwrap(), Duration::ZERO);
        }

        assert_eq!(std::iter::from_fn(|| take(&buffer)?.item).count(), 150);
    }

    #[test]
    fn the_end_is_delivered_once_after_all_events() {
        let buffer = WatchBuffer::new(100, OptionalItems::default());
        buffer.created();
        buffer.push(batch(1), 1);
        buffer.end(Some(Error::new(ErrorKind::Cancelled)));
        buffer.end(Some(Error::closed()));

        assert!(matches!(
            take(&buffer).unwrap().item,
            Some(Ok(WatchItem::Events(_)))
        ));
        assert!(
            matches!(take(&buffer).unwrap().item, Some(Err(e)) if e.kind() == ErrorKind::Cancelled)
        );
        assert!(take(&buffer).is_none());
    }

    #[test]
    fn a_watcher_that_never_started_reports_the_reason() {
        let buffer = WatchBuffer::new(100, OptionalItems::default());
        let mut cx = Context::from_waker(Waker::noop());
        assert!(buffer.poll_created(&mut cx).is_pending());

        buffer.end(Some(Error::new(ErrorKind::PermissionDenied)));
        let Poll::Ready(Err(error)) = buffer.poll_created(&mut cx) else {
            panic!("not ready")
        };
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    }
}
