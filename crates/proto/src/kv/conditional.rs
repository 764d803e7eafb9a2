use crate::kv::{KeyValue, Revision};

/// Result of a write that has a condition, such as the creation of a key or a transaction with `when`.
///
/// Losing a race is a normal result and not an error, so `?` doesn't handle it. The compiler warns if you ignore it.
/// If you don't care who has won, say so with `let _ =`.
///
/// The default types are those of a write to a single key. A transaction has its results in both variants.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the condition may have failed, and then the write was not applied"]
pub enum Conditional<D = Revision, L = Option<KeyValue>> {
    /// The condition held, and the write was applied. For a single key, this has the revision of the write.
    Done(D),
    /// The condition failed, so the write was not applied, and a transaction ran `or_else` instead. For a single key,
    /// this has the current pair, or `None` if the key doesn't exist.
    Lost(L),
}

impl<D, L> Conditional<D, L> {
    /// Returns whether the condition held.
    #[must_use = "the condition may have failed, and then the write was not applied"]
    pub fn is_done(&self) -> bool {
        matches!(self, Conditional::Done(_))
    }

    /// Returns the result of the write if the condition held. Add `ok_or` to turn a lost race into an error of your own.
    #[must_use = "the condition may have failed, and then the write was not applied"]
    pub fn done(self) -> Option<D> {
        match self {
            Conditional::Done(done) => Some(done),
            Conditional::Lost(_) => None,
        }
    }
}

impl<T> Conditional<T, T> {
    /// Returns the results of whichever branch of a transaction has run.
    pub fn into_inner(self) -> T {
        match self {
            Conditional::Done(inner) | Conditional::Lost(inner) => inner,
        }
    }
}
