//! Groups the renewals of a stream: those that arrive while one batch is under way form the next one.
//!
//! A batch grows with the time that the previous one has taken, so the distance to the leader doesn't limit the number
//! of leases. Falling behind would be fatal: Go's client repeats each pending renewal twice a second.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};

use futures::StreamExt as _;
use futures::stream::BoxStream;
use stentor_transport::Charge;
use tonic::Status;

/// Maximum number of renewals in a batch, whose message to the leader then stays below 1 MiB. Further ones wait under
/// flow control.
const MAX_BATCH: usize = 65_536;

/// Memory of a renewal in bytes: its id, its TTL, and their copies in a call to the leader.
const RENEWAL_BYTES: usize = 32;

/// The renewals that a client has sent.
pub(super) struct Renewals {
    ids: BoxStream<'static, Result<i64, Status>>,
    /// Result of `ids`, once it has ended or failed.
    end: Option<Result<(), Status>>,
    gathered: Vec<i64>,
    /// Number of renewals in the batch that is under way.
    under_way: usize,
    charge: Charge,
}

impl Renewals {
    pub(super) fn new(ids: BoxStream<'static, Result<i64, Status>>, charge: Charge) -> Renewals {
        Renewals {
            ids,
            end: None,
            gathered: Vec::new(),
            under_way: 0,
            charge,
        }
    }

    /// Waits for a renewal, and returns the ids of all that have arrived, or `None` at the end. Cancel safe.
    ///
    /// # Errors
    /// Returns the failure of the stream, after the renewals before it.
    pub(super) async fn next_batch(&mut self) -> Result<Option<Vec<i64>>, Status> {
        self.under_way = 0;
        poll_fn(|cx| {
            self.gather(cx);
            if self.gathered.is_empty() {
                return self
                    .end
                    .clone()
                    .map_or(Poll::Pending, |end| Poll::Ready(end.map(|()| None)));
            }
            self.under_way = self.gathered.len();
            Poll::Ready(Ok(Some(std::mem::take(&mut self.gathered))))
        })
        .await
    }

    /// Runs `work`, and gathers the next batch while it waits.
    pub(super) async fn gather_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|cx| {
            let polled = work.as_mut().poll(cx);
            if polled.is_pending() {
                self.gather(cx);
            }
            polled
        })
        .await
    }

    fn gather(&mut self, cx: &mut Context<'_>) {
        while self.end.is_none()
            && self.gathered.len() < MAX_BATCH
            && let Poll::Ready(next) = self.ids.poll_next_unpin(cx)
        {
            match next.transpose() {
                Ok(Some(id)) => self.gathered.push(id),
                end => self.end = Some(end.map(drop)),
            }
        }
        self.charge
            .set((self.under_way + self.gathered.len()) * RENEWAL_BYTES);
    }
}
