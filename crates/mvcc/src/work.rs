//! Counts the work that the store does on the current thread, so that a server can share it between its clients.
//!
//! The count follows from the keys, records and bytes that were visited, and needs no clock. The weights make one unit
//! take roughly a nanosecond. Stores with the same content may count differently, since their caches differ, so the
//! result of a write never depends on it.

use std::cell::{Cell, RefCell};
use std::sync::Weak;

use stentor_conventions::cpu;
use stentor_proto::EtcdError;

/// Work of visiting a key in the index.
pub const KEY: u64 = 32;

/// Work of one operation or compare of a transaction, or of another lookup from the root of a tree.
pub const LOOKUP: u64 = 500;

/// Work of reading a record from the engine, in addition to its bytes.
pub(crate) const RECORD: u64 = 800;

/// Work of changing a key, in addition to one unit for each byte.
pub const CHANGE: u64 = 2_000;

thread_local! {
    /// Work done on this thread so far.
    static DONE: Cell<u64> = const { Cell::new(0) };
    /// The value of `DONE` from which reads give up.
    static LIMIT: Cell<u64> = const { Cell::new(u64::MAX) };
    /// The value of `DONE` at which the current step of long work ends.
    static STEP_END: Cell<u64> = const { Cell::new(0) };
    /// Lives as long as somebody waits for the current read, if that is known.
    static CALLER: RefCell<Option<Weak<()>>> = const { RefCell::new(None) };
}

/// Counts work.
#[inline]
pub fn add(work: u64) {
    DONE.set(DONE.get().saturating_add(work));
}

/// Returns the work of copying or hashing bytes.
pub(crate) fn of_bytes(bytes: usize) -> u64 {
    bytes as u64 / 8
}

/// Counts a record of this size that was read from the engine.
pub(crate) fn add_record(bytes: usize) {
    add(RECORD + of_bytes(bytes));
}

/// [Gives way](cpu::give_way) to requests if this thread has done a whole step of work since it last did so. Long work
/// calls this after each record.
pub(crate) fn give_way() {
    if DONE.get() >= STEP_END.get() {
        STEP_END.set(DONE.get().saturating_add(cpu::STEP.as_nanos() as u64));
        cpu::give_way();
    }
}

/// Returns the work that this thread has done so far.
pub(crate) fn done() -> u64 {
    DONE.get()
}

/// Returns the result of `call`, and the work that it has done.
pub fn measure<T>(call: impl FnOnce() -> T) -> (T, u64) {
    let before = DONE.get();
    let result = call();
    (result, DONE.get() - before)
}

/// Lets the ranges and transactions in `read` fail with [`EtcdError::Canceled`] soon after they have done `max_work` work.
/// `read` must not write to a store.
pub fn within<T>(max_work: u64, read: impl FnOnce() -> T) -> T {
    /// Restores the previous limit, even after a panic.
    struct Restore(u64);

    impl Drop for Restore {
        fn drop(&mut self) {
            LIMIT.set(self.0);
        }
    }

    let _restore = Restore(LIMIT.replace(DONE.get().saturating_add(max_work)));
    read()
}

/// Lets the ranges and transactions in `read` fail with [`EtcdError::Canceled`] soon after `caller` is gone. `read` must
/// not write to a store.
pub fn on_behalf_of<T>(caller: Weak<()>, read: impl FnOnce() -> T) -> T {
    /// Restores the previous caller, even after a panic.
    struct Restore(Option<Weak<()>>);

    impl Drop for Restore {
        fn drop(&mut self) {
            CALLER.set(self.0.take());
        }
    }

    let _restore = Restore(CALLER.replace(Some(caller)));
    read()
}

/// Returns the work that is left [`within`] the limit.
pub(crate) fn left() -> u64 {
    LIMIT.get().saturating_sub(DONE.get())
}

/// Returns whether this much more work stays [`within`] the limit, and is still [wanted](on_behalf_of).
pub(crate) fn allows(more: u64) -> bool {
    DONE.get().saturating_add(more) <= LIMIT.get()
        && CALLER.with_borrow(|caller| caller.as_ref().is_none_or(|it| it.strong_count() > 0))
}

/// Fails with `Canceled` unless the limit [`allows`] this much more work. `check(0)` tests whether the limit is already
/// exceeded.
pub(crate) fn check(more: u64) -> Result<(), EtcdError> {
    if allows(more) {
        Ok(())
    } else {
        Err(EtcdError::Canceled)
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
    use stentor_proto::etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader,
    };

    use super::*;
    use crate::engine::memory::MemoryEngine;
    use crate::internal::TwoPassEncoder;
    use crate::{Error, Store};

    const KEYS: u64 = 2_000;

    /// Returns a store whose keys were all deleted, and a request for them before that.
    fn emptied() -> (Store, RangeRequest) {
        let store = Store::open(MemoryEngine::default(), Default::default()).unwrap();
        for n in 0..KEYS {
            store
                .put(PutRequest {
                    key: format!("k{n}").into(),
                    ..Default::default()
                })
                .unwrap();
        }
        let revision = store.view().revision().get();
        store.delete_range(everything()).unwrap();
        (
            store,
            RangeRequest {
                key: "k".into(),
                range_end: "l".into(),
                revision,
                ..Default::default()
            },
        )
    }

    fn everything() -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        }
    }

    #[test]
    fn deleting_a_range_of_deleted_keys_is_cheap() {
        let (store, _) = emptied();
        let (deleted, work) = measure(|| store.delete_range(everything()).unwrap().deleted);
        assert_eq!((deleted, work), (0, 0));
    }

    #[test]
    fn reads_give_up_at_the_limit() {
        let (store, old) = emptied();
        let sort_target = SortTarget::Value.into();
        let sort_order = SortOrder::Descend.into();
        let sorted = RangeRequest {
            sort_target,
            sort_order,
            ..old.clone()
        };
        for request in [old, sorted] {
            let read = || {
                TwoPassEncoder::range(&store.view(), &request, &ResponseHeader::default())?
                    .into_vec()
            };
            for most in [1_000, 200_000] {
                let (result, work) = measure(|| within(most, read));
                assert!(
                    matches!(result, Err(Error::Refused(EtcdError::Canceled)))
                        && work < most + 50_000,
                    "{work}"
                );
            }
            let (result, work) = measure(read);
            assert!(result.is_ok() && work > KEYS * KEY, "{work}");
        }
    }
}
