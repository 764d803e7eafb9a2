//! Reads a list in pages.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::{FusedStream, Stream};
use futures_util::StreamExt;
use stentor_conventions::debug_fields;
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use crate::kv::page_size::PageSize;
use crate::kv::read_point::ReadPoint;
use crate::transport::{Completed, Plan, Purpose, RetryRule, grpc, runtime};
use crate::{Client, Error, ErrorKind, KeyRange, KeyValue, Listing, Result, Revision};

/// Stream of the pages of a list; see [`ListBuilder::pages`](crate::request::ListBuilder::pages). Use it as a
/// [`Stream`] or call [`next`](Self::next).
#[must_use = "pages are read when they are asked for"]
pub struct Pages {
    /// The limits shrink while the list is read: `limit` counts only the remaining pairs.
    options: ListOptions,
    /// Unread parts of the range, in ascending order.
    rest: VecDeque<KeyInterval>,
    /// Revision and cluster of all pages.
    pub(super) point: ReadPoint,
    /// The header of the last page.
    pub(crate) last_header: ResponseHeader,
    size: PageSize,
    /// True if the limit has left out pairs.
    has_more: bool,
    /// Task that reads a page. It makes progress even if the program polls something else meanwhile.
    pending: Option<AbortOnDropHandle<PageResult>>,
}

/// Options of a list.
#[derive(Clone)]
pub(super) struct ListOptions {
    pub(super) client: Client,
    pub(super) range: KeyRange,
    /// Maximum number of pairs per page, unless it is the default.
    pub(super) page_entries: Option<usize>,
    /// Maximum number of pairs in total.
    pub(super) limit: usize,
    /// Key after which the list begins.
    pub(super) after: Option<Bytes>,
    /// Request with the options that don't depend on the page: filters, and whether values are included.
    pub(super) request: RangeRequest,
}

impl ListOptions {
    /// Returns the intervals to read, in ascending order. There is at least one, since even an empty list has a
    /// revision.
    pub(super) fn parts(&self) -> Vec<KeyInterval> {
        let parts = self.range.parts();
        let Some(after_key) = &self.after else {
            return parts;
        };

        let first_key = next_key(after_key);
        let mut remaining = Vec::new();
        for part in parts {
            if part.ends_before(&first_key) {
                continue;
            }
            if part.start() <= after_key {
                remaining.push(interval_after(after_key, &part));
            } else {
                remaining.push(part);
            }
        }

        // Nothing is left to read, but reading an empty interval still yields the list's revision.
        if remaining.is_empty() {
            remaining.push(KeyInterval::interval(first_key.clone(), first_key));
        }
        remaining
    }
}

/// Request for one page.
struct PageRequest {
    client: Client,
    part: KeyInterval,
    options: RangeRequest,
    entries: usize,
}

/// A response, and the time that it took.
type PageResult = Result<(Completed<RangeResponse>, Duration)>;

/// Factor by which the page shrinks with each retry, in case the previous one was too large for the server.
const RETRY_SHRINK_FACTOR: usize = 10;

impl Pages {
    pub(super) fn new(options: ListOptions, point: ReadPoint) -> Pages {
        let rest = options.parts().into();
        Pages {
            options,
            rest,
            point,
            last_header: ResponseHeader::default(),
            size: PageSize::new(),
            has_more: false,
            pending: None,
        }
    }

