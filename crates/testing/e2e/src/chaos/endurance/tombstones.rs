//! Checks that the deletes of a run pass the bound on tombstones several times, and that members keep to it.

use anyhow::{Context, Result, ensure};
use stentor_checks::log::Log;

use crate::chaos::testbed::Metrics;
use crate::report::Report;

/// The bound of a store on disk, from docs/design/watch.md. No flag changes it.
const BOUND_BYTES: u64 = 192 << 20;
/// What a run without faults would delete. This fills the files of tombstones in the first quarter, so that they don't
/// count as growth.
pub(super) const PLANNED_BYTES: u64 = 5 * BOUND_BYTES;
/// What a run must delete, although writes fail during faults.
const REQUIRED_BYTES: u64 = 3 * BOUND_BYTES;

pub(super) const METRIC: &str = "stentor_watch_tombstone_bytes";
const DELETED_BYTES: &str = "bytes of deleted keys";

/// Reports the deletes of a round.
pub(super) fn report_deletes(log: &Log, report: &mut Report) {
    let deletes = log.changes.iter().filter(|change| change.after.is_none());
    report.add(DELETED_BYTES, deletes.map(|delete| delete.key.len()).sum());
}

/// Checks the tombstones that a member has at the end of a run.
pub(super) fn check(metrics: &Metrics, report: &Report) -> Result<()> {
    let deleted_bytes = report.count(DELETED_BYTES);
    ensure!(
        deleted_bytes >= REQUIRED_BYTES,
        "never reached: {REQUIRED_BYTES} {DELETED_BYTES}, but only {deleted_bytes}"
    );

    // A quarter ages out at a time. A member with much less has lost tombstones, for example with a snapshot.
    let kept_bytes = metrics.get(METRIC).context("no metric of tombstones")? as u64;
    ensure!(
        (BOUND_BYTES / 2..=BOUND_BYTES).contains(&kept_bytes),
        "{kept_bytes} bytes of tombstones are kept, but the bound is {BOUND_BYTES}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(deleted_bytes: u64, kept_bytes: u64) -> bool {
        let mut report = Report::default();
        report.add(DELETED_BYTES, deleted_bytes as usize);
        check(&Metrics(format!("{METRIC} {kept_bytes}")), &report).is_ok()
    }

    #[test]
    fn the_bound_must_be_passed_and_kept() {
        assert!(passes(REQUIRED_BYTES, BOUND_BYTES));
        assert!(!passes(REQUIRED_BYTES - 1, BOUND_BYTES));
        assert!(!passes(REQUIRED_BYTES, BOUND_BYTES + 1));
        assert!(!passes(REQUIRED_BYTES, 0));
    }
}
