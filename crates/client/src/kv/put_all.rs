use std::fmt;

use bytes::Bytes;

use crate::awaitable::awaitable;
use crate::txn::put;
use crate::{Client, ErrorKind, IntoBytes, LeaseId, Result, Revision};

/// Bulk put; see [`Client::put_all`]. Await it to send the pairs. It returns the revision of the last transaction, or
/// [`Revision::ZERO`] if there were no pairs.
///
/// # Errors
/// Returns the errors of a [`Put`](crate::request::Put). The pairs before the failed transaction are written, the later
/// ones are not.
///
/// # Cancel safety
/// If the future is dropped, some of the first pairs may have been written.
#[derive(Clone)]
#[must_use = "pairs are sent when it is awaited"]
pub struct PutAll {
    client: Client,
    pairs: Vec<(Bytes, Bytes)>,
    lease: Option<LeaseId>,
    batch: usize,
}

/// Default limit of servers for operations in one transaction.
pub(crate) const MAX_TXN_OPS: usize = 128;

/// Maximum size of the keys and values in one transaction. The default limit of servers is 1.5 MiB.
pub(crate) const MAX_TXN_BYTES: usize = 1 << 20;

impl Client {
    /// Puts any number of pairs in order, in as few transactions as possible. This is **not atomic**: other clients may
    /// see only the first pairs, and after an error the rest is missing. If the pairs fit into one transaction, use
    /// [`txn`](Self::txn) to put them atomically.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// client.put_all((0..10_000).map(|n| (format!("/number/{n}"), "x"))).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put_all<K, V>(&self, pairs: impl IntoIterator<Item = (K, V)>) -> PutAll
    where
        K: IntoBytes,
        V: IntoBytes,
    {
        let pairs = pairs
            .into_iter()
            .map(|(key, value)| (key.into_bytes(), value.into_bytes()))
            .collect();
        PutAll {
            client: self.clone(),
            pairs,
            lease: None,
            batch: MAX_TXN_OPS,
        }
    }
}

impl PutAll {
    /// Deletes the keys when this lease ends.
    pub fn lease(mut self, lease: impl Into<LeaseId>) -> Self {
        self.lease = Some(lease.into());
        self
    }

    /// Sets the number of pairs per transaction; 128 by default. Reduced automatically if the server's limit is lower.
    pub fn batch(mut self, pairs: usize) -> Self {
        self.batch = pairs.max(1);
        self
    }

    async fn send(self) -> Result<Revision> {
        let mut rest = self.pairs.as_slice();
        let mut max_pairs = self.batch;
        let mut revision = Revision::ZERO;

        while !rest.is_empty() {
            let (batch, after_batch) = rest.split_at(batch_len(rest, max_pairs));
            let steps = batch.iter().map(|(key, value)| {
                let step = put(key, value);
                match self.lease {
                    Some(lease) => step.lease(lease),
                    None => step,
                }
            });

            match self.client.txn().then_all(steps).await {
                Ok(outcome) => {
                    revision = outcome.revision;
                    rest = after_batch;
                }
                // The server has a lower limit, and refused the whole transaction.
                Err(error) if batch.len() > 1 && exceeds_txn_limits(error.kind()) => {
                    max_pairs = batch.len() / 2
                }
                Err(error) => return Err(error),
            }
        }
        Ok(revision)
    }
}

/// Returns whether a smaller transaction may succeed.
pub(crate) fn exceeds_txn_limits(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::TooManyOps | ErrorKind::TooLarge)
}

/// Returns how many of the first pairs fit into one transaction, at least one. A transaction can put a key only once.
fn batch_len(pairs: &[(Bytes, Bytes)], max_pairs: usize) -> usize {
    let mut keys = std::collections::HashSet::new();
    let mut bytes = 0;
    for (key, value) in pairs.iter().take(max_pairs) {
        bytes += key.len() + value.len();
        if bytes > MAX_TXN_BYTES || !keys.insert(key) {
            break;
        }
    }
    keys.len().max(1)
}

awaitable!(PutAll::send -> Revision);

impl fmt::Debug for PutAll {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PutAll")
            .field("pairs", &self.pairs.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &'static str, bytes: usize) -> (Bytes, Bytes) {
        (
            Bytes::from_static(key.as_bytes()),
            Bytes::from(vec![b'x'; bytes]),
        )
    }

    #[test]
    fn batches_respect_the_servers_transaction_limit() {
        let small = [pair("a", 1), pair("b", 1), pair("c", 1)];
        assert_eq!(batch_len(&small, 2), 2);
        assert_eq!(batch_len(&small, 9), 3);

        let large = [
            pair("a", MAX_TXN_BYTES / 2),
            pair("b", MAX_TXN_BYTES / 2),
            pair("c", 1),
        ];
        assert_eq!(batch_len(&large, 9), 1, "their keys take space too");
        assert_eq!(
            batch_len(&[pair("a", 2 * MAX_TXN_BYTES), pair("b", 1)], 9),
            1
        );
        assert_eq!(
            batch_len(&[pair("a", 1), pair("b", 1), pair("a", 2)], 9),
            2,
            "a transaction can put a key only once"
        );
    }
}
