//! Reads the existing keys, or how the store differs from the known ones.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use crate::follow::task::Task;
use crate::kv::ReadPoint;
use crate::{Error, Gap, KeyRange, KeyValue, Result, Revision, Update};

/// Maximum number of values that are fetched before they are passed on.
const FETCHED_VALUES: usize = 100;

/// Maximum number of concurrent requests for values.
const FETCHES: usize = 8;

/// A list in progress. It outlasts outages, since another list would have another revision, and thus be a gap.
pub(super) struct List {
    pub(super) values: Values,
    /// The cause of the gap, until the first page shows where that ends.
    cause: Option<Error>,
    point: ReadPoint,
    /// The last key that was compared; empty at first.
    after: Bytes,
}

/// The values that a list fetches.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Values {
    /// Only the values whose revision differs from the known one.
    Changed,
    /// All values, because revisions may have been reused.
    All,
}

impl List {
    pub(super) fn new(values: Values, cause: Option<Error>) -> List {
        List {
            values,
            cause,
            point: Revision::ZERO.into(),
            after: Bytes::new(),
        }
    }
}

impl Task {
    /// Reads the rest of a list.
    pub(super) async fn list(&mut self, list: &mut List) -> Result<()> {
        if list.values == Values::Changed {
            // Revisions can only be compared within one cluster.
            list.point.cluster = self.known.position.point.cluster;
        }
        let keys_only = list.values == Values::Changed && self.known.len() > 0;
        let mut request = self.client.list(self.range.clone());
        if keys_only {
            request = request.keys_only();
        }
        if !list.after.is_empty() {
            request = request.after_key(&list.after);
        }
        let mut pages = request.pages_at(list.point);
        while let Some(page) = pages.next().await {
            let page = page?;
            if !std::iter::once(&list.after)
                .chain(page.iter().map(KeyValue::key))
                .is_sorted_by(|a, b| a < b)
            {
                return Err(Error::unexpected(
                    "the pairs of a list are not in the order of their keys",
                ));
            }
            let mut outdated = Vec::new();
            for (index, pair) in page.iter().enumerate() {
                if keys_only && self.known.is_outdated(pair)? {
                    outdated.push((index, pair.key().clone()));
                }
            }
            if list.point.revision == Revision::ZERO {
                self.begin(list, (&pages).into());
            }
            let Some(last) = page.last().map(|pair| pair.key().clone()) else {
                continue;
            };
            self.known
                .delete_missing(&list.after, &page, list.point.revision);
            if !keys_only {
                page.into_iter().for_each(|pair| self.known.found(pair));
            }
            self.flush().await?;
            for keys in outdated.chunks(FETCHED_VALUES) {
                self.fetch(keys, list.point).await?;
            }
            list.after = last;
        }
        self.known
            .delete_missing(&list.after, &[], list.point.revision);
        self.known.listed(list.point);
        self.flush().await
    }

    /// Takes the point of a list's first page.
    fn begin(&mut self, list: &mut List, point: ReadPoint) {
        list.point = point;
        let Some(cause) = list.cause.take() else {
            // If compaction overtakes the first list, the gap begins here.
            self.known.position.point = point;
            return;
        };
        let gap = Gap {
            after: self.known.position.revision(),
            until: point.revision,
            cause,
        };
        let namespace = self.client.namespace.text(b"");
        tracing::warn!(namespace, range = ?self.range, "{gap}");
        self.known.queue(Update::Gap(gap));
    }

    /// Delivers the values of keys, which come with their indexes in a page. Neighbours share a request.
    async fn fetch(&mut self, keys: &[(usize, Bytes)], point: ReadPoint) -> Result<()> {
        let mut requests = Vec::new();
        for neighbours in keys.chunk_by(|(a, _), (b, _)| a + 1 == *b) {
            let range = match neighbours {
                [] => continue,
                [(_, key)] => KeyRange::key(key),
                [(_, first), .., (_, last)] => {
                    KeyRange::interval(first, [&last[..], b"\0"].concat())
                }
            };
            requests.push(self.client.list(range).pages_at(point).read());
        }
        let mut responses = stream::iter(requests).buffered(FETCHES);
        while let Some(pairs) = responses.next().await {
            // Other keys can lie between the two parts of a segment.
            let pairs = pairs?
                .into_iter()
                .filter(|pair| self.range.contains(pair.key()));
            pairs.for_each(|pair| self.known.found(pair));
        }
        self.flush().await
    }
}
