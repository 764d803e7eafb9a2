//! Measures write rates from the end of history.

use bytes::Bytes;
use stentor_proto::Revision;
use stentor_proto::storagepb::ClockJump;

use super::sample_positions;
use crate::View;
use crate::history::{Error, Figure, Timeline};

/// Period over which rates are measured, in milliseconds.
const WINDOW_MS: u64 = 10_000;

/// Maximum number of revisions that are read.
const MAX_REVISIONS: u64 = 256;

/// Maximum number of changes that are read of one revision. Only deletions of ranges have more.
const MAX_CHANGES_PER_REVISION: usize = 128;

/// The period over which rates are measured. It ends at the newest revision.
struct RateWindow {
    /// The last revision before the period.
    start: Revision,
    length_ms: u64,
    is_estimate: bool,
}

impl RateWindow {
    fn find(view: &View, now_unix_ms: u64, jumps: &[ClockJump]) -> Result<RateWindow, Error> {
        let start_unix_ms = now_unix_ms.saturating_sub(WINDOW_MS);
        match Timeline::new(view).revision_at(start_unix_ms, jumps) {
            Ok(start) => Ok(RateWindow {
                start: start.revision,
                length_ms: WINDOW_MS,
                is_estimate: !start.is_reliable,
            }),
            // A compaction has shortened the window.
            Err(Error::TooOld { oldest }) => Ok(RateWindow {
                start: oldest.revision,
                length_ms: now_unix_ms
                    .saturating_sub(oldest.unix_ms)
                    .clamp(1, WINDOW_MS),
                is_estimate: true,
            }),
            Err(error) => Err(error),
        }
    }
}

/// A sample of the most recent changes.
pub(super) struct RecentWrites {
    /// The keys of the sampled changes.
    pub(super) keys: Vec<Bytes>,
    /// Number of changes that each sampled one stands for.
    weight: f64,
    window_ms: u64,
    is_estimate: bool,
}

impl RecentWrites {
    pub(super) fn sample(
        view: &View,
        now_unix_ms: u64,
        jumps: &[ClockJump],
    ) -> Result<RecentWrites, Error> {
        let window = RateWindow::find(view, now_unix_ms, jumps)?;
        let revisions = view.skips().count(window.start, view.revision());
        let mut is_estimate = window.is_estimate || revisions > MAX_REVISIONS;

        let mut keys = Vec::new();
        for position in sample_positions(revisions, MAX_REVISIONS) {
            let revision = view.skips().step(window.start, position.cast_signed() + 1);
            let mut records = view.history(revision, revision)?;
            for record in records.by_ref().take(MAX_CHANGES_PER_REVISION) {
                // A slice would keep the value in memory.
                keys.push(Bytes::copy_from_slice(record?.key()));
            }
            is_estimate |= records.next().is_some();
        }

        let weight = (revisions as f64 / MAX_REVISIONS as f64).max(1.0);
        Ok(RecentWrites {
            keys,
            weight,
            window_ms: window.length_ms,
            is_estimate,
        })
    }

    /// Converts a number of sampled changes to a rate.
    pub(super) fn per_minute(&self, sampled: u64) -> Figure {
        let changes = sampled as f64 * self.weight;
        Figure {
            value: (changes * 60_000.0 / self.window_ms as f64).round() as u64,
            is_estimate: self.is_estimate,
        }
    }
}
