//! Compares how much compacted history the members retain. It isn't replicated, so a new disk starts without any.

use stentor_proto::introspectionpb::{MemberDetails, MemberProgress};

/// Marks the members that lack history which another one retains.
pub(super) fn mark_short_histories(members: &mut [MemberProgress], now_unix_ms: u64) {
    let all: Vec<_> = members
        .iter()
        .filter_map(|member| member.details.clone())
        .collect();

    for member in members {
        if let Some(own) = &member.details {
            member.lacks_history = all
                .iter()
                .any(|other| retains_more(other, own, now_unix_ms));
        }
    }
}

/// Returns whether `other` has history that `own` lacks, and that hasn't expired. Members remove expired history at
/// different moments, so a difference in that means nothing.
fn retains_more(other: &MemberDetails, own: &MemberDetails, now_unix_ms: u64) -> bool {
    let starts_earlier = (1..own.history_start_revision).contains(&other.history_start_revision);
    let own_reach_ms = match own.history_start_unix_ms {
        0 => 0,
        start => now_unix_ms.saturating_sub(start),
    };
    starts_earlier && own_reach_ms < other.history_retention_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starting_at(revision: i64, retention_ms: u64) -> MemberDetails {
        MemberDetails {
            history_start_revision: revision,
            history_start_unix_ms: 1_000,
            history_retention_ms: retention_ms,
            ..MemberDetails::default()
        }
    }

    #[test]
    fn only_history_within_the_retention_counts() {
        let own = starting_at(9, 500);
        assert!(retains_more(&starting_at(8, 500), &own, 1_499));

        assert!(!retains_more(&starting_at(8, 500), &own, 1_500), "expired");
        assert!(!retains_more(&starting_at(9, 500), &own, 1_000), "equal");
        assert!(!retains_more(&starting_at(0, 500), &own, 1_000), "unknown");
        assert!(
            !retains_more(&starting_at(8, 0), &own, 1_000),
            "it only compacts later"
        );
    }
}
