//! The criterion that tells growth from noise.
//!
//! Backups, merges of files and other users of the machine raise a value for a while, whereas a leak also raises its
//! lows. So the *level* of a round is the first decile of its samples, once the cluster has recovered from the fault.
//!
//! Each round of the last quarter is compared with the round that had the same fault, half a run earlier. A value has
//! *grown* if its level has risen by more than a tolerance in all these pairs. The smallest steady leak that is caught
//! thus adds that tolerance in half a run. A leak that only begins in the last quarter may be missed.

/// Columns of each member, with their tolerances in percent.
pub(super) const OF_MEMBERS: [(&str, f64); 5] = [
    ("memory_MB", 10.0),
    ("tasks", 10.0),
    // RocksDB merges its files in slow cycles. Without a leak, these two have differed by 13 % between half hours.
    ("files_MB", 25.0),
    ("descriptors", 25.0),
    // There are only about twenty, and more are started while the disk is slow.
    ("threads", 25.0),
];

/// Like [`OF_MEMBERS`], for latencies. They also depend on the host: on a virtual machine, a p99 has differed by 26 %
/// between two quarters in which the medians were level.
pub(super) const OF_LOAD: [(&str, f64); 4] = [
    ("write_p50_ms", 25.0),
    ("read_p50_ms", 25.0),
    ("write_p99_ms", 50.0),
    ("read_p99_ms", 50.0),
];

/// Returns the level of each round, given its samples, or `None` if a round has none.
pub(super) fn levels(rounds: impl Iterator<Item = Vec<f64>>) -> Option<Vec<f64>> {
    rounds.map(first_decile).collect()
}

fn first_decile(mut samples: Vec<f64>) -> Option<f64> {
    samples.sort_by(f64::total_cmp);
    samples.get(samples.len() / 10).copied()
}

/// Returns the smallest rise from a level of the second quarter to its counterpart in the last.
pub(super) fn percent(second: &[f64], last: &[f64]) -> f64 {
    let pairs = second.iter().zip(last);
    let rises = pairs.map(|(earlier, later)| (later / earlier - 1.0) * 100.0);
    rises.fold(f64::INFINITY, f64::min)
}
