//! Lists a range, and delivers either all keys or their difference from the keys delivered so far.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use stentor_proto::etcdserverpb::ResponseHeader;

use crate::epochs::StoreState;
use crate::follow::task::FollowTask;
use crate::kv::ReadPoint;
use crate::{Error, KeyRange, KeyValue, Result, Revision};

/// Maximum number of values that are fetched before they are passed on.
const VALUES_PER_FLUSH: usize = 100;

/// Maximum number of concurrent requests for values.
const MAX_CONCURRENT_FETCHES: usize = 8;

/// A list in progress. It outlasts outages and compactions, so that even a slow program gets to its end.
pub(super) struct ListInProgress {
    /// The kind of list, until it is announced to the program. That waits for the first page, which names the
    /// cluster, and may show that a gap has to be a reset.
    unannounced_kind: Option<ListKind>,
    /// Revision and cluster of the list. The revision is zero until the first page has arrived.
    point: ReadPoint,
    /// The point of the last attempt that was overtaken by a compaction.
    abandoned: Option<ReadPoint>,
    /// The last key that was compared; empty at first.
    last_compared_key: Bytes,
}

/// The update that announces a list, with its cause.
pub(super) enum ListKind {
    Reset(Option<Error>),
    Gap(Error),
}

/// A listed key whose value must be fetched.
struct OutdatedKey {
    index_in_page: usize,
    key: Bytes,
}

impl ListInProgress {
    pub(super) fn new(kind: ListKind) -> ListInProgress {
        ListInProgress {
            unannounced_kind: Some(kind),
            point: Revision::ZERO.into(),
            abandoned: None,
            last_compared_key: Bytes::new(),
        }
    }

    /// Starts again at the newest revision. Only the difference from the keys so far is delivered.
    pub(super) fn restart(&mut self) {
        if self.point.revision != Revision::ZERO {
            self.abandoned = Some(self.point);
        }
        self.point = Revision::ZERO.into();
        self.last_compared_key.clear();
    }
}

impl FollowTask {
    /// Reads the remaining pages of a list, and delivers them as updates. After an error, another call continues the
    /// same list.
    pub(super) async fn list(&mut self, list: &mut ListInProgress) -> Result<()> {
        let is_difference = !matches!(list.unannounced_kind, Some(ListKind::Reset(_)));
        if is_difference {
            // Revisions can only be compared within one cluster.
            list.point.cluster = self.delivered.tracker.point().cluster;
        }

        // The program may have most values already, so only those that have changed are fetched.
        let keys_only = is_difference && self.delivered.len() > 0;
        let mut request = self.client.list(self.range.clone());
        if keys_only {
            request = request.keys_only();
        }
        if !list.last_compared_key.is_empty() {
            request = request.after_key(&list.last_compared_key);
        }

        // The point of the keys that the program has.
        let mut delivered_at = match list.abandoned {
            _ if list.point.revision != Revision::ZERO => list.point,
            _ if !is_difference => Revision::ZERO.into(),
            Some(abandoned) => abandoned,
            None => self.delivered.tracker.point(),
        };

        let mut pages = request.pages_at(list.point);
        while let Some(page) = pages.next().await {
            let page = page?;
            check_order(&list.last_compared_key, &page)?;
            self.check_epoch(delivered_at, pages.last_header).await?;
            delivered_at = ReadPoint::from(&pages);

            let outdated = if keys_only {
                self.outdated_keys(&page)?
            } else {
                Vec::new()
            };

            if list.point.revision == Revision::ZERO {
                self.announce_list(list, (&pages).into()).await;
            }
            let Some(last_key) = page.last().map(|pair| pair.key().clone()) else {
                continue;
            };

            self.delivered
                .delete_missing(&list.last_compared_key, &page, list.point.revision);
            if !keys_only {
                for pair in page {
                    self.delivered.apply_listed_pair(pair);
                }
            }
            self.flush().await?;

            for keys in outdated.chunks(VALUES_PER_FLUSH) {
                self.fetch_values(keys, list.point).await?;
            }
            list.last_compared_key = last_key;
        }

        // Delivered keys beyond the last page no longer exist.
        self.delivered
            .delete_missing(&list.last_compared_key, &[], list.point.revision);
        let cluster = self.identity_of(list.point).await;
        self.delivered.finish_list(list.point, cluster);
        self.flush().await
    }

    /// Checks that the store which has sent a header continues the history of a point.
    async fn check_epoch(&self, point: ReadPoint, header: ResponseHeader) -> Result<()> {
        let core = &self.client.core;
        let store = StoreState::for_points(core, core.timeouts(), header, &[point]).await?;
        store.check(point)
    }

    /// Returns the keys of a page whose values the program doesn't have.
    fn outdated_keys(&self, page: &[KeyValue]) -> Result<Vec<OutdatedKey>> {
        let mut outdated = Vec::new();
        for (index_in_page, pair) in page.iter().enumerate() {
            if self.delivered.is_outdated(pair)? {
                let key = pair.key().clone();
                outdated.push(OutdatedKey { index_in_page, key });
            }
        }
        Ok(outdated)
    }

    /// Pins a list to the revision of its first page, and queues the `Reset` or `Gap` unless that was done before a
    /// restart.
    async fn announce_list(&mut self, list: &mut ListInProgress, point: ReadPoint) {
        list.point = point;
        match list.unannounced_kind.take() {
            Some(ListKind::Reset(cause)) => {
                let cluster = self.identity_of(point).await;
                self.delivered.begin_reset(cause, cluster);
            }
            Some(ListKind::Gap(cause)) => self.delivered.begin_gap(cause),
            None => {}
        }
    }

    /// Delivers the values of keys. Neighbours in a page share a request.
    async fn fetch_values(&mut self, keys: &[OutdatedKey], point: ReadPoint) -> Result<()> {
        let mut requests = Vec::new();
        for neighbours in keys.chunk_by(|a, b| a.index_in_page + 1 == b.index_in_page) {
            let range = match neighbours {
                [] => continue,
                [only] => KeyRange::key(&only.key),
                [first, .., last] => {
                    KeyRange::interval(&first.key, [&last.key[..], b"\0"].concat())
                }
            };
            requests.push(self.client.list(range).pages_at(point).read());
        }

        let mut responses = stream::iter(requests).buffered(MAX_CONCURRENT_FETCHES);
        while let Some(pairs) = responses.next().await {
            for pair in pairs? {
                // If the followed range has two intervals, a request can span the keys between them.
                if self.range.contains(pair.key()) {
                    self.delivered.apply_listed_pair(pair);
                }
            }
        }

        self.flush().await
    }
}

/// Checks that the keys of a page ascend, and come `after` the previous page.
fn check_order(after: &Bytes, page: &[KeyValue]) -> Result<()> {
    let keys = std::iter::once(after).chain(page.iter().map(KeyValue::key));
    if !keys.is_sorted_by(|a, b| a < b) {
        return Err(Error::unexpected(
            "the pairs of a list are not in the order of their keys",
        ));
    }
    Ok(())
}
