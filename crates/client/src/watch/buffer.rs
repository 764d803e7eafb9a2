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
pub(crate) struct Buffer(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    queue: VecDeque<Entry>,
    /// Total size of the queued batches.
    bytes: usize,
    limit: usize,
    /// Number of queued notices.
    notices: usize,
    /// True between an interruption and the notice that it ended.
    is_interrupted: bool,
    optional_items: OptionalItems,
    stage: Stage,
    /// Set while the group has paused the watcher. The watcher resumes when at most this many bytes are left.
    paused_until: Option<usize>,
    /// True if the watch was dropped.
    abandoned: bool,
    /// Last revision that the program has taken completely.
    position: Option<Revision>,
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
enum Stage {
    /// The server has not confirmed the watcher yet.
    #[default]
    Starting,
    Running,
    Ended,
}

#[derive(Debug)]
enum Entry {
    Batch(Batch, usize),
    /// A part of a gap, and its size.
    Gap(WatchItem, usize),
    Progress(Revision),
    Notice(WatchItem),
    Response(Box<WatchResponse>),
    End(Option<Error>),
}

/// Number of queued notices beyond which repeated ones are dropped.
const NOTICES: usize = 16;

/// Result of [`Buffer::poll_next`].
pub(crate) struct Taken {
    pub(crate) item: Option<Result<WatchItem, Error>>,
    /// True if the buffer has room again for a paused watcher, so that its group must be notified.
    pub(crate) drained: bool,
}

impl Buffer {
    pub(crate) fn new(limit: usize, optional_items: OptionalItems) -> Buffer {
        Buffer(Arc::new(Mutex::new(Inner {
            limit,
            optional_items,
            ..Inner::default()
        })))
    }

    // The group's side.

    /// Returns whether `bytes` more bytes fit. An empty buffer accepts any number, since a revision can't be divided.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        let inner = self.0.lock();
        inner.bytes == 0 || inner.bytes + bytes <= inner.limit
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.lock().is_full()
    }

    /// Ready when the buffer isn't full.
    pub(crate) fn poll_room(&self, cx: &Context<'_>) -> Poll<()> {
        let mut inner = self.0.lock();
        if !inner.is_full() {
            return Poll::Ready(());
        }
        inner.stream_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(crate) fn push(&self, batch: Batch, bytes: usize) {
        self.push_entry(Entry::Batch(batch, bytes), bytes);
    }

    pub(crate) fn push_gap(&self, part: WatchItem, bytes: usize) {
        self.push_entry(Entry::Gap(part, bytes), bytes);
    }

    fn push_entry(&self, entry: Entry, bytes: usize) {
        let mut inner = self.0.lock();
        if !inner.abandoned {
            inner.bytes += bytes;
        }
        inner.put(entry);
    }

    /// Records that the queue has received everything up to `revision`.
    pub(crate) fn progress(&self, revision: Revision) {
        let mut inner = self.0.lock();
        // A newer progress notification replaces an older one.
        if let Some(Entry::Progress(last)) = inner.queue.back_mut() {
            *last = revision;
        } else {
            inner.put(Entry::Progress(revision));
        }
    }

    /// Sets the start of the watch, which is its position until an item is taken.
    pub(crate) fn set_start(&self, revision: Revision) {
        self.0.lock().position.get_or_insert(revision);
    }

    pub(crate) fn created(&self) {
        let mut inner = self.0.lock();
        if inner.stage == Stage::Starting {
            inner.stage = Stage::Running;
            inner.wake();
        }
    }

    pub(crate) fn interrupted(&self, why: Interruption) {
        self.0.lock().notice(WatchItem::Interrupted(why));
    }

    pub(crate) fn resumed(&self, endpoint: Endpoint, gap: Duration) {
        self.0.lock().notice(WatchItem::Resumed { endpoint, gap });
    }

    /// Adds a message of the server. One with events follows their batch, and is limited by that; others are limited
    /// like notices.
    pub(crate) fn response(&self, response: WatchResponse) {
        let mut inner = self.0.lock();
        if !response.events.is_empty() || response.canceled || inner.notices < NOTICES {
            inner.notices += usize::from(response.events.is_empty());
            inner.put(Entry::Response(Box::new(response)));
        }
    }

    /// Adds the last item: an error, or the end requested by the program.
    pub(crate) fn end(&self, error: Option<Error>) {
        let mut inner = self.0.lock();
        if inner.stage != Stage::Ended {
            inner.stage = Stage::Ended;
            inner.put(Entry::End(error));
        }
    }

    /// Requests a notification when there is room again. Returns false if the buffer is already empty.
    pub(crate) fn pause(&self) -> bool {
        let mut inner = self.0.lock();
        let half = inner.limit / 2;
        inner.paused_until = match inner.bytes {
            0 => None,
            bytes if bytes > half => Some(half),
            // A response that doesn't fit beside other items is accepted by an empty buffer.
            _ => Some(0),
        };
        inner.paused_until.is_some()
    }

    /// Returns whether the program still holds the watch.
    pub(crate) fn is_wanted(&self) -> bool {
        let inner = self.0.lock();
        !inner.abandoned && inner.stage != Stage::Ended
    }

    // The watch's side.

    pub(crate) fn abandon(&self) {
        let mut inner = self.0.lock();
        inner.abandoned = true;
        inner.queue.clear();
        inner.bytes = 0;
    }

    pub(crate) fn position(&self) -> Option<Revision> {
        self.0.lock().position
    }

    /// Ready when the server has confirmed the watcher, or when the watch has ended before that.
    pub(crate) fn poll_created(&self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let mut inner = self.0.lock();
        match inner.stage {
            Stage::Running => return Poll::Ready(Ok(())),
            Stage::Ended => {
                let error = inner.queue.iter().find_map(|entry| match entry {
                    Entry::End(error) => Some(error.clone()),
                    _ => None,
                });
                return Poll::Ready(Err(error.flatten().unwrap_or_else(Error::closed)));
            }
            Stage::Starting => {}
        }
        inner.listen(cx);
        Poll::Pending
    }

    pub(crate) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Taken> {
        let mut inner = self.0.lock();
        let item = loop {
            let Some(entry) = inner.queue.pop_front() else {
                inner.listen(cx);
                return Poll::Pending;
            };
            match entry {
                Entry::Batch(batch, bytes) => {
                    inner.release(bytes);
                    inner.position = inner.position.max(Some(batch.revision()));
                    break Some(Ok(WatchItem::Events(batch)));
                }
                Entry::Gap(part, bytes) => {
                    inner.release(bytes);
                    break Some(Ok(part));
                }
                Entry::Progress(revision) => {
                    inner.position = inner.position.max(Some(revision));
                    if inner.optional_items.progress {
                        break Some(Ok(WatchItem::Progress(revision)));
                    }
                }
                Entry::Notice(notice) => {
                    inner.notices -= 1;
                    break Some(Ok(notice));
                }
                Entry::Response(response) => {
                    inner.notices -= usize::from(response.events.is_empty());
                    #[cfg(feature = "raw")]
                    break Some(Ok(WatchItem::Response(response)));
                }
                Entry::End(error) => break error.map(Err),
            }
        };
        let bytes = inner.bytes;
        let drained = inner.paused_until.take_if(|left| bytes <= *left).is_some();
        Poll::Ready(Taken { item, drained })
    }
}

impl Inner {
    fn is_full(&self) -> bool {
        self.bytes >= self.limit
    }

    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if let Some(stream) = self.stream_waker.take() {
            stream.wake();
        }
    }

    fn put(&mut self, entry: Entry) {
        if !self.abandoned {
            self.queue.push_back(entry);
            self.wake();
        }
    }

    fn notice(&mut self, notice: WatchItem) {
        let resumes = matches!(notice, WatchItem::Resumed { .. });
        // Every reported interruption must be followed by a notice of its end.
        let fits = if resumes {
            self.is_interrupted
        } else {
            self.notices < NOTICES || self.ends_with_events()
        };
        if self.optional_items.notices && fits && !self.abandoned {
            self.is_interrupted = !resumes;
            self.notices += 1;
            self.put(Entry::Notice(notice));
        }
    }

    /// Returns whether events were queued after the last notice. An interruption is then reported in any case, so that the
    /// program can check that the store still has them. The limit on events bounds these notices.
    fn ends_with_events(&self) -> bool {
        matches!(
            self.queue
                .iter()
                .rfind(|entry| !matches!(entry, Entry::Progress(_))),
            Some(Entry::Batch(..) | Entry::Gap(..))
        )
    }

    fn listen(&mut self, cx: &Context<'_>) {
        if !self
            .waker
            .as_ref()
            .is_some_and(|waker| waker.will_wake(cx.waker()))
        {
            self.waker = Some(cx.waker().clone());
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

    fn take(buffer: &Buffer) -> Option<Taken> {
        match buffer.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(taken) => Some(taken),
            Poll::Pending => None,
        }
    }

    #[test]
    fn a_full_buffer_pauses_until_it_is_half_empty() {
        let buffer = Buffer::new(100, OptionalItems::default());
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
        let buffer = Buffer::new(100, OptionalItems::default());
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
        let buffer = Buffer::new(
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
        let buffer = Buffer::new(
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
        assert_eq!(items, NOTICES);
    }

    #[test]
    fn every_reported_interruption_is_followed_by_its_end() {
        let buffer = Buffer::new(
            100,
            OptionalItems {
                progress: false,
                notices: true,
            },
        );
        for _ in 0..NOTICES {
            buffer.interrupted(Interruption::SlowConsumer);
            buffer.resumed(Endpoint::parse("a:1").unwrap(), Duration::ZERO);
        }
        buffer.interrupted(Interruption::SlowConsumer);
        let notices: Vec<_> = std::iter::from_fn(|| take(&buffer)?.item)
            .map(|item| matches!(item, Ok(WatchItem::Interrupted(_))))
            .collect();
        assert_eq!(notices, [true, false].repeat(NOTICES / 2));
    }

    #[test]
    fn an_interruption_between_events_is_always_reported() {
        let buffer = Buffer::new(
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
        let buffer = Buffer::new(100, OptionalItems::default());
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
        let buffer = Buffer::new(100, OptionalItems::default());
        let mut cx = Context::from_waker(Waker::noop());
        assert!(buffer.poll_created(&mut cx).is_pending());
        buffer.end(Some(Error::new(ErrorKind::PermissionDenied)));
        let Poll::Ready(Err(error)) = buffer.poll_created(&mut cx) else {
            panic!("not ready")
        };
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    }
}
