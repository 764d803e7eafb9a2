//! Read workloads.

use anyhow::Result;
use bytes::Bytes;
use stentor_proto::etcdserverpb::RangeRequest;

use super::{Order, pseudo_random};
use crate::clients::{Work, WorkUnit};
use crate::scan::{Answer, Malformed};
use crate::wire::{Keys, Template, framed};

const RANGE: &str = "etcdserverpb.KV/Range";

/// Reads random existing keys.
pub struct Gets {
    template: Template,
}

impl Gets {
    /// Creates serializable or linearizable reads.
    ///
    /// # Errors
    /// The keys don't form a template.
    pub fn new(keys: &Keys, serializable: bool) -> Result<Gets> {
        let build = |mut key: Vec<Vec<u8>>| RangeRequest {
            key: key.pop().unwrap_or_default().into(),
            serializable,
            ..Default::default()
        };
        Ok(Gets { template: Template::new(keys, 1, build)? })
    }
}

impl Work for Gets {
    fn method(&self) -> &'static str {
        RANGE
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        self.template.fill([Order::Random.of(turn)], 0)
    }

    fn is_right(&self, _turn: WorkUnit, answer: &Answer) -> bool {
        (answer.pairs, answer.fourth) == (1, 1)
    }
}

/// Reads pages that start at random keys.
pub struct Pages {
    template: Template,
    limit: u64,
}

impl Pages {
    /// Reads pages of `limit` keys.
    ///
    /// # Errors
    /// The keys don't form a template.
    pub fn new(keys: &Keys, limit: u64) -> Result<Pages> {
        let template = Template::new(keys, 1, |mut key| RangeRequest {
            key: key.pop().unwrap_or_default().into(),
            range_end: keys.range().1.into(),
            limit: i64::try_from(limit).unwrap_or(i64::MAX),
            ..Default::default()
        })?;
        Ok(Pages { template, limit })
    }

    fn first(&self, turn: WorkUnit) -> u64 {
        pseudo_random(turn.number) % self.template.keys().count()
    }
}

impl Work for Pages {
    fn method(&self) -> &'static str {
        RANGE
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        self.template.fill([self.first(turn)], 0)
    }

    fn is_right(&self, turn: WorkUnit, answer: &Answer) -> bool {
        let left = self.template.keys().count() - self.first(turn);
        answer.pairs == self.limit.min(left) && answer.fourth.cast_unsigned() == left
    }
}

/// Counts all keys.
pub struct Counts {
    request: Bytes,
    count: u64,
}

impl Counts {
    /// Reads existing keys.
    pub fn new(keys: &Keys) -> Counts {
        let (key, range_end) = keys.range();
        let range =
            RangeRequest { key: key.into(), range_end: range_end.into(), count_only: true, ..Default::default() };
        Counts { request: framed(&range), count: keys.count() }
    }
}

impl Work for Counts {
    fn method(&self) -> &'static str {
        RANGE
    }

    fn request(&self, _turn: WorkUnit) -> Bytes {
        self.request.clone()
    }

    fn is_right(&self, _turn: WorkUnit, answer: &Answer) -> bool {
        answer.fourth.cast_unsigned() == self.count
    }
}

/// Reads all keys, page by page, at the revision of the first page. All pages are one unit of work.
pub struct Paginate {
    keys: Keys,
    limit: u64,
}

impl Paginate {
    /// Reads existing keys in pages of `limit`.
    pub fn new(keys: Keys, limit: u64) -> Paginate {
        Paginate { keys, limit: limit.max(1) }
    }

    fn page(&self, first: u64, revision: i64) -> Bytes {
        framed(&RangeRequest {
            key: self.keys.get(first).into(),
            range_end: self.keys.range().1.into(),
            limit: i64::try_from(self.limit).unwrap_or(i64::MAX),
            revision,
            ..Default::default()
        })
    }
}

impl Work for Paginate {
    fn method(&self) -> &'static str {
        RANGE
    }

    fn request(&self, _turn: WorkUnit) -> Bytes {
        self.page(0, 0)
    }

    fn more(&self, _turn: WorkUnit, answer: &Answer) -> Option<Bytes> {
        // There are no writes, so the last header has the revision of the first. A short page ends the iteration and
        // shows in the total.
        let whole = answer.pairs == answer.calls * self.limit;
        (whole && answer.pairs < self.keys.count()).then(|| self.page(answer.pairs, answer.revision))
    }

    fn is_right(&self, _turn: WorkUnit, answer: &Answer) -> bool {
        answer.pairs == self.keys.count()
    }
}

/// Reads all keys in a single streamed response.
pub struct Streamed {
    request: Bytes,
    count: u64,
}

impl Streamed {
    /// Reads existing keys.
    pub fn new(keys: &Keys) -> Streamed {
        let (key, range_end) = keys.range();
        let range = RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
        Streamed { request: framed(&range), count: keys.count() }
    }
}

impl Work for Streamed {
    fn method(&self) -> &'static str {
        "etcdserverpb.KV/RangeStream"
    }

    fn request(&self, _turn: WorkUnit) -> Bytes {
        self.request.clone()
    }

    fn read(&self, message: &[u8], answer: &mut Answer) -> Result<(), Malformed> {
        answer.read_wrapped(message)
    }

    fn is_right(&self, _turn: WorkUnit, answer: &Answer) -> bool {
        answer.pairs == self.count
    }
}
