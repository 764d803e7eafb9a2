//! Limits what clients can pile up, without letting one of them take it all.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// An amount that clients share, such as the memory for watchers.
///
/// **A client never takes more than it leaves.** So one client can get half of the allowance, a second one a quarter,
/// and a client that needs little is refused only when almost nothing is left.
#[derive(Clone, Debug, Default)]
pub struct Allowance {
    free: Arc<AtomicUsize>,
}

impl Allowance {
    /// Creates an allowance of which nothing is taken.
    pub fn new(amount: usize) -> Allowance {
        Allowance {
            free: Arc::new(AtomicUsize::new(amount)),
        }
    }

    /// Returns an empty share for a new client.
    pub fn share(&self) -> Share {
        Share {
            allowance: self.clone(),
            held: AtomicUsize::new(0),
        }
    }
}

/// The part of an [`Allowance`] that one client holds. Dropping the share returns that part.
#[derive(Debug, Default)]
pub struct Share {
    allowance: Allowance,
    held: AtomicUsize,
}

impl Share {
    /// Takes an amount, or returns false if the client would then hold more than is left.
    #[must_use]
    pub fn try_take(&self, amount: usize) -> bool {
        let wanted = self.held.load(Relaxed).saturating_add(amount);
        let taken = self.allowance.free.try_update(Relaxed, Relaxed, |free| {
            free.checked_sub(amount).filter(|left| *left >= wanted)
        });

        if taken.is_ok() {
            self.held.fetch_add(amount, Relaxed);
        }
        taken.is_ok()
    }

    /// Gives back an amount that was taken.
    pub fn give_back(&self, amount: usize) {
        self.held.fetch_sub(amount, Relaxed);
        self.allowance.free.fetch_add(amount, Relaxed);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.allowance.free.fetch_add(*self.held.get_mut(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(share: &Share) -> usize {
        (0..).take_while(|_| share.try_take(1)).count()
    }

    #[test]
    fn each_client_leaves_as_much_as_it_takes() {
        let allowance = Allowance::new(100);
        let [first, second, third] = [(); 3].map(|()| allowance.share());
        assert_eq!([&first, &second].map(take_all), [50, 25]);
        assert!(!third.try_take(13) && !third.try_take(usize::MAX));

        second.give_back(25);
        drop(first);
        assert_eq!(take_all(&third), 50);
    }
}
