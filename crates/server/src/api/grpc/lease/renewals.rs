//! Batches the renewals of a keep-alive stream. Renewals that arrive while a batch is in flight form the next batch.
//!
//! The longer a batch takes, the larger the next one is, so the round trip to the leader doesn't limit the number of
//! leases. A stream that fell behind would never recover, since Go's client repeats each pending renewal twice a
//! second.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};

use futures::StreamExt as _;
use futures::stream::BoxStream;
use stentor_transport::Charge;
use tonic::Status;

/// Maximum number of renewals in a batch, which keeps the message to the leader below 1 MiB. Further renewals are held
/// back by flow control.
const MAX_BATCH: usize = 65_536;

// An id takes at most eleven bytes.
const _: () = assert!(MAX_BATCH * 11 < 1 << 20);

/// Memory of a renewal in bytes: its id, its TTL, and their copies in a call to the leader.
const RENEWAL_BYTES: usize = 32;

/// The renewals that a client has sent.
pub(super) struct Renewals {
    ids: BoxStream<'static, Result<i64, Status>>,
    /// Result of `ids`, once it has ended or failed.
    end: Option<Result<(), Status>>,
    /// Lease ids for the next batch.
    gathered: Vec<i64>,
    /// Number of renewals in the batch that is in flight.
    in_flight: usize,
    charge: Charge,
}

impl Renewals {
    pub(super) fn new(ids: BoxStream<'static, Result<i64, Status>>, charge: Charge) -> Renewals {
        Renewals {
            ids,
            end: None,
            gathered: Vec::new(),
            in_flight: 0,
            charge,
        }
    }

    /// Waits for a renewal, and returns the ids of all that have arrived, or `None` at the end. Cancel safe.
    ///
    /// # Errors
    /// Returns the stream's error, once all renewals that preceded the error have been returned.
    pub(super) async fn next_batch(&mut self) -> Result<Option<Vec<i64>>, Status> {
        self.in_flight = 0;
        poll_fn(|cx| self.poll_batch(cx)).await
    }

    fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Vec<i64>>, Status>> {
        self.gather(cx);
        if !self.gathered.is_empty() {
            self.in_flight = self.gathered.len();
            return Poll::Ready(Ok(Some(std::mem::take(&mut self.gathered))));
        }

        match &self.end {
            Some(Ok(())) => Poll::Ready(Ok(None)),
            Some(Err(status)) => Poll::Ready(Err(status.clone())),
            // `gather` polled the stream until it was pending, which registered the waker.
            None => Poll::Pending,
        }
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

    /// Adds the renewals that have arrived to the next batch, and updates the memory charge.
    fn gather(&mut self, cx: &mut Context<'_>) {
        while self.end.is_none()
            && self.gathered.len() < MAX_BATCH
            && let Poll::Ready(next) = self.ids.poll_next_unpin(cx)
        {
            match next {
                Some(Ok(id)) => self.gathered.push(id),
                Some(Err(status)) => self.end = Some(Err(status)),
                None => self.end = Some(Ok(())),
            }
        }

        let renewals = self.in_flight + self.gathered.len();
        self.charge.set(renewals * RENEWAL_BYTES);
    }
}