    /// Returns the next page, or `None` after the last. There is at least one page, which may be empty. An error is the
    /// last item.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Vec<KeyValue>>> {
        StreamExt::next(self).await
    }

    /// Returns the revision of the list; [`Revision::ZERO`] before the first page, unless a revision was requested. To
    /// receive all later changes, watch [after](crate::request::WatchBuilder::after) the pages.
    pub fn revision(&self) -> Revision {
        self.point.revision
    }

    /// Returns whether the [limit](crate::request::ListBuilder::limit) has left out pairs. Known after the last page.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Reads all remaining pages, without a background task.
    pub(crate) async fn read(mut self) -> Result<Listing> {
        let mut pairs = Vec::new();
        while let Some(request) = self.next_request() {
            let completed = request.send().await;
            if let Some(page) = self.handle_result(completed) {
                pairs.extend(page?);
            }
        }

        Ok(Listing::new(
            pairs,
            self.point.revision,
            self.point.cluster.id(),
            self.point.epoch,
            self.has_more,
        ))
    }

    /// Returns the next request, or `None` at the end.
    fn next_request(&self) -> Option<PageRequest> {
        let part = self.rest.front()?.clone();
        let options = RangeRequest {
            revision: self.point.revision.get(),
            with_epoch: true,
            ..self.options.request.clone()
        };

        Some(PageRequest {
            client: self.options.client.clone(),
            part,
            options,
            entries: self.next_entries(),
        })
    }

    /// Returns the number of pairs to request next.
    fn next_entries(&self) -> usize {
        let fitting = self.size.entries(self.options.page_entries);
        fitting.min(self.options.limit).max(1)
    }

    /// Processes a response and returns its page, or `None` if the request must be repeated.
    fn handle_result(&mut self, result: PageResult) -> Option<Result<Vec<KeyValue>>> {
        let client = &self.options.client;
        let entries = self.next_entries();
        let (completed, took) = match result {
            Ok((completed, took)) => (Ok(completed), took),
            Err(error) => (Err(error), Duration::ZERO),
        };

        let response = match self.point.check(client, completed) {
            // Some servers and proxies have a limit for the size of responses.
            Err(error) if error.kind() == ErrorKind::TooLarge && entries > 1 => {
                self.options.page_entries = Some(entries / 2);
                return None;
            }
            Err(error) => {
                self.rest.clear();
                return Some(Err(error));
            }
            Ok(response) => response,
        };
        self.last_header = response.header.unwrap_or_default();

        let bytes: usize = response
            .kvs
            .iter()
            .map(|kv| kv.key.len() + kv.value.len())
            .sum();
        self.size.record(response.kvs.len(), bytes, took);
        self.size
            .record_count(usize::try_from(response.count).unwrap_or(0));

        Some(self.advance(response))
    }

    /// Moves past a page, and returns its pairs as far as the limit allows.
    fn advance(&mut self, response: RangeResponse) -> Result<Vec<KeyValue>> {
        let mut pairs = self.options.client.namespace.pairs(response.kvs);

        let part = self.rest.pop_front();
        if response.more {
            let (Some(part), Some(last)) = (part, pairs.last()) else {
                self.rest.clear();
                return Err(Error::with(
                    ErrorKind::Protocol,
                    "an empty page that is not the last one",
                ));
            };
            self.rest.push_front(interval_after(last.key(), &part));
        }

        // If the limit is reached exactly at the end of an interval, `has_more` stays false for now. The next request
        // then fetches one pair of the following interval, only to find out whether there are more.
        self.has_more = pairs.len() + usize::from(response.more) > self.options.limit;
        pairs.truncate(self.options.limit);
        self.options.limit -= pairs.len();
        if self.has_more {
            self.rest.clear();
        }
        Ok(pairs)
    }
}

impl PageRequest {
    async fn send(self) -> PageResult {
        let (key, range_end) = self.client.namespace.to_wire(&self.part)?;
        let request = RangeRequest {
            key,
            range_end,
            ..self.options
        };

        let core = &self.client.core;
        let _turn = core.wait_for_turn(Purpose::Bulk, core.call_timeout).await?;
        let plan =
            Plan::new::<RangeRequest>(Purpose::Bulk, RetryRule::Always, core.timeouts().for_page());

        let attempts = AtomicU32::new(0);
        let started_at = Instant::now();
        let completed = core
            .call_with(
                plan,
                |channel, metadata| {
                    let retries = attempts.fetch_add(1, Ordering::Relaxed);
                    let request = RangeRequest {
                        limit: page_limit(self.entries, retries),
                        ..request.clone()
                    };
                    grpc::unary(channel, metadata, Arc::new(request))
                },
                |page| page.header,
            )
            .await?;
        Ok((completed, started_at.elapsed()))
    }
}

/// Returns the number of pairs to request in an attempt; see [`RETRY_SHRINK_FACTOR`].
fn page_limit(entries: usize, retries: u32) -> i64 {
    let shrunk = entries / RETRY_SHRINK_FACTOR.saturating_pow(retries);
    i64::try_from(shrunk.max(1)).unwrap_or(i64::MAX)
}

/// Returns the rest of `part` after `key`.
fn interval_after(key: &Bytes, part: &KeyInterval) -> KeyInterval {
    let (_, range_end) = part.to_wire();
    KeyInterval::from_wire(next_key(key), range_end)
}

/// Returns the lowest key above `key`.
fn next_key(key: &Bytes) -> Bytes {
    [&key[..], b"\0"].concat().into()
}

impl Stream for Pages {
    type Item = Result<Vec<KeyValue>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            let mut task = match self.pending.take() {
                Some(task) => task,
                None => {
                    let Some(request) = self.next_request() else {
                        return Poll::Ready(None);
                    };
                    let runtime = match runtime::current() {
                        Ok(runtime) => runtime,
                        Err(error) => return Poll::Ready(self.handle_result(Err(error))),
                    };
                    AbortOnDropHandle::new(runtime.spawn(request.send().in_current_span()))
                }
            };

            let Poll::Ready(completed) = Pin::new(&mut task).poll(cx) else {
                self.pending = Some(task);
                return Poll::Pending;
            };

            // Joining fails if the runtime of the task has shut down.
            let completed = completed.unwrap_or_else(|_| Err(Error::closed()));
            if let Some(page) = self.handle_result(completed) {
                return Poll::Ready(Some(page));
            }
        }
    }
}

impl FusedStream for Pages {
    fn is_terminated(&self) -> bool {
        self.rest.is_empty()
    }
}

debug_fields!(Pages {
    rest,
    revision: point.revision
});
