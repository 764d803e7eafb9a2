//! Requests of the workloads, one type per kind. They are created from templates encoded in advance, if their length is
//! fixed.

mod lease;
mod objects;
mod read;
mod transaction;
mod write;

pub use lease::{Grants, KeepAlive};
pub use objects::{ObjectRead, ObjectReads, ObjectWrites, Objects};
pub use read::{Counts, Gets, Pages, Paginate, Streamed};
pub use transaction::{CompareAndSwap, Fill, Multi};
pub use write::{Deletes, JsonPuts, Puts};

use crate::clients::WorkUnit;

/// Order in which keys are used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    /// Round robin.
    InTurn,
    /// A fixed pseudo-random sequence.
    Random,
}

impl Order {
    fn of(self, turn: WorkUnit) -> u64 {
        match self {
            Order::InTurn => turn.number,
            Order::Random => pseudo_random(turn.number),
        }
    }
}

/// Maps a number to a pseudo-random one (SplitMix64).
pub(crate) fn pseudo_random(number: u64) -> u64 {
    let mut z = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests;
