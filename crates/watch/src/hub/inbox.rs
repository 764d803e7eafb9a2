//! Notifications from the writing thread to a stream: which revisions may concern it, and when to wake up.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use stentor_proto::Revision;

use super::audience::{Bookmark, MissedNotices};
use super::filter::StreamId;
use crate::sync::Mutex;

/// Maximum number of revisions recorded individually. After that, the stream checks every later revision.
pub(super) const MAX_REVISIONS: usize = 64;

/// A revision that may concern a stream. Notices are ordered by revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Notice {
    pub(crate) revision: Revision,
    /// Commit time in milliseconds since the Unix epoch, or 0 if it is unknown.
    pub(crate) unix_ms: u64,
}

impl Notice {
    /// Returns the commit time. It is unknown for revisions that arrived by replacing the whole store.
    pub(crate) fn known_unix_ms(self) -> Option<u64> {
        (self.unix_ms > 0).then_some(self.unix_ms)
    }
}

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
    /// Broadcasts to which the stream stopped listening. They may hold further revisions, all after a recorded one.
    bookmarks: Vec<Bookmark>,
    /// True if the stream has something to do besides delivering events.
    is_signaled: bool,
    waker: Option<Waker>,
}

impl Notifications {
    fn first(&self) -> Option<Notice> {
        let individual = self.revisions.front().copied();
        individual.into_iter().chain(self.all_from).min()
    }

    fn insert(&mut self, notice: Notice) {
        let revision = notice.revision;
        self.last = self.last.max(revision);
        if self.all_from.is_some_and(|from| from.revision <= revision) {
            return;
        }

        match self
            .revisions
            .binary_search_by_key(&revision, |other| other.revision)
        {
            Ok(_) => {}
            Err(at) if self.revisions.len() < MAX_REVISIONS => self.revisions.insert(at, notice),
            Err(_) => self.all_from = Some(notice),
        }
    }

    /// Records that every revision from `first` to `last` may concern the stream.
    fn insert_all(&mut self, first: Notice, last: Revision) {
        self.all_from = Some(self.all_from.map_or(first, |from| from.min(first)));
        self.last = self.last.max(last);
    }

    /// Collects the revisions that the stream has missed from its broadcasts, and lets it listen to them again.
    fn resume_broadcasts(&mut self, stream: StreamId) {
        while let Some(bookmark) = self.bookmarks.pop() {
            bookmark.resume(stream, |missed| match missed {
                MissedNotices::One(notice) => self.insert(notice),
                MissedNotices::Between(first, last) => self.insert_all(first, last.revision),
            });
        }
    }
}

/// Revisions that a stream has taken from its inbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NotifiedRevisions {
    /// Individually recorded revisions, ascending.
    revisions: Vec<Revision>,
    /// If set, every revision from this one on is included as well.
    all_from: Option<Revision>,
}

impl NotifiedRevisions {
    /// Returns whether a change at `revision` may concern the stream.
    pub(crate) fn has(&self, revision: Revision) -> bool {
        self.all_from.is_some_and(|from| from <= revision)
            || self.revisions.binary_search(&revision).is_ok()
    }
}

impl Inbox {
    /// Records that a revision may concern the stream. Doesn't wake it: call [`Inbox::wake`] once the revision is visible.
    pub(crate) fn notify(&self, notice: Notice) {
        self.0.lock().insert(notice);
    }

    /// Like [`Inbox::notify`], for a broadcast that won't notify the stream again until [`Inbox::take`].
    pub(crate) fn notify_once(&self, bookmark: Bookmark) {
        let mut state = self.0.lock();
        state.insert(bookmark.notice);
        state.bookmarks.push(bookmark);
    }

    /// Records that any change from `first` to `newest` may concern the stream, because they were not checked.
    pub(crate) fn notify_all(&self, first: Notice, newest: Revision) {
        let mut state = self.0.lock();
        state.insert_all(first, newest);
        // This can lower `last`, which is needed if the store was replaced by an older one.
        state.last = newest;
        state.is_signaled = true;
    }

    /// Makes the next [`Inbox::poll`] ready.
    pub(crate) fn signal(&self) {
        self.0.lock().is_signaled = true;
    }

    /// Makes the stream run, even without events.
    pub(crate) fn alert(&self) {
        // Signal first, or the woken task could find nothing to do and go back to sleep.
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
        self.first_notice(tip).map(|notice| notice.revision)
    }

    /// Like [`Inbox::first`], with the commit time.
    pub(crate) fn first_notice(&self, tip: Revision) -> Option<Notice> {
        self.0.lock().first().filter(|first| first.revision <= tip)
    }

    /// Removes and returns the revisions up to `to`.
    ///
    /// Also returns the newest recorded revision. If that came from a broadcast, the writer may never wake the stream
    /// for it, so [`Hub::take_notified`](super::Hub::take_notified) schedules a wake-up.
    pub(super) fn take(&self, stream: StreamId, to: Revision) -> (NotifiedRevisions, Revision) {
        let mut state = self.0.lock();
        state.resume_broadcasts(stream);

        let mut notified = NotifiedRevisions::default();
        while let Some(&notice) = state.revisions.front()
            && notice.revision <= to
        {
            state.revisions.pop_front();
            notified.revisions.push(notice.revision);
        }

        if let Some(from) = state.all_from
            && from.revision <= to
        {
            notified.all_from = Some(from.revision);
            // If the range of unchecked revisions extends beyond `to`, keep the rest of it.
            state.all_from = if state.last > to {
                Some(Notice {
                    revision: to.next(),
                    ..from
                })
            } else {
                None
            };
        }

        (notified, state.last)
    }

    /// Ready if a stream at `tip` has something to do. `tip` is read under the lock, so a concurrent change of it is
    /// either seen here or followed by a wake-up.
    pub(crate) fn poll(&self, cx: &mut Context<'_>, tip: impl FnOnce() -> Revision) -> Poll<()> {
        let mut state = self.0.lock();
        let is_signaled = std::mem::take(&mut state.is_signaled);
        if is_signaled || state.first().is_some_and(|first| first.revision <= tip()) {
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
    use crate::tests::at;

    fn notice(revision: i64, unix_ms: u64) -> Notice {
        Notice {
            revision: at(revision),
            unix_ms,
        }
    }

    #[test]
    fn inbox_records_few_revisions_individually_then_all() {
        let inbox = Inbox::default();
        assert_eq!(inbox.first(at(1000)), None);

        for n in 1..=100 {
            inbox.notify(notice(2 * n, 7 * n as u64));
            inbox.notify(notice(2 * n, 7 * n as u64));
        }
        assert_eq!(inbox.first(at(1)), None);
        assert_eq!(inbox.first_notice(at(2)), Some(notice(2, 7)));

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
            NotifiedRevisions {
                revisions: vec![],
                all_from: Some(at(141))
            }
        );
        assert_eq!(inbox.first(at(1000)), None);

        inbox.notify(notice(302, 0));
        assert_eq!(
            inbox.take(StreamId(0), at(302)).0,
            NotifiedRevisions {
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

        inbox.notify(notice(6, 0));
        assert!(inbox.poll(cx, || at(5)).is_pending());
        assert!(inbox.poll(cx, || at(6)).is_ready());

        inbox.take(StreamId(0), at(6));
        inbox.signal();
        assert!(inbox.poll(cx, || at(6)).is_ready());
        assert!(inbox.poll(cx, || at(6)).is_pending());
    }
}
