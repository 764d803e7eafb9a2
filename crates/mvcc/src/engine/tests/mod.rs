//! Tests that run on every engine.

mod behaviour;
mod memory;
mod model;
#[cfg(all(feature = "rocksdb", unix))]
mod processes;
#[cfg(feature = "rocksdb")]
mod rocksdb;

use bytes::Bytes;

use super::{Family, Read};

/// Reads the values of many keys in one call, and returns them in the order of the keys.
fn get_many(read: &dyn Read, family: Family, keys: &[[u8; 12]]) -> Vec<Option<Bytes>> {
    let mut values = vec![None; keys.len()];
    let mut keep = |position: usize, value: &[u8]| {
        values[position] = Some(Bytes::copy_from_slice(value));
        keys.len()
    };
    read.visit_many(family, keys, &mut keep).unwrap();
    values
}

/// A deterministic random generator.
struct Random(u64);

impl Random {
    fn new(seed: u64) -> Random {
        Random(seed)
    }

    /// Returns the next 64 bits (SplitMix64).
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `end`.
    fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }
}
