//! Divides a long run into parts. Requests and answers stay in memory until they are checked, so each part has its own
//! cluster and history.

/// Maximum duration of a part in minutes; some two million operations.
const MAX_PART_MINUTES: u64 = 60;

/// A part, which can be repeated independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) minutes: u64,
    pub(super) seed: u64,
}

/// Returns as few parts as possible, of about equal length. The first one has the seed of the run, and each further one
/// the next seed.
pub(super) fn parts(minutes: u64, seed: u64) -> impl Iterator<Item = Part> {
    let count = minutes.div_ceil(MAX_PART_MINUTES);
    let part = move |n| Part { minutes: minutes / count + u64::from(n < minutes % count), seed: seed.wrapping_add(n) };
    (0..count).map(part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_runs_are_divided_evenly() {
        let all = |minutes| parts(minutes, 7).map(|part| (part.minutes, part.seed)).collect::<Vec<_>>();
        assert_eq!(all(1), [(1, 7)]);
        assert_eq!(all(60), [(60, 7)]);
        assert_eq!(all(61), [(31, 7), (30, 8)]);
        assert_eq!(all(182), [(46, 7), (46, 8), (45, 9), (45, 10)]);
    }

    #[test]
    fn parts_cover_all_minutes_with_unique_seeds() {
        for minutes in 1..2_000 {
            let parts: Vec<_> = parts(minutes, u64::MAX).collect();
            assert_eq!(parts.iter().map(|part| part.minutes).sum::<u64>(), minutes);
            assert!(parts.iter().all(|part| (1..=MAX_PART_MINUTES).contains(&part.minutes)), "{parts:?}");
            let seeds: std::collections::BTreeSet<_> = parts.iter().map(|part| part.seed).collect();
            assert_eq!(seeds.len(), parts.len());
        }
        // Parts are computed lazily.
        assert_eq!(parts(u64::MAX, 1).nth(1_000), Some(Part { minutes: 60, seed: 1_001 }));
    }
}
