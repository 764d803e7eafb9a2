//! Changes that an engine applies atomically.

use super::Family;

/// Changes that are applied atomically. Their keys and values are copied into a single buffer.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    bytes: Vec<u8>,
    ops: Vec<OpPosition>,
}

/// Position of a change's key and value in the buffer.
#[derive(Clone, Copy, Debug)]
struct OpPosition {
    family: Family,
    is_delete: bool,
    key: usize,
    value: usize,
    end: usize,
}

/// A change in a [`Batch`].
#[derive(Clone, Copy, Debug)]
pub enum BatchOp<'a> {
    /// Sets a key.
    Put(Family, &'a [u8], &'a [u8]),
    /// Removes a key, if it exists.
    Delete(Family, &'a [u8]),
}

impl Batch {
    /// Sets a key.
    pub fn put(&mut self, family: Family, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.push(
            family,
            key.as_ref(),
            Some(&|out| out.extend_from_slice(value.as_ref())),
        );
    }

    /// Sets a key to the bytes that `write` appends.
    pub(crate) fn put_with(&mut self, family: Family, key: &[u8], write: Append<'_>) {
        self.push(family, key, Some(write));
    }

    /// Removes a key.
    pub fn delete(&mut self, family: Family, key: impl AsRef<[u8]>) {
        self.push(family, key.as_ref(), None);
    }

    fn push(&mut self, family: Family, key: &[u8], write: Option<Append<'_>>) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        if let Some(write) = write {
            write(&mut self.bytes);
        }

        let value = start + key.len();
        let end = self.bytes.len();
        self.ops.push(OpPosition {
            family,
            is_delete: write.is_none(),
            key: start,
            value,
            end,
        });
    }

    /// Makes room for more changes, whose keys and values have `bytes` bytes in all.
    pub(crate) fn reserve(&mut self, ops: usize, bytes: usize) {
        self.ops.reserve(ops);
        self.bytes.reserve(bytes);
    }

    /// Iterates over the changes in order. The last change of a key wins.
    pub fn ops(&self) -> impl ExactSizeIterator<Item = BatchOp<'_>> {
        self.ops_from(0)
    }

    /// Like [`Batch::ops`], without the first `skipped` changes.
    pub(crate) fn ops_from(&self, skipped: usize) -> impl ExactSizeIterator<Item = BatchOp<'_>> {
        self.ops[skipped..].iter().map(|at| {
            let key = &self.bytes[at.key..at.value];
            if at.is_delete {
                BatchOp::Delete(at.family, key)
            } else {
                BatchOp::Put(at.family, key, &self.bytes[at.value..at.end])
            }
        })
    }

    /// Returns whether the batch is empty.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Returns the total size of the batch's keys and values in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }
}

/// Appends a value to a buffer.
type Append<'a> = &'a dyn Fn(&mut Vec<u8>);
