//! Notifications from the writing thread to a stream: which revisions may concern it, and when to wake up.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use stentor_proto::Revision;

use crate::sync::Mutex;

/// Maximum number of revisions recorded individually. After that, the stream checks every later revision.
const MAX_REVISIONS: usize = 64;

/// The revisions that may concern a stream and that it has not taken yet. Bounded in size.
#[derive(Default)]
pub(crate) struct Inbox(Mutex<Notifications>);

#[derive(Default)]
struct Notifications {
    /// Revisions with their commit time, in milliseconds since the Unix epoch.
    revisions: VecDeque<(Revision, u64)>,
    /// Every revision from this one on may concern the stream.
    all_from: Option<(Revision, u64)>,
    /// The newest revision that was recorded.
    last: Revision,
    /// True if the stream has something to do besides delivering events.
    is_signaled: bool,
    waker: Option<Waker>,
}

impl Notifications {
    fn first(&self) -> Option<(Revision, u64)> {
        self.revisions
            .front()
            .copied()
            .into_iter()
            .chain(self.all_from)
            .min()
    }
}

/// Revisions that a stream has taken from its inbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Notified {
    /// Individually recorded revisions, ascending.
    pub(crate) revisions: Vec<Revision>,
    /// If set, every revision from this one on is included as well.
    all_from: Option<Revision>,
}

impl Notified {
    /// Returns whether a change at `revision` may concern the stream.
    pub(crate) fn has(&self, revision: Revision) -> bool {
        self.all_from.is_some_and(|from| from <= revision)
            || self.revisions.binary_search(&revision).is_ok()
    }

    /// Returns the first included revision at or above `revision`.
    pub(crate) fn next(&self, revision: Revision) -> Option<Revision> {
        let at = self
            .revisions
            .partition_point(|notified| *notified < revision);
        let all = self.all_from.map(|from| from.max(revision));
        self.revisions.get(at).copied().into_iter().chain(all).min()
    }
}

impl Inbox {
    /// Records that a change at `revision` may concern the stream. Doesn't wake it: call [`Inbox::wake`] once the
    /// revision is visible.
    pub(crate) fn notify(&self, revision: Revision, unix_ms: u64) {
        let mut state = self.0.lock();
        if state.last == revision {
            return;
        }
        state.last = revision;
        if state.all_from.is_some() {
            return;
        }
        if state.revisions.len() < MAX_REVISIONS {
            state.revisions.push_back((revision, unix_ms));
        } else {
            state.all_from = Some((revision, unix_ms));
        }
    }

    /// Records that any change from `revision` to `newest` may concern the stream, because they were not checked.
    pub(crate) fn notify_all(&self, revision: Revision, newest: Revision, unix_ms: u64) {
        let mut state = self.0.lock();
        state.all_from = Some(
            state
                .all_from
                .map_or((revision, unix_ms), |from| from.min((revision, unix_ms))),
        );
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
    pub(crate) fn first_since(&self, tip: Revision) -> Option<(Revision, u64)> {
        self.0.lock().first().filter(|(first, _)| *first <= tip)
    }

    /// Returns what [`Inbox::take`] would return, without removing it.
    pub(crate) fn peek(&self, to: Revision) -> Notified {
        let state = self.0.lock();
        let revisions = state
            .revisions
            .iter()
            .map(|(revision, _)| *revision)
            .filter(|r| *r <= to)
            .collect();
        Notified {
            revisions,
            all_from: state
                .all_from
                .map(|(from, _)| from)
                .filter(|from| *from <= to),
        }
    }

    /// Removes and returns the recorded revisions up to `to`.
    pub(crate) fn take(&self, to: Revision) -> Notified {
        let mut state = self.0.lock();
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
        notified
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
        assert_eq!(
            inbox.peek(at(7)),
            Notified {
                revisions: vec![at(2), at(4), at(6)],
                all_from: None
            }
        );
        let notified = inbox.take(at(7));
        assert_eq!(
            (notified.next(at(3)), notified.next(at(7))),
            (Some(at(4)), None)
        );
        assert_eq!(
            (notified.revisions, notified.all_from),
            (vec![at(2), at(4), at(6)], None)
        );
        let notified = inbox.take(at(140));
        assert_eq!(
            (notified.revisions.len(), notified.all_from),
            (61, Some(at(130)))
        );
        assert_eq!(
            (
                notified.next(at(128)),
                notified.next(at(129)),
                notified.next(at(500))
            ),
            (Some(at(128)), Some(at(130)), Some(at(500)))
        );
        // Later revisions are not known individually.
        assert_eq!(inbox.first(at(1000)), Some(at(141)));
        assert_eq!(
            inbox.take(at(300)),
            Notified {
                revisions: vec![],
                all_from: Some(at(141))
            }
        );
        assert_eq!(inbox.first(at(1000)), None);
        inbox.notify(at(302), 0);
        assert_eq!(
            inbox.take(at(302)),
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
        inbox.take(at(6));
        inbox.signal();
        assert!(inbox.poll(cx, || at(6)).is_ready());
        assert!(inbox.poll(cx, || at(6)).is_pending());
    }
}
