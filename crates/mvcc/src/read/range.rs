//! Range reads: selects keys at a revision, and sorts them.

use std::cmp::Ordering;

use bytes::Bytes;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{KeyInterval, Revision};

use super::source::Source;
use crate::key_index::{Direction, Found, Generation};
use crate::{ChangeId, Error, work};

/// Result of a range read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RangeResult {
    /// The pairs in the requested order.
    pub kvs: Vec<KeyValue>,
    /// True if the limit has cut off some pairs.
    pub more: bool,
    /// Number of keys in the range at the requested revision, before applying limit and filters.
    pub count: i64,
    /// The store's newest revision at the time of the read, regardless of the requested one.
    pub revision: Revision,
}

/// Number of records read at a time, which bounds the additional memory.
const CHUNK: usize = 1024;

/// Serves a range request, which must have been validated.
pub(crate) fn range(source: &impl Source, request: &RangeRequest) -> Result<RangeResult, Error> {
    let at = source.readable(request.revision)?;
    let range = KeyInterval::from_wire(request.key.clone(), request.range_end.clone());
    let revision = source.current();
    if request.count_only {
        let count = source.index().count(&range, at) as i64;
        return Ok(RangeResult { count, revision, ..RangeResult::default() });
    }
    let plan = Plan::of(request);
    let mut found = plan.scan(source, &range, at)?;
    let complete = plan.scan_limit.is_none_or(|limit| found.len() < limit);
    let count = if complete { found.len() as i64 } else { source.index().count(&range, at) as i64 };
    plan.filter(source, &mut found)?;
    plan.sort(source, &mut found)?;
    let more = plan.limit.is_some_and(|limit| found.len() > limit);
    found.truncate(plan.limit.unwrap_or(usize::MAX));
    Ok(RangeResult { kvs: plan.pairs(source, found)?, more, count, revision })
}

/// A key that may be part of the result.
struct Candidate {
    key: Bytes,
    change: ChangeId,
    /// Create revision and version of the key, if the index has them.
    place: Option<Generation>,
    /// The pair, if it was read for a filter or a sort.
    pair: Option<KeyValue>,
}

impl Candidate {
    fn create(&self) -> i64 {
        debug_assert!(self.place.is_some() || self.pair.is_some(), "the pair was not read");
        self.place.map_or_else(|| self.pair.as_ref().map_or(0, |p| p.create_revision), |g| g.create.get())
    }

    fn version(&self) -> i64 {
        debug_assert!(self.place.is_some() || self.pair.is_some(), "the pair was not read");
        self.place.map_or_else(|| self.pair.as_ref().map_or(0, |p| p.version), |g| g.version)
    }
}

/// A request, prepared for execution.
pub(crate) struct Plan<'a> {
    request: &'a RangeRequest,
    target: SortTarget,
    order: SortOrder,
    pub(crate) limit: Option<usize>,
    /// Maximum number of keys to scan in key order, before filters and sorting.
    pub(crate) scan_limit: Option<usize>,
    backwards: bool,
}

