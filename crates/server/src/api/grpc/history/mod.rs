//! History service, which is specific to Stentor. It reads keys by time.

mod search;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use stentor_mvcc::history::{Error, PAGE_BYTES, Resolved, Stamp, Timeline, TreeEntry};
use stentor_mvcc::{ChangeId, Record};
use stentor_node::{History, LocalState, Reads, store_status};
use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::historypb::{self as pb, history_server, moment};
use stentor_proto::{EtcdError, KeyInterval, Revision};
use stentor_state::{Caller, StateView, auth};
use tonic::{Request, Response, Status};

use super::call::{Reply, account, split};
use crate::ops::row_limits::Rows;

/// Number of items in a page.
const ROWS: Rows = Rows {
    default: 1_000,
    max: 10_000,
};

/// Request of a method of the service.
trait HistoryRequest: Send + 'static {
    /// Response of the method.
    type Response: Message + 'static;

    /// True if the method itself skips the keys that the caller may not read.
    const SKIPS_FORBIDDEN: bool = false;

    /// Returns the keys that the caller must be allowed to read.
    fn keys(&self) -> Option<KeyInterval>;

    /// Reads the response. Blocks.
    fn read(&self, call: &HistoryCall<'_>) -> Result<Self::Response, Error>;
}

/// Context in which a request is served.
struct HistoryCall<'a> {
    history: &'a History,
    caller: &'a Caller,
    view: &'a StateView,
    timeline: &'a Timeline<'a>,
    header: Option<ResponseHeader>,
    now_unix_ms: u64,
}

/// gRPC service `History`.
pub(crate) struct HistoryService {
    pub(crate) local: Arc<LocalState>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) history: Arc<History>,
}

#[tonic::async_trait]
impl history_server::History for HistoryService {
    async fn resolve(&self, request: Request<pb::ResolveRequest>) -> Reply<pb::ResolveResponse> {
        self.serve(request).await
    }

    async fn versions(&self, request: Request<pb::VersionsRequest>) -> Reply<pb::VersionsResponse> {
        self.serve(request).await
    }

    async fn range_at(&self, request: Request<pb::RangeAtRequest>) -> Reply<pb::RangeAtResponse> {
        self.serve(request).await
    }

    async fn diff(&self, request: Request<pb::DiffRequest>) -> Reply<pb::DiffResponse> {
        self.serve(request).await
    }

    async fn changes(&self, request: Request<pb::ChangesRequest>) -> Reply<pb::ChangesResponse> {
        self.serve(request).await
    }

    async fn browse(&self, request: Request<pb::BrowseRequest>) -> Reply<pb::BrowseResponse> {
        self.serve(request).await
    }

    async fn search(&self, request: Request<pb::SearchRequest>) -> Reply<pb::SearchResponse> {
        self.serve(request).await
    }
}

impl HistoryService {
    /// Serves a request on a blocking thread, under the same limits as other reads.
    async fn serve<R: HistoryRequest>(&self, request: Request<R>) -> Reply<R::Response> {
        let account = account(&request);
        let (caller, request) = split(request);
        let keys = request.keys();
        if keys.as_ref().is_some_and(|keys| keys.start().is_empty()) {
            return Err(EtcdError::EmptyKey.into());
        }

        // Each method reveals the changes of its range, so it needs the same permission as a watch.
        let access = match &keys {
            Some(keys) if !R::SKIPS_FORBIDDEN => auth::AccessRequest::Watch(keys),
            _ => auth::AccessRequest::Any,
        };
        self.reads.authorize(&caller, &access).await?;

        // Wait for the connection's response lock before taking a view, since an open view delays
        // compaction.
        let _lock = account.lock_responses().await;
        let view = self.history.read().await?;
        // Permissions may have changed during the wait.
        view.authorize(&caller, &access)?;

        let local = self.local.clone();
        let history = self.history.clone();
        let reading = self.reads.admission().run(PAGE_BYTES as u64, move || {
            let header = Some(local.header(view.revision()));
            let now_unix_ms = (local.environment.wall_unix_ms)();
            history.with_timeline(&view, |timeline| {
                request.read(&HistoryCall {
                    history: &history,
                    caller: &caller,
                    view: &view,
                    timeline,
                    header,
                    now_unix_ms,
                })
            })
        });
        reading.await?.map(Response::new).map_err(status)
    }
}

/// Returns the status for an error of reading history.
pub(super) fn status(error: Error) -> Status {
    match error {
        Error::TooOld { oldest } => {
            let time = time_of(oldest).map(|time| format!(" ({time})"));
            Status::out_of_range(format!(
                "stentor: history starts at revision {}{}: choose that revision or a later moment. Compacted history is \
                 kept only with --history-retention. A member that has joined recently may have less of it than the others",
                oldest.revision,
                time.unwrap_or_default(),
            ))
        }
        Error::Future { .. } | Error::Skipped { .. } => {
            Status::out_of_range(format!("stentor: {error}"))
        }
        Error::Store(error) => store_status(error),
    }
}

