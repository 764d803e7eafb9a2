//! Notifications from the writing thread to a stream: which revisions may concern it, and when to wake up.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use stentor_proto::Revision;

use super::audience::{Bookmark, Missed};
use super::filter::StreamId;
use crate::sync::Mutex;

/// Maximum number of revisions recorded individually. After that, the stream checks every later revision.
pub(super) const MAX_REVISIONS: usize = 64;

/// A revision that may concern a stream, with its commit time in milliseconds since the Unix epoch.
pub(crate) type Notice = (Revision, u64);

/// The revisions that may concern a stream and that it has not taken yet. Bounded in size.
#[derive(Default)]
pub(crate) struct Inbox(Mutex<Notifications>);

#[derive(Default)]
struct Notifications {
    /// In ascending order.
    revisions: VecDeque<Notice>,
    /// Every revision from this one on may concern the stream.
    all_from: Option<Notice>,
    /// The newest revision that was recorded.
    last: Revision,
    /// The broadcasts that may have more revisions for the stream. Those follow one that was recorded.
    bookmarks: Vec<Bookmark>,
    /// True if the stream has something to do besides delivering events.
    is_signaled: bool,
    waker: Option<Waker>,
}

impl Notifications {
    fn first(&self) -> Option<Notice> {
        self.revisions
            .front()
            .copied()
            .into_iter()
            .chain(self.all_from)
            .min()
    }

    fn insert(&mut self, notice @ (revision, _): Notice) {
        self.last = self.last.max(revision);
        if self.all_from.is_some_and(|(from, _)| from <= revision) {
            return;
        }

        match self
            .revisions
            .binary_search_by_key(&revision, |(other, _)| *other)
        {
            Ok(_) => {}
            Err(at) if self.revisions.len() < MAX_REVISIONS => self.revisions.insert(at, notice),
            Err(_) => self.all_from = Some(notice),
        }
    }

    fn insert_all(&mut self, first: Notice, last: Revision) {
        self.all_from = Some(self.all_from.map_or(first, |from| from.min(first)));
        self.last = self.last.max(last);
    }

    /// Collects the revisions of broadcasts, and listens to those again.
    fn resume_broadcasts(&mut self, stream: StreamId) {
        while let Some(bookmark) = self.bookmarks.pop() {
            bookmark.resume(stream, |missed| match missed {
                Missed::One(notice) => self.insert(notice),
                Missed::Between(first, (last, _)) => self.insert_all(first, last),
            });
        }
    }
}

/// Revisions that a stream has taken from its inbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Notified {
    /// Individually recorded revisions, ascending.
    revisions: Vec<Revision>,
    /// If set, every revision from this one on is included as well.
    all_from: Option<Revision>,
}

impl Notified {
    /// Returns whether a change at `revision` may concern the stream.
    pub(crate) fn has(&self, revision: Revision) -> bool {
        self.all_from.is_some_and(|from| from <= revision)
            || self.revisions.binary_search(&revision).is_ok()
    }
}

impl Inbox {
    /// Records that a change at `revision` may concern the stream. Doesn't wake it: call [`Inbox::wake`] once the
    /// revision is visible.
    pub(crate) fn notify(&self, revision: Revision, unix_ms: u64) {
        self.0.lock().insert((revision, unix_ms));
    }

    /// Like [`Inbox::notify`], for a broadcast that won't notify the stream again until [`Inbox::take`].
    pub(crate) fn notify_once(&self, bookmark: Bookmark) {
        let mut state = self.0.lock();
        state.insert(bookmark.notice);
        state.bookmarks.push(bookmark);
    }

    /// Records that any change from `revision` to `newest` may concern the stream, because they were not checked.
    pub(crate) fn notify_all(&self, revision: Revision, newest: Revision, unix_ms: u64) {
        let mut state = self.0.lock();
        state.insert_all((revision, unix_ms), newest);
        // An older store may have replaced the one that earlier notices came from.
        state.last = newest;
        state.is_signaled = true;
    }

    /// Makes the next [`Inbox::poll`] ready.
    pub(crate) fn signal(&self) {
        self.0.lock().is_signaled = true;
    }

