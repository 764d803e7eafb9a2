//! Wakes a Python thread or event loop without taking the GIL.

use std::mem;
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Weak};
use std::task::Wake;

use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::runtime::ProcessBound;

/// A file descriptor that is readable while there are sources to poll again.
#[pyclass(frozen, module = "stentor._native")]
pub(crate) struct Notifier(ProcessBound<Arc<WakeQueue>>);

struct WakeQueue {
    /// The ids of the woken sources. The socket holds one datagram if there are any, and so is never full.
    woken: Mutex<Vec<usize>>,
    sender: UnixDatagram,
    receiver: UnixDatagram,
}

#[pymethods]
impl Notifier {
    #[new]
    fn new() -> PyResult<Notifier> {
        let (sender, receiver) = UnixDatagram::pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;

        Ok(Notifier(ProcessBound::new(Arc::new(WakeQueue {
            woken: Mutex::default(),
            sender,
            receiver,
        }))))
    }

    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.0.get()?.receiver.as_raw_fd())
    }

    fn is_inherited(&self) -> bool {
        self.0.if_own().is_none()
    }

    /// Returns the ids of the sources that were woken since the last call.
    fn take(&self) -> PyResult<Vec<usize>> {
        let queue = self.0.get()?;
        // Read the datagram first. Afterwards, this could swallow the one that announces the next ids.
        match queue.receiver.recv(&mut [0]) {
            Ok(_) => Ok(mem::take(&mut *queue.woken.lock())),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => Ok(Vec::new()),
            Err(error) => Err(error.into()),
        }
    }
}

impl WakeQueue {
    fn push(&self, source: usize) {
        let is_first = {
            let mut woken = self.woken.lock();
            woken.push(source);
            woken.len() == 1
        };
        if is_first {
            // It can't fail, since the socket is empty and both ends are open.
            self.sender.send(&[0]).ok();
        }
    }
}

/// The waker of one source. Several threads may wait for that, each with a notifier of its own.
#[derive(Default)]
pub(crate) struct Waiters(Mutex<Vec<Weak<WakeQueue>>>);

impl Waiters {
    /// Returns a number that no other existing source has.
    pub(crate) fn id(self: &Arc<Self>) -> usize {
        Arc::as_ptr(self).addr()
    }

    /// Lets the next wakeup reach this notifier.
    pub(crate) fn add(&self, notifier: &Notifier) -> PyResult<()> {
        let queue = Arc::downgrade(notifier.0.get()?);
        let mut queues = self.0.lock();
        queues.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&queue));
        queues.push(queue);
        Ok(())
    }
}

impl Wake for Waiters {
    fn wake(self: Arc<Self>) {
        let queues = mem::take(&mut *self.0.lock());
        for queue in queues.iter().filter_map(Weak::upgrade) {
            queue.push(self.id());
        }
    }
}