/// Returns the time of a revision, unless it is unknown.
fn time_of(stamp: Stamp) -> Option<jiff::Timestamp> {
    if stamp.unix_ms == 0 {
        return None;
    }
    jiff::Timestamp::from_millisecond(stamp.unix_ms.try_into().ok()?).ok()
}

impl HistoryCall<'_> {
    /// Resolves a moment to a revision. Also returns the stamp (revision and time) for the response.
    fn resolve(&self, moment: Option<pb::Moment>) -> Result<(Revision, Option<pb::Stamp>), Error> {
        let resolved = self.revision_at(moment)?;

        let stamp = pb::Stamp {
            unreliable: !resolved.is_reliable,
            ..stamp_to_wire(self.timeline.stamp(resolved.revision)?)
        };
        Ok((resolved.revision, Some(stamp)))
    }

    /// Converts a revision, an absolute time or an age to a revision. `None` means the newest revision.
    fn revision_at(&self, moment: Option<pb::Moment>) -> Result<Resolved, Error> {
        let revision = match moment.and_then(|moment| moment.at) {
            Some(moment::At::UnixMs(unix_ms)) => return self.revision_at_time(unix_ms),
            Some(moment::At::AgoMs(ago_ms)) => {
                return self.revision_at_time(self.now_unix_ms.saturating_sub(ago_ms));
            }
            Some(moment::At::Revision(revision)) => match Revision::new(revision) {
                Some(revision) if revision > Revision::ZERO => revision,
                _ => {
                    let oldest = self.timeline.oldest()?;
                    return Err(Error::TooOld { oldest });
                }
            },
            None => self.timeline.newest(),
        };

        Ok(Resolved {
            revision,
            is_reliable: true,
        })
    }

    fn revision_at_time(&self, unix_ms: u64) -> Result<Resolved, Error> {
        self.history.revision_at(self.view, self.timeline, unix_ms)
    }

    /// Returns the stamp of the oldest revision that can be read.
    fn oldest(&self) -> Result<pb::Stamp, Error> {
        Ok(stamp_to_wire(self.timeline.oldest()?))
    }
}

impl HistoryRequest for pb::ResolveRequest {
    type Response = pb::ResolveResponse;

    fn keys(&self) -> Option<KeyInterval> {
        None
    }

    fn read(&self, call: &HistoryCall<'_>) -> Result<pb::ResolveResponse, Error> {
        Ok(pb::ResolveResponse {
            header: call.header,
            at: call.resolve(self.at)?.1,
            oldest: Some(call.oldest()?),
            newest: call.resolve(None)?.1,
            compact_revision: call.view.compacted().map_or(0, Revision::get),
            now_unix_ms: call.now_unix_ms,
        })
    }
}

impl HistoryRequest for pb::VersionsRequest {
    type Response = pb::VersionsResponse;

    fn keys(&self) -> Option<KeyInterval> {
        Some(KeyInterval::key(self.key.clone()))
    }

    fn read(&self, call: &HistoryCall<'_>) -> Result<pb::VersionsResponse, Error> {
        let up_to = match Revision::new(self.before_revision) {
            Some(before) if before > Revision::ZERO => before.previous(),
            _ => Revision::MAX,
        };
        let limit = ROWS.limit(self.limit);
        let page = call.timeline.versions(&self.key, up_to, limit)?;

        Ok(pb::VersionsResponse {
            header: call.header,
            versions: versions(&page.items, self.keys_only)?,
            more: page.next.is_some(),
            oldest: Some(call.oldest()?),
        })
    }
}

impl HistoryRequest for pb::RangeAtRequest {
    type Response = pb::RangeAtResponse;

    fn keys(&self) -> Option<KeyInterval> {
        Some(range(&self.key, &self.range_end))
    }

    fn read(&self, call: &HistoryCall<'_>) -> Result<pb::RangeAtResponse, Error> {
        let (revision, at) = call.resolve(self.at)?;
        let keys = range(&self.key, &self.range_end);
        let limit = ROWS.limit(self.limit);
        let page = call.timeline.range(&keys, revision, limit)?;

        Ok(pb::RangeAtResponse {
            header: call.header,
            at,
            versions: versions(&page.items, self.keys_only)?,
            next_key: page.next.unwrap_or_default(),
        })
    }
}

impl HistoryRequest for pb::DiffRequest {
    type Response = pb::DiffResponse;

    fn keys(&self) -> Option<KeyInterval> {
        Some(range(&self.key, &self.range_end))
    }

