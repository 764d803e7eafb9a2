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
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, KeyInterval, Revision};
use stentor_state::{Caller, View, auth};
use stentor_transport::MemoryAccount;
use tonic::{Request, Response, Status};

use super::call::{Reply, split};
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
    fn read(&self, call: &Call<'_>) -> Result<Self::Response, Error>;
}

/// Context in which a request is served.
struct Call<'a> {
    history: &'a History,
    caller: &'a Caller,
    view: &'a View,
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
        let account = request
            .extensions()
            .get::<MemoryAccount>()
            .cloned()
            .unwrap_or_default();
        let (caller, request) = split(request);
        let keys = request.keys();
        if keys.as_ref().is_some_and(|keys| keys.start().is_empty()) {
            return Err(EtcdError::EmptyKey.into());
        }
        // Like a watch, each method shows the changes of its range.
        let access = keys
            .as_ref()
            .filter(|_| !R::SKIPS_FORBIDDEN)
            .map_or(auth::Request::Any, auth::Request::Watch);
        self.reads.authorize(&caller, &access).await?;
        // A view that waits for its turn would delay compaction.
        let _turn = account.turn().await;
        let view = self.history.read().await?;
        view.authorize(&caller, &access)?;
        let local = self.local.clone();
        let history = self.history.clone();
        let read = move || {
            let header = Some(local.header(view.revision()));
            let now_unix_ms = (local.environment.wall_unix_ms)();
            history.with_timeline(&view, |timeline| {
                request.read(&Call {
                    history: &history,
                    caller: &caller,
                    view: &view,
                    timeline,
                    header,
                    now_unix_ms,
                })
            })
        };
        self.reads
            .admission()
            .run(PAGE_BYTES as u64, read)
            .await?
            .map(Response::new)
            .map_err(status)
    }
}

/// Returns the status for an error of reading history.
pub(super) fn status(error: Error) -> Status {
    match error {
        Error::TooOld { oldest } => {
            let time = i64::try_from(oldest.unix_ms)
                .ok()
                .filter(|unix_ms| *unix_ms > 0);
            let time = time.and_then(|unix_ms| jiff::Timestamp::from_millisecond(unix_ms).ok());
            Status::out_of_range(format!(
                "stentor: history starts at revision {}{}: choose that revision or a later moment. The server's \
                 --history-retention determines how far back it goes",
                oldest.revision,
                time.map(|time| format!(" ({time})")).unwrap_or_default(),
            ))
        }
        Error::Future { .. } | Error::Skipped { .. } => {
            Status::out_of_range(format!("stentor: {error}"))
        }
        Error::Store(error) => store_status(error),
    }
}

impl Call<'_> {
    fn resolve(&self, moment: Option<pb::Moment>) -> Result<(Revision, Option<pb::Stamp>), Error> {
        let exactly = |revision| Resolved {
            revision,
            is_reliable: true,
        };
        let at_time = |unix_ms| self.history.revision_at(self.view, self.timeline, unix_ms);
        let Resolved {
            revision,
            is_reliable,
        } = match moment.and_then(|moment| moment.at) {
            None => exactly(self.timeline.newest()),
            Some(moment::At::Revision(revision)) => match Revision::new(revision) {
                Some(revision) if revision > Revision::ZERO => exactly(revision),
                _ => {
                    return Err(Error::TooOld {
                        oldest: self.timeline.oldest()?,
                    });
                }
            },
            Some(moment::At::UnixMs(unix_ms)) => at_time(unix_ms)?,
            Some(moment::At::AgoMs(ago_ms)) => at_time(self.now_unix_ms.saturating_sub(ago_ms))?,
        };
        let found = stamp(self.timeline.stamp(revision)?);
        Ok((
            revision,
            found.map(|found| pb::Stamp {
                unreliable: !is_reliable,
                ..found
            }),
        ))
    }
}

impl HistoryRequest for pb::ResolveRequest {
    type Response = pb::ResolveResponse;

    fn keys(&self) -> Option<KeyInterval> {
        None
    }

