//! Keeps a busy task from polling things that haven't changed.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Polls sources of rare signals only after one of them has woken the task.
///
/// A watch stream is woken for each event, and also waits for requests, a shutdown, the loss of the
/// leader and more. Polling all those each time costs more than sending the event.
#[derive(Debug, Default)]
pub struct WakeFilter {
    /// The waker of the last poll, if that poll returned `Pending`.
    signal: Option<Arc<Signal>>,
}

/// The waker that the sources get.
#[derive(Debug)]
struct Signal {
    /// True if the sources were pending, and none has woken the task since.
    is_quiet: AtomicBool,
    task: Waker,
}

impl Signal {
    fn new(task: &Waker) -> Arc<Signal> {
        Arc::new(Signal {
            is_quiet: AtomicBool::new(true),
            task: task.clone(),
        })
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        // Clear the flag before waking, or the task could skip the sources and go back to sleep.
        self.is_quiet.store(false, Ordering::SeqCst);
        self.task.wake_by_ref();
    }
}

impl WakeFilter {
    /// Calls `sources`, unless it returned `Pending` last time and hasn't woken the task since. It must poll the same
    /// things each time.
    pub fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        sources: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if self.is_quiet(cx) {
            return Poll::Pending;
        }

        let signal = Signal::new(cx.waker());
        let polled = sources(&mut Context::from_waker(&Waker::from(signal.clone())));
        self.signal = polled.is_pending().then_some(signal);
        polled
    }

    /// Returns whether the sources are still pending, and will wake this task.
    pub fn is_quiet(&self, cx: &Context<'_>) -> bool {
        self.signal.as_ref().is_some_and(|signal| {
            signal.is_quiet.load(Ordering::SeqCst) && signal.task.will_wake(cx.waker())
        })
    }
}

/// Waits for a future through a [`WakeFilter`].
pub(crate) async fn poll_only_when_woken<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let mut filter = WakeFilter::default();
    poll_fn(|cx| filter.poll(cx, |cx| future.as_mut().poll(cx))).await
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn sources_are_polled_after_a_wakeup_until_they_are_pending() {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let task = Signal::new(Waker::noop());
        let waker = Waker::from(task.clone());
        let cx = &mut Context::from_waker(&waker);
        let mut filter = WakeFilter::default();

        for _ in 0..2 {
            assert!(filter.poll(cx, |cx| receiver.poll_recv(cx)).is_pending());
            assert!(filter.poll(cx, |_| Poll::Ready(())).is_pending());
            assert!(!filter.is_quiet(&Context::from_waker(Waker::noop())));

            task.is_quiet.store(true, Ordering::SeqCst);
            sender.send(1).unwrap();
            sender.send(2).unwrap();
            assert!(!task.is_quiet.load(Ordering::SeqCst));
            for message in [1, 2] {
                let polled = filter.poll(cx, |cx| receiver.poll_recv(cx));
                assert_eq!(polled, Poll::Ready(Some(message)));
            }
        }
    }
}