impl Plan<'_> {
    pub(crate) fn of(request: &RangeRequest) -> Plan<'_> {
        let target = request.sort_target();
        let limit = usize::try_from(request.limit).ok().filter(|&n| n > 0);
        let filtered = request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0;
        // Scans one key more than the limit, to find out whether there are more. Descending key order also needs only a
        // scan.
        let scan_limit = match (request.sort_order(), target) {
            _ if filtered => None,
            // Without an order, etcd applies the limit before sorting by another target.
            (SortOrder::None, _) | (_, SortTarget::Key) => limit.map(|n| n.saturating_add(1)),
            _ => None,
        };
        let order = match request.sort_order() {
            SortOrder::None if target != SortTarget::Key => SortOrder::Ascend,
            SortOrder::Ascend if target == SortTarget::Key => SortOrder::None,
            order => order,
        };
        let backwards = order == SortOrder::Descend && target == SortTarget::Key;
        Plan { request, target, order, limit, scan_limit, backwards }
    }

    /// Returns whether the pairs found must be sorted by `target`.
    pub(crate) fn is_sorted_by(&self, target: SortTarget) -> bool {
        self.target == target && self.order != SortOrder::None && !self.backwards
    }

    /// Returns whether filters or the sort order need create revisions or versions.
    pub(crate) fn regards_generations(&self) -> bool {
        self.request.min_create_revision != 0
            || self.request.max_create_revision != 0
            || self.is_sorted_by(SortTarget::Create)
            || self.is_sorted_by(SortTarget::Version)
    }

    fn scan(&self, source: &impl Source, range: &KeyInterval, at: Revision) -> Result<Vec<Candidate>, Error> {
        let most = self.scan_limit.unwrap_or(usize::MAX);
        let candidate = |(key, found): (&[u8], Found)| -> Result<Candidate, Error> {
            // Includes the work of sorting it.
            work::add(4 * work::KEY + work::of_bytes(key.len()));
            work::check(0)?;
            Ok(Candidate { key: Bytes::copy_from_slice(key), change: found.change, place: found.newest, pair: None })
        };
        if let Some(key) = range.single() {
            let found = source.index().get(key, at);
            return found.map(|found| candidate((key, found))).into_iter().collect();
        }
        let direction = if self.backwards { Direction::Descending } else { Direction::Ascending };
        source.index().range_in(direction, range, at).take(most).map(candidate).collect()
    }

    fn filter(&self, source: &impl Source, found: &mut Vec<Candidate>) -> Result<(), Error> {
        let r = self.request;
        // 0 means no bound, but negative bounds apply.
        let within = |n: i64, min: i64, max: i64| (min == 0 || n >= min) && (max == 0 || n <= max);
        found.retain(|c| within(c.change.revision.get(), r.min_mod_revision, r.max_mod_revision));
        if r.min_create_revision != 0 || r.max_create_revision != 0 {
            read_pairs(source, found.iter_mut().filter(|c| c.place.is_none()))?;
            found.retain(|c| within(c.create(), r.min_create_revision, r.max_create_revision));
        }
        Ok(())
    }

    fn sort(&self, source: &impl Source, found: &mut [Candidate]) -> Result<(), Error> {
        if self.order == SortOrder::None || self.backwards {
            return Ok(());
        }
        let by: fn(&Candidate, &Candidate) -> Ordering = match self.target {
            SortTarget::Key => |a, b| a.key.cmp(&b.key),
            SortTarget::Mod => |a, b| a.change.revision.cmp(&b.change.revision),
            SortTarget::Create | SortTarget::Version => {
                read_pairs(source, found.iter_mut().filter(|c| c.place.is_none()))?;
                match self.target {
                    SortTarget::Create => |a, b| a.create().cmp(&b.create()),
                    _ => |a, b| a.version().cmp(&b.version()),
                }
            }
            SortTarget::Value => {
                read_pairs(source, found.iter_mut())?;
                |a, b| a.pair.as_ref().map(|p| &p.value).cmp(&b.pair.as_ref().map(|p| &p.value))
            }
        };
        match self.order {
            SortOrder::Descend => found.sort_by(|a, b| by(b, a)),
            _ => found.sort_by(by),
        }
        Ok(())
    }

    fn pairs(&self, source: &impl Source, mut found: Vec<Candidate>) -> Result<Vec<KeyValue>, Error> {
        if self.request.keys_only {
            read_pairs(source, found.iter_mut().filter(|c| c.place.is_none() && c.pair.is_none()))?;
            // etcd 3.7 omits the lease as well, except where it had to read the value for sorting.
            let keep_lease = self.order != SortOrder::None && self.target == SortTarget::Value;
            let bare = |c: Candidate| KeyValue {
                create_revision: c.create(),
                mod_revision: c.change.revision.get(),
                version: c.version(),
                lease: c.pair.as_ref().filter(|_| keep_lease).map_or(0, |p| p.lease),
                value: Bytes::new(),
                key: c.key,
            };
            return Ok(found.into_iter().map(bare).collect());
        }
        read_pairs(source, found.iter_mut().filter(|c| c.pair.is_none()))?;
        found.into_iter().map(|c| c.pair.ok_or_else(|| Error::missing(c.change))).collect()
    }
}

/// Reads the pairs of some candidates.
fn read_pairs<'a>(source: &impl Source, found: impl Iterator<Item = &'a mut Candidate>) -> Result<(), Error> {
    let mut found = found.fuse();
    loop {
        let mut chunk: Vec<&mut Candidate> = found.by_ref().take(CHUNK).collect();
        if chunk.is_empty() {
            return Ok(());
        }
        let ids: Vec<ChangeId> = chunk.iter().map(|c| c.change).collect();
        for (candidate, record) in chunk.iter_mut().zip(source.records(&ids)?) {
            candidate.pair = Some(source.pair_of(&record)?);
        }
    }
}
