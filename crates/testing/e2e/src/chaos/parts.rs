//! Divides a long run into parts. Requests and responses stay in memory until they are checked, so each part has its own
//! cluster and history.

/// Maximum duration of a part in seconds; some two million operations.
const MAX_PART_SECONDS: u64 = 3_600;

/// A part, which can be repeated independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RunPart {
    pub(super) seconds: u64,
    pub(super) seed: u64,
}

/// Returns as few parts as possible, of about equal length. The first one has the seed of the run, and each further one
/// the next seed.
pub(super) fn parts(seconds: u64, seed: u64) -> impl Iterator<Item = RunPart> {
    let count = seconds.div_ceil(MAX_PART_SECONDS);
    (0..count).map(move |n| RunPart {
        seconds: seconds / count + u64::from(n < seconds % count),
        seed: seed.wrapping_add(n),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the duration and the seed of each part of a run with the seed 7.
    fn all(seconds: u64) -> Vec<(u64, u64)> {
        parts(seconds, 7)
            .map(|part| (part.seconds, part.seed))
            .collect()
    }

    #[test]
    fn long_runs_are_divided_evenly() {
        assert_eq!(all(1), [(1, 7)]);
        assert_eq!(all(3_600), [(3_600, 7)]);
        assert_eq!(all(3_601), [(1_801, 7), (1_800, 8)]);
        assert_eq!(
            all(10_802),
            [(2_701, 7), (2_701, 8), (2_700, 9), (2_700, 10)]
        );
    }

    #[test]
    fn parts_cover_all_seconds_with_unique_seeds() {
        for seconds in (1..120_000).step_by(59) {
            let parts: Vec<_> = parts(seconds, u64::MAX).collect();
            assert_eq!(parts.iter().map(|part| part.seconds).sum::<u64>(), seconds);
            assert!(
                parts
                    .iter()
                    .all(|part| (1..=MAX_PART_SECONDS).contains(&part.seconds)),
                "{parts:?}"
            );

            let seeds: std::collections::BTreeSet<_> = parts.iter().map(|part| part.seed).collect();
            assert_eq!(seeds.len(), parts.len());
        }

        // Parts are computed lazily.
        assert_eq!(
            parts(u64::MAX, 1).nth(1_000),
            Some(RunPart {
                seconds: 3_600,
                seed: 1_001
            })
        );
    }
}