    fn read(&self, call: &Call<'_>) -> Result<pb::ResolveResponse, Error> {
        Ok(pb::ResolveResponse {
            header: call.header,
            at: call.resolve(self.at)?.1,
            oldest: stamp(call.timeline.oldest()?),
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

    fn read(&self, call: &Call<'_>) -> Result<pb::VersionsResponse, Error> {
        let before = Revision::new(self.before_revision).filter(|before| *before > Revision::ZERO);
        let up_to = before.map_or(Revision::MAX, Revision::previous);
        let page = call
            .timeline
            .versions(&self.key, up_to, ROWS.limit(self.limit))?;
        Ok(pb::VersionsResponse {
            header: call.header,
            versions: versions(&page.items, self.keys_only)?,
            more: page.next.is_some(),
            oldest: stamp(call.timeline.oldest()?),
        })
    }
}

impl HistoryRequest for pb::RangeAtRequest {
    type Response = pb::RangeAtResponse;

    fn keys(&self) -> Option<KeyInterval> {
        Some(range(&self.key, &self.range_end))
    }

    fn read(&self, call: &Call<'_>) -> Result<pb::RangeAtResponse, Error> {
        let (revision, at) = call.resolve(self.at)?;
        let page = call.timeline.range(
            &range(&self.key, &self.range_end),
            revision,
            ROWS.limit(self.limit),
        )?;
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

    fn read(&self, call: &Call<'_>) -> Result<pb::DiffResponse, Error> {
        let (first, from) = call.resolve(self.from)?;
        let (second, to) = call.resolve(self.to)?;
        let keys = range(&self.key, &self.range_end);
        let page = call
            .timeline
            .diff(&keys, first, second, ROWS.limit(self.limit))?;
        let side = |record: &Option<Record>| {
            record
                .as_ref()
                .map(|record| version(record, self.keys_only))
                .transpose()
        };
        let differences = page.items.iter().map(|d| {
            Ok(pb::Difference {
                before: side(&d.before)?,
                after: side(&d.after)?,
                deletion: side(&d.deletion)?,
            })
        });
        Ok(pb::DiffResponse {
            header: call.header,
            from,
            to,
            differences: differences.collect::<Result<_, Error>>()?,
            next_key: page.next.unwrap_or_default(),
        })
    }
}

impl HistoryRequest for pb::ChangesRequest {
    type Response = pb::ChangesResponse;

    fn keys(&self) -> Option<KeyInterval> {
        Some(range(&self.key, &self.range_end))
    }

    fn read(&self, call: &Call<'_>) -> Result<pb::ChangesResponse, Error> {
        let timeline = call.timeline;
        let keys = range(&self.key, &self.range_end);
        let limit = ROWS.limit(self.limit);
        let position = |pb::Position { revision, sub }| ChangeId {
            revision: Revision::new(revision).unwrap_or_default(),
            sub,
        };
        let after_newest = ChangeId::from(timeline.newest().next());
        let (page, end) = if self.newest_first {
            let before = self.start.map_or(after_newest, position);
            (
                timeline.changes_before(&keys, before, self.prev_kv, limit)?,
                timeline.start(),
            )
        } else {
            (
                timeline.changes(
                    &keys,
                    position(self.start.unwrap_or_default()),
                    self.prev_kv,
                    limit,
                )?,
                after_newest,
            )
        };
        let changes = page.items.iter().map(|change| {
            let replaced = change
                .replaced
                .as_ref()
                .map(|record| version(record, self.keys_only))
                .transpose()?;
            let version = Some(version(&change.record, self.keys_only)?);
            Ok(pb::Change {
                version,
                prev_kv: replaced.and_then(|replaced| replaced.kv),
            })
        });
        let next = page.next.unwrap_or(end);
        Ok(pb::ChangesResponse {
            header: call.header,
            changes: changes.collect::<Result<_, Error>>()?,
            next: Some(pb::Position {
                revision: next.revision.get(),
                sub: next.sub,
            }),
            more: page.next.is_some(),
            oldest: if self.newest_first {
                stamp(timeline.oldest()?)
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

    fn read(&self, call: &Call<'_>) -> Result<pb::BrowseResponse, Error> {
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

fn stamp(stamp: Stamp) -> Option<pb::Stamp> {
    Some(pb::Stamp {
        revision: stamp.revision.get(),
        unix_ms: stamp.unix_ms,
        unreliable: false,
    })
}

fn versions(records: &[Record], keys_only: bool) -> Result<Vec<pb::Version>, Error> {
    records
        .iter()
        .map(|record| version(record, keys_only))
        .collect()
}

fn version(record: &Record, keys_only: bool) -> Result<pb::Version, Error> {
    let pair = record.pair()?;
    Ok(pb::Version {
        deleted: record.is_delete(),
        unix_ms: record.time_unix_ms,
        value_bytes: pair.value.len() as u64,
        user: record.user.as_deref().unwrap_or_default().to_owned(),
        kv: Some(if keys_only {
            KeyValue {
                value: Bytes::new(),
                ..pair
            }
        } else {
            pair
        }),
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
