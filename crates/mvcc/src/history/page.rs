//! Bounds the size of a result, and the work for it.

use crate::Record;

/// Size in bytes at which a page is full. Its last item may exceed it.
pub const PAGE_BYTES: usize = 2 << 20;

/// Maximum number of keys or changes that are examined for a page, including those that are left out.
const MAX_EXAMINED: usize = 100_000;

/// Maximum size in bytes of the records that are read for a page, including those that are left out.
const MAX_READ_BYTES: usize = 64 << 20;

/// Part of a result. It may be empty although more follows, since the work for a page is bounded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T, Position> {
    /// The items, in order.
    pub items: Vec<T>,
    /// Where the next page starts; `None` if this is the last one.
    pub next: Option<Position>,
}

/// Bounds the work for one page, including the keys and changes that are left out of it.
#[derive(Default)]
pub(crate) struct ScanBudget {
    examined: usize,
    read_bytes: usize,
}

impl ScanBudget {
    /// Counts a key or a change that was examined, and the bytes that were read for it.
    pub(crate) fn charge(&mut self, read_bytes: usize) {
        self.examined += 1;
        self.read_bytes += read_bytes;
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.examined >= MAX_EXAMINED || self.read_bytes >= MAX_READ_BYTES
    }
}

/// Collects the items of a page until one of its limits is reached.
pub(crate) struct PageBuilder<T> {
    items: Vec<T>,
    limit: usize,
    bytes: usize,
    budget: ScanBudget,
}

impl<T> PageBuilder<T> {
    /// Starts a page of at most `limit` items, but at least one.
    pub(crate) fn new(limit: usize) -> PageBuilder<T> {
        PageBuilder {
            items: Vec::new(),
            limit: limit.max(1),
            bytes: 0,
            budget: ScanBudget::default(),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.items.len() >= self.limit || self.bytes >= PAGE_BYTES || self.budget.is_exhausted()
    }

    /// Charges an examined key or change to the page's [`ScanBudget`].
    pub(crate) fn charge_scan(&mut self, read_bytes: usize) {
        self.budget.charge(read_bytes);
    }

    pub(crate) fn push(&mut self, item: T, bytes: usize) {
        self.items.push(item);
        self.bytes += bytes;
    }

    pub(crate) fn finish<Position>(self, next: Option<Position>) -> Page<T, Position> {
        Page {
            items: self.items,
            next,
        }
    }
}

/// Returns the total size of some records' pairs, in bytes.
pub(crate) fn pair_bytes<'a>(records: impl IntoIterator<Item = &'a Record>) -> usize {
    records
        .into_iter()
        .map(|record| record.encoded_pair().len())
        .sum()
}
