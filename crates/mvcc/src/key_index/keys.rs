use std::cmp::Ordering;

/// Byte strings in a single buffer. Copying all of them takes two `memcpy`s, and each has an overhead of four bytes.
/// Positions must be in bounds, as for a slice.
#[derive(Debug, Default)]
pub(super) struct PackedKeys {
    bytes: Vec<u8>,
    /// End of each string in `bytes`. Nodes are split long before 4 GiB.
    ends: Vec<u32>,
}

impl PackedKeys {
    pub(super) const EMPTY: PackedKeys = PackedKeys {
        bytes: Vec::new(),
        ends: Vec::new(),
    };

    pub(super) fn with_capacity(keys: usize, bytes: usize) -> PackedKeys {
        PackedKeys {
            bytes: Vec::with_capacity(bytes),
            ends: Vec::with_capacity(keys),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the total size in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the total size of the first `n` strings in bytes.
    pub(super) fn bytes_before(&self, n: usize) -> usize {
        if n == 0 { 0 } else { self.ends[n - 1] as usize }
    }

    pub(super) fn get(&self, i: usize) -> &[u8] {
        &self.bytes[self.bytes_before(i)..self.ends[i] as usize]
    }

    /// Returns the number of strings at the front that satisfy `pred`, which must hold for a prefix.
    pub(super) fn partition_point(&self, mut pred: impl FnMut(&[u8]) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            if pred(self.get(middle)) {
                low = middle + 1
            } else {
                high = middle
            }
        }
        low
    }

    /// Searches sorted strings for `key`. Returns its position, or where to insert it.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            match self.get(middle).cmp(key) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    pub(super) fn push(&mut self, key: &[u8]) {
        self.insert(self.len(), key);
    }

    pub(super) fn insert(&mut self, i: usize, key: &[u8]) {
        let start = self.bytes_before(i);
        make_room(&mut self.bytes, key.len());
        let tail = self.bytes.len() - start;
        self.bytes.extend_from_slice(key);
        if tail > 0 {
            self.bytes[start..].rotate_right(key.len());
        }

        make_room(&mut self.ends, 1);
        self.ends.insert(i, start as u32);
        for end in &mut self.ends[i..] {
            *end += key.len() as u32;
        }
    }

    pub(super) fn remove(&mut self, i: usize) {
        let start = self.bytes_before(i);
        let end = self.ends[i] as usize;
        self.bytes.drain(start..end);

        self.ends.remove(i);
        for later in &mut self.ends[i..] {
            *later -= (end - start) as u32;
        }
    }

    /// Replaces the first string by an empty one.
    pub(super) fn clear_first(&mut self) {
        let first = self.ends[0];
        self.bytes.drain(..first as usize);
        for end in &mut self.ends {
            *end -= first;
        }
    }

    /// Removes and returns the strings from `i` on.
    pub(super) fn split_off(&mut self, i: usize) -> PackedKeys {
        let start = self.bytes_before(i);
        let bytes = self.bytes[start..].to_vec();
        let ends = self.ends[i..]
            .iter()
            .map(|end| end - start as u32)
            .collect();

        self.bytes.truncate(start);
        self.ends.truncate(i);
        self.fit();
        PackedKeys { bytes, ends }
    }

    /// Appends all strings of `other`.
    pub(super) fn append(&mut self, other: &PackedKeys) {
        let start = self.bytes.len() as u32;
        make_room(&mut self.bytes, other.bytes.len());
        self.bytes.extend_from_slice(&other.bytes);

        make_room(&mut self.ends, other.ends.len());
        self.ends.extend(other.ends.iter().map(|end| end + start));
    }

    /// Releases unused memory.
    pub(super) fn fit(&mut self) {
        fit(&mut self.bytes);
        fit(&mut self.ends);
    }

    /// Returns the heap memory in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        super::heap_bytes(&self.bytes) + super::heap_bytes(&self.ends)
    }
}

impl Clone for PackedKeys {
    /// Leaves some room, since the copy is about to be modified.
    fn clone(&self) -> PackedKeys {
        PackedKeys {
            bytes: clone_with_room(&self.bytes),
            ends: clone_with_room(&self.ends),
        }
    }
}

/// Reserves room for `extra` more items, growing by an eighth. Most nodes of a tree are rarely modified, so doubling
/// like `Vec` would waste memory.
pub(super) fn make_room<T>(items: &mut Vec<T>, extra: usize) {
    if items.capacity() - items.len() < extra {
        items.reserve_exact(extra.max(items.len() / 8).max(4));
    }
}

/// Releases unused memory if it exceeds an eighth.
pub(super) fn fit<T>(items: &mut Vec<T>) {
    items.shrink_to(items.len() + items.len() / 8);
}

/// Clones a vector with room for an eighth more items, so that an insert doesn't copy it again.
pub(super) fn clone_with_room<T: Clone>(items: &[T]) -> Vec<T> {
    let mut copy = Vec::with_capacity(items.len() + items.len() / 8);
    copy.extend_from_slice(items);
    copy
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn all(keys: &PackedKeys) -> Vec<Vec<u8>> {
        (0..keys.len()).map(|i| keys.get(i).to_vec()).collect()
    }

    #[test]
    fn keys_behave_like_a_vector_of_vectors() {
        let mut rng = StdRng::seed_from_u64(7);
        let mut keys = PackedKeys::default();
        let mut model = Vec::<Vec<u8>>::new();
        for _ in 0..2_000 {
            let key = vec![rng.random::<u8>(); rng.random_range(0..5)];
            let i = rng.random_range(0..=model.len());
            match rng.random_range(0..10) {
                0..6 => {
                    keys.insert(i, &key);
                    model.insert(i, key);
                }
                6..8 if i < model.len() => {
                    keys.remove(i);
                    model.remove(i);
                }
                8 => {
                    // Rotate by splitting and appending in reverse order.
                    let mut tail = keys.split_off(i);
                    tail.append(&keys);
                    keys = tail.clone();
                    model.rotate_left(i);
                }
                _ if !model.is_empty() => {
                    keys.clear_first();
                    model[0].clear();
                }
                _ => {}
            }

            assert_eq!(all(&keys), model);
            assert_eq!(keys.bytes(), model.concat().len());
        }
        assert!(keys.len() > 100);
    }

    #[test]
    fn searching_sorted_keys_finds_each_position() {
        let mut keys = PackedKeys::default();
        for key in ["", "a", "ab", "b"] {
            keys.push(key.as_bytes());
        }
        assert_eq!(keys.search(b""), Ok(0));
        assert_eq!(keys.search(b"ab"), Ok(2));
        assert_eq!(keys.search(b"aa"), Err(2));
        assert_eq!(keys.search(b"c"), Err(4));
        assert_eq!(keys.partition_point(|key| key < &b"ab"[..]), 2);
        assert_eq!(PackedKeys::EMPTY.search(b"x"), Err(0));
    }
}
