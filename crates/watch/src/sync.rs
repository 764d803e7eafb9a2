//! Locks and atomics. Tests replace them with shuttle's versions, to explore the possible orders of threads: see
//! `tests/interleavings.rs`.
//!
//! These are the standard library's locks, which sleep while they wait. A lock that spins and yields first (such as
//! `parking_lot`'s) can delay a commit for milliseconds when readers keep all CPUs busy.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;

#[cfg(shuttle)]
use shuttle::sync;
#[cfg(not(shuttle))]
use std::sync;

use stentor_proto::Revision;
pub(crate) use sync::MutexGuard;
pub(crate) use sync::atomic::AtomicI64;
use sync::{RwLockReadGuard, RwLockWriteGuard};

/// A revision that threads share.
pub(crate) struct AtomicRevision(AtomicI64);

impl AtomicRevision {
    pub(crate) fn new(revision: Revision) -> AtomicRevision {
        AtomicRevision(AtomicI64::new(revision.get()))
    }

    pub(crate) fn load(&self) -> Revision {
        // Never negative, since only revisions are stored.
        Revision::new(self.0.load(Ordering::SeqCst)).unwrap_or_default()
    }

    pub(crate) fn store(&self, revision: Revision) {
        self.0.store(revision.get(), Ordering::SeqCst);
    }
}

/// A mutex that ignores poisoning.
#[derive(Default)]
pub(crate) struct Mutex<T>(sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Mutex<T> {
        Mutex(sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A read-write lock that ignores poisoning.
#[derive(Default)]
pub(crate) struct RwLock<T>(sync::RwLock<T>);

impl<T> RwLock<T> {
    pub(crate) fn new(value: T) -> RwLock<T> {
        RwLock(sync::RwLock::new(value))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}
