//! Reads all keys, or how the store differs from the known ones.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use crate::follow::task::Task;
use crate::kv::ReadPoint;
use crate::{Error, KeyRange, KeyValue, Result, Revision};

/// Maximum number of values that are fetched before they are passed on.
const FETCHED_VALUES: usize = 100;

/// Maximum number of concurrent requests for values.
const FETCHES: usize = 8;

/// A list in progress. It outlasts outages and compactions, so that even a slow program gets to its end.
pub(super) struct List {
    /// Kept until the first page has arrived, which names the cluster, and may show that a gap has to be a reset.
    opening: Option<Opening>,
    point: ReadPoint,
    /// The last key that was compared; empty at first.
    after: Bytes,
}

/// The update that begins a list, by its cause.
pub(super) enum Opening {
    Reset(Option<Error>),
    Gap(Error),
}

impl List {
    pub(super) fn new(opening: Opening) -> List {
        List {
            opening: Some(opening),
            point: Revision::ZERO.into(),
            after: Bytes::new(),
        }
    }

    /// Starts again at the newest revision. Only the difference from the keys so far is delivered.
    pub(super) fn restart(&mut self) {
        self.point = Revision::ZERO.into();
        self.after.clear();
    }
}

impl Task {
    /// Reads the rest of a list.
    pub(super) async fn list(&mut self, list: &mut List) -> Result<()> {
        let is_difference = !matches!(list.opening, Some(Opening::Reset(_)));
        if is_difference {
            // Revisions can only be compared within one cluster.
            list.point.cluster = self.known.tracker.point().cluster;
        }
        let keys_only = is_difference && self.known.len() > 0;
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
        match list.opening.take() {
            Some(Opening::Reset(cause)) => self.known.begin_reset(cause, point.cluster.id()),
            Some(Opening::Gap(cause)) => self.known.begin_gap(cause),
            None => {}
        }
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
