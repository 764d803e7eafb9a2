//! Compares the copy with the source.
//!
//! A source that was restored from a backup reuses revision numbers for different changes. The client detects a restore
//! only by a lower revision or a new cluster id, so it misses one after the source has passed the copy's revision.

use bytes::Bytes;
use stentor_client::ErrorKind;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{KeyRange, Revision};
use stentor_state::View;

use crate::pair::to_wire;
use crate::relay::Relay;

/// Reason why the copy is not known to equal the source.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VerifyError {
    /// Describes the first difference.
    #[error("the copy differs from the source in {0}")]
    Differs(String),
    #[error(transparent)]
    Source(#[from] stentor_client::Error),
    #[error(transparent)]
    Store(#[from] stentor_mvcc::Error),
}

/// Parts of the pairs that are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Keys with their revisions and versions.
    Keys,
    /// Values and leases as well.
    Pairs,
}

/// Checks that the source has the history of the copy.
///
/// If the newest revision of the copy has a change, it is enough that the source has the same one. Otherwise, as is common
/// with a prefix, the lost changes can be anywhere, so all keys are compared.
pub(crate) async fn history(relay: &Relay, view: &View) -> Result<(), VerifyError> {
    let revision = view.revision();
    let changed = view.history(revision, revision)?.next().transpose()?.map(|record| record.key_bytes());
    let Some(key) = changed else {
        // Both histories may have written a busy key at the same revision, with different values.
        if let Some(key) = newest_key(view)? {
            common_pair(relay, view, &key, revision).await?;
        }
        return all_keys(relay, view, Depth::Keys).await;
    };
    if common_pair(relay, view, &key, revision).await?.is_some() {
        return Ok(());
    }
    // A deleted key is also missing in a history that never had it.
    if view.compacted() < Some(revision) {
        match common_pair(relay, view, &key, revision.previous()).await {
            Err(VerifyError::Source(error)) if error.kind() == ErrorKind::Compacted => {}
            compared => return compared.map(drop),
        }
    }
    all_keys(relay, view, Depth::Keys).await
}

/// Compares all copied keys at the revision of `view`, page by page.
pub(crate) async fn all_keys(relay: &Relay, view: &View, depth: Depth) -> Result<(), VerifyError> {
    let (source, workers) = (relay.source(), relay.node().local.environment.workers);
    let list = source.client().list(source.keys()).at(view.revision());
    let mut pages = if depth == Depth::Keys { list.keys_only() } else { list }.pages();
    let mut keys = 0;
    while let Some(page) = pages.next().await {
        let (view, page): (_, Vec<_>) = (view.clone(), page?.into_iter().map(|pair| to_wire(&pair)).collect());
        keys += page.len() as u64;
        match workers.blocking(move || page.iter().try_for_each(|theirs| compare(&view, theirs, depth))).await {
            Ok(compared) => compared?,
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }
    if keys != view.keys() {
        return Err(VerifyError::Differs(format!("the number of keys ({} instead of {keys})", view.keys())));
    }
    Ok(())
}

fn compare(view: &View, theirs: &KeyValue, depth: Depth) -> Result<(), VerifyError> {
    let revisions = |pair: &KeyValue| (pair.create_revision, pair.mod_revision, pair.version);
    let is_same = view.pair_at(&theirs.key, view.revision())?.is_some_and(|ours| match depth {
        Depth::Keys => revisions(&ours) == revisions(theirs),
        Depth::Pairs => ours == *theirs,
    });
    if is_same { Ok(()) } else { Err(differs_in(&theirs.key)) }
}

/// Returns the pair that both the copy and the source have for a key at a revision.
async fn common_pair(
    relay: &Relay,
    view: &View,
    key: &Bytes,
    revision: Revision,
) -> Result<Option<KeyValue>, VerifyError> {
    let ours = view.pair_at(key, revision)?;
    let theirs = relay.source().client().get(key.clone()).at(revision).await?;
    if theirs.as_ref().map(to_wire) == ours { Ok(ours) } else { Err(differs_in(key)) }
}

fn differs_in(key: &[u8]) -> VerifyError {
    VerifyError::Differs(format!("the key {}", key.escape_ascii()))
}

/// Returns the existing key that was changed last, or `None` if the copy is empty.
fn newest_key(view: &View) -> Result<Option<Bytes>, stentor_mvcc::Error> {
    let (key, range_end) = KeyRange::all().to_wire();
    let (sort_target, sort_order) = (SortTarget::Mod.into(), SortOrder::Descend.into());
    let newest =
        RangeRequest { key, range_end, sort_target, sort_order, limit: 1, keys_only: true, ..Default::default() };
    Ok(view.range(&newest)?.kvs.pop().map(|pair| pair.key))
}