    fn read(&self, call: &HistoryCall<'_>) -> Result<pb::DiffResponse, Error> {
        let (from_revision, from) = call.resolve(self.from)?;
        let (to_revision, to) = call.resolve(self.to)?;
        let keys = range(&self.key, &self.range_end);
        let limit = ROWS.limit(self.limit);
        let page = call
            .timeline
            .diff(&keys, from_revision, to_revision, limit)?;

        let mut differences = Vec::new();
        for difference in &page.items {
            differences.push(pb::Difference {
                before: optional_version(difference.before.as_ref(), self.keys_only)?,
                after: optional_version(difference.after.as_ref(), self.keys_only)?,
                deletion: optional_version(difference.deletion.as_ref(), self.keys_only)?,
            });
        }

        Ok(pb::DiffResponse {
            header: call.header,
            from,
            to,
            differences,
            next_key: page.next.unwrap_or_default(),
        })
    }
}

impl HistoryRequest for pb::ChangesRequest {
    type Response = pb::ChangesResponse;

    fn keys(&self) -> Option<KeyInterval> {
        Some(range(&self.key, &self.range_end))
    }

    fn read(&self, call: &HistoryCall<'_>) -> Result<pb::ChangesResponse, Error> {
        let timeline = call.timeline;
        let keys = range(&self.key, &self.range_end);
        let limit = ROWS.limit(self.limit);

        // On the last page, `next` points to the end of history in the direction of reading.
        let after_newest = ChangeId::from(timeline.newest().next());
        let (page, end_of_history) = if self.newest_first {
            let before = self.start.map_or(after_newest, change_id);
            let page = timeline.changes_before(&keys, before, self.prev_kv, limit)?;
            (page, timeline.start())
        } else {
            let from = change_id(self.start.unwrap_or_default());
            let page = timeline.changes(&keys, from, self.prev_kv, limit)?;
            (page, after_newest)
        };
        let next = page.next.unwrap_or(end_of_history);

        let mut changes = Vec::new();
        for change in &page.items {
            let replaced = optional_version(change.replaced.as_ref(), self.keys_only)?;
            changes.push(pb::Change {
                version: Some(version(&change.record, self.keys_only)?),
                prev_kv: replaced.and_then(|replaced| replaced.kv),
            });
        }

        Ok(pb::ChangesResponse {
            header: call.header,
            changes,
            next: Some(pb::Position {
                revision: next.revision.get(),
                sub: next.sub,
            }),
            more: page.next.is_some(),
            oldest: if self.newest_first {
                Some(call.oldest()?)
            } else {
                None
            },
        })
    }
}

impl HistoryRequest for pb::BrowseRequest {
    type Response = pb::BrowseResponse;

    fn keys(&self) -> Option<KeyInterval> {
        Some(KeyInterval::prefix(self.prefix.clone()))
    }

    fn read(&self, call: &HistoryCall<'_>) -> Result<pb::BrowseResponse, Error> {
        let (revision, at) = call.resolve(self.at)?;
        let page = call.timeline.browse(
            &self.prefix,
            &self.start_key,
            revision,
            ROWS.limit(self.limit),
        )?;

        Ok(pb::BrowseResponse {
            header: call.header,
            at,
            entries: page.items.into_iter().map(tree_entry).collect(),
            next_key: page.next.unwrap_or_default(),
        })
    }
}

fn range(key: &Bytes, range_end: &Bytes) -> KeyInterval {
    KeyInterval::from_wire(key.clone(), range_end.clone())
}

fn change_id(position: pb::Position) -> ChangeId {
    ChangeId {
        revision: Revision::new(position.revision).unwrap_or_default(),
        sub: position.sub,
    }
}

fn stamp_to_wire(stamp: Stamp) -> pb::Stamp {
    pb::Stamp {
        revision: stamp.revision.get(),
        unix_ms: stamp.unix_ms,
        unreliable: false,
    }
}

fn optional_version(
    record: Option<&Record>,
    keys_only: bool,
) -> Result<Option<pb::Version>, Error> {
    record.map(|record| version(record, keys_only)).transpose()
}

fn versions(records: &[Record], keys_only: bool) -> Result<Vec<pb::Version>, Error> {
    records
        .iter()
        .map(|record| version(record, keys_only))
        .collect()
}

fn version(record: &Record, keys_only: bool) -> Result<pb::Version, Error> {
    let mut pair = record.pair()?;
    let value_bytes = pair.value.len() as u64;
    if keys_only {
        pair.value = Bytes::new();
    }

    Ok(pb::Version {
        deleted: record.is_delete(),
        unix_ms: record.time_unix_ms,
        value_bytes,
        user: record.user.as_deref().unwrap_or_default().to_owned(),
        kv: Some(pair),
    })
}

fn tree_entry(entry: TreeEntry) -> pb::TreeEntry {
    match entry {
        TreeEntry::Key { key, modified } => pb::TreeEntry {
            key,
            keys: 1,
            mod_revision: modified.get(),
            ..Default::default()
        },
        TreeEntry::Prefix {
            prefix,
            keys,
            is_exact,
        } => pb::TreeEntry {
            key: prefix,
            is_prefix: true,
            keys,
            has_more_keys: !is_exact,
            mod_revision: 0,
        },
    }
}