    /// Makes the stream run, even without events.
    pub(crate) fn alert(&self) {
        // A task that woke before the signal would go back to sleep.
        self.signal();
        self.wake();
    }

    /// Wakes the stream's task if it is waiting.
    pub(crate) fn wake(&self) {
        let waker = self.0.lock().waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns the first recorded revision, if it is at most `tip`.
    pub(crate) fn first(&self, tip: Revision) -> Option<Revision> {
        self.first_since(tip).map(|(first, _)| first)
    }

    /// Like [`Inbox::first`], with its commit time in milliseconds since the Unix epoch.
    pub(crate) fn first_since(&self, tip: Revision) -> Option<Notice> {
        self.0.lock().first().filter(|(first, _)| *first <= tip)
    }

    /// Removes and returns the revisions up to `to`, and the newest one that was recorded. The stream
    /// may not be woken for that one: use [`Hub::take_notified`](super::Hub::take_notified).
    pub(super) fn take(&self, stream: StreamId, to: Revision) -> (Notified, Revision) {
        let mut state = self.0.lock();
        state.resume_broadcasts(stream);

        let mut notified = Notified::default();
        while let Some((revision, _)) = state.revisions.front().copied().filter(|(r, _)| *r <= to) {
            state.revisions.pop_front();
            notified.revisions.push(revision);
        }
        if let Some((from, unix_ms)) = state.all_from.filter(|(from, _)| *from <= to) {
            notified.all_from = Some(from);
            // Later revisions were not recorded individually, but there may be some.
            state.all_from = (state.last > to).then(|| (to.next(), unix_ms));
        }
        (notified, state.last)
    }

    /// Ready if a stream at `tip` has something to do. `tip` is read under the lock, so a concurrent change of it is
    /// either seen here or followed by a wake-up.
    pub(crate) fn poll(&self, cx: &mut Context<'_>, tip: impl FnOnce() -> Revision) -> Poll<()> {
        let mut state = self.0.lock();
        let due = std::mem::take(&mut state.is_signaled)
            || state.first().is_some_and(|(first, _)| first <= tip());
        if due {
            return Poll::Ready(());
        }
        match &mut state.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(revision: i64) -> Revision {
        Revision::new(revision).unwrap()
    }

    #[test]
    fn inbox_records_few_revisions_individually_then_all() {
        let inbox = Inbox::default();
        assert_eq!(inbox.first(at(1000)), None);
        for n in 1..=100 {
            inbox.notify(at(2 * n), 7 * n as u64);
            inbox.notify(at(2 * n), 7 * n as u64);
        }
        assert_eq!(inbox.first(at(1)), None);
        assert_eq!(inbox.first_since(at(2)), Some((at(2), 7)));
        let notified = inbox.take(StreamId(0), at(7)).0;
        assert_eq!(
            (notified.revisions, notified.all_from),
            (vec![at(2), at(4), at(6)], None)
        );
        let notified = inbox.take(StreamId(0), at(140)).0;
        assert_eq!(
            (notified.revisions.len(), notified.all_from),
            (61, Some(at(130)))
        );
        assert!(notified.has(at(128)) && !notified.has(at(129)) && notified.has(at(131)));
        // Later revisions are not known individually.
        assert_eq!(inbox.first(at(1000)), Some(at(141)));
        assert_eq!(
            inbox.take(StreamId(0), at(300)).0,
            Notified {
                revisions: vec![],
                all_from: Some(at(141))
            }
        );
        assert_eq!(inbox.first(at(1000)), None);
        inbox.notify(at(302), 0);
        assert_eq!(
            inbox.take(StreamId(0), at(302)).0,
            Notified {
                revisions: vec![at(302)],
                all_from: None
            }
        );
    }

    #[test]
    fn inbox_is_ready_once_the_revision_is_visible() {
        let inbox = Inbox::default();
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(inbox.poll(cx, || at(5)).is_pending());
        inbox.notify(at(6), 0);
        assert!(inbox.poll(cx, || at(5)).is_pending());
        assert!(inbox.poll(cx, || at(6)).is_ready());
        inbox.take(StreamId(0), at(6));
        inbox.signal();
        assert!(inbox.poll(cx, || at(6)).is_ready());
        assert!(inbox.poll(cx, || at(6)).is_pending());
    }
}
