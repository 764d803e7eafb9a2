//! Lets the parts of a task wake each other without the scheduler.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Wake, Waker};

use futures::task::AtomicWaker;

/// Flag: the task is running. It will find new work without being woken. The owner defines all other flags.
const RUNNING: u8 = 1 << 7;

/// Pending work, and the task to wake for it. Suppresses wakeups while the task is running, since each costs a trip
/// through the scheduler and often wakes another thread needlessly.
pub(crate) struct WakeFlags {
    due: AtomicU8,
    task: AtomicWaker,
}

impl WakeFlags {
    /// Creates the flags, of which those in `due` are set.
    pub(crate) fn new(due: u8) -> Arc<WakeFlags> {
        Arc::new(WakeFlags {
            due: AtomicU8::new(due),
            task: AtomicWaker::new(),
        })
    }

    /// Returns a waker that marks `flag` as due.
    pub(crate) fn waker(self: &Arc<Self>, flag: u8) -> Waker {
        Waker::from(Arc::new(FlagWaker {
            flag,
            wakes: self.clone(),
        }))
    }

    /// Begins a poll of the task.
    pub(crate) fn begin(&self, cx: &Context<'_>) {
        // Register before taking any work, so that a wakeup right after `try_sleep` finds the waker.
        self.task.register(cx.waker());
        self.due.fetch_or(RUNNING, Ordering::AcqRel);
    }

    /// Clears a flag, and returns whether it was due.
    pub(crate) fn take(&self, flag: u8) -> bool {
        self.due.fetch_and(!flag, Ordering::AcqRel) & flag != 0
    }

    /// Clears [`RUNNING`] unless work is pending, and returns whether it did. Later work then wakes the task.
    pub(crate) fn try_sleep(&self) -> bool {
        self.due
            .compare_exchange(RUNNING, 0, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }

    fn wake(&self, flag: u8) {
        // If work was already pending, the task was woken or is running.
        if self.due.fetch_or(flag, Ordering::AcqRel) == 0 {
            self.task.wake();
        }
    }
}

struct FlagWaker {
    flag: u8,
    wakes: Arc<WakeFlags>,
}

impl Wake for FlagWaker {
    fn wake(self: Arc<Self>) {
        self.wakes.wake(self.flag);
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.wakes.wake(self.flag);
    }
}
