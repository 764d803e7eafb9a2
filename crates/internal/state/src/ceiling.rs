//! The *ceiling*: the highest revision that any copy of a store can have reached by a given time.
//!
//! It assumes that no cluster averages more than 100,000 revisions per second since its [`Anchor`], and that the clock
//! is right. All copies of a store have the same anchor, and none jumps above the ceiling. So a jump to the ceiling
//! passes all revisions of all other copies, in whatever order an operator tries them.

use stentor_proto::Revision;
use stentor_proto::storagepb::Anchor;

/// The anchor that is valid for every store, even for the backup of another cluster: the start of 2020.
pub(crate) const UNIVERSAL: Anchor = Anchor {
    revision: 0,
    unix_ms: 1_577_836_800_000,
};

const REVISIONS_PER_MS: u64 = 100;

/// Highest revision that a time may stand for; a later time counts as wrong. Lua's JSON library rounds numbers with more
/// than 14 digits, so APISIX would resume its watches at wrong revisions. From [`UNIVERSAL`], this lasts until 2051.
const HIGHEST_BY_TIME: i64 = 99_000_000_000_000;

/// The first revision with 15 digits.
const TOO_LONG: i64 = 100_000_000_000_000;

/// Number of revisions to jump if the clock is wrong.
const FALLBACK_JUMP: i64 = 1_000_000_000;

/// Returns the anchor of a store that has a revision at a time. A clock that shows a time before 2020 was never set.
pub(crate) fn anchor_at(revision: Revision, unix_ms: u64) -> Anchor {
    Anchor {
        revision: revision.get(),
        unix_ms: unix_ms.max(UNIVERSAL.unix_ms),
    }
}

/// Returns the revision to which a store at `revision` jumps at a time. A store at the first cluster version has no
/// anchor.
pub(crate) fn jump_target(anchor: Option<Anchor>, revision: Revision, unix_ms: u64) -> Revision {
    // The clocks of members differ a little, so two jumps within a second are no sign of a wrong clock. The first cluster
    // version makes no such allowance, and its entries must keep their effect.
    let tolerance = match anchor {
        Some(_) => 1_000 * REVISIONS_PER_MS.cast_signed(),
        None => 0,
    };

    let target = match ceiling(anchor.unwrap_or(UNIVERSAL), unix_ms) {
        Some(ceiling) if ceiling + tolerance > revision.get() => ceiling.max(revision.next().get()),
        _ => revision.get().saturating_add(fallback_jump(revision)),
    };
    Revision::new(target).unwrap_or(revision)
}

/// Returns the ceiling, unless the time can't be right.
fn ceiling(anchor: Anchor, unix_ms: u64) -> Option<i64> {
    let allowance = unix_ms
        .checked_sub(anchor.unix_ms)?
        .checked_mul(REVISIONS_PER_MS)?;
    let ceiling = anchor.revision.checked_add_unsigned(allowance)?;
    (ceiling <= HIGHEST_BY_TIME).then_some(ceiling)
}

/// Returns how far to jump without a clock. The jumps shrink near 15 digits, so that they never get there.
fn fallback_jump(revision: Revision) -> i64 {
    match TOO_LONG - revision.get() {
        ..=0 => FALLBACK_JUMP,
        room => FALLBACK_JUMP.min(room / 1_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const NOW: i64 = 22_216_320_000_000;
    const BIRTH: Option<Anchor> = Some(Anchor {
        revision: 1,
        unix_ms: NOW_MS,
    });

    fn after(anchor: Option<Anchor>, revision: i64, unix_ms: u64) -> i64 {
        jump_target(anchor, Revision::new(revision).unwrap(), unix_ms).get()
    }

    #[test]
    fn a_later_jump_leads_higher_whichever_copy_makes_it() {
        for (anchor, start) in [(None, NOW + 100_000), (BIRTH, 100_001)] {
            let first = after(anchor, 7, NOW_MS + 1_000);
            let of_first = after(anchor, first + 500, NOW_MS + 2_000);
            let of_oldest = after(anchor, 7, NOW_MS + 3_000);
            let of_first_again = after(anchor, first + 500, NOW_MS + 4_000);
            assert_eq!(
                [first, of_first, of_oldest, of_first_again],
                [0, 1, 2, 3].map(|s| start + s * 100_000)
            );
        }
    }

    #[test]
    fn two_jumps_at_about_the_same_time_stay_near_the_ceiling() {
        let first = after(BIRTH, 7, NOW_MS + 5_000);
        assert_eq!(after(BIRTH, first, NOW_MS + 4_500), first + 1);
        assert_eq!(after(BIRTH, first, NOW_MS + 3_000), first + FALLBACK_JUMP);
    }

    #[test]
    fn revisions_rise_with_any_clock() {
        for anchor in [None, BIRTH] {
            for unix_ms in [0, 5, NOW_MS * 2, u64::MAX] {
                assert_eq!(after(anchor, 7, unix_ms), 7 + FALLBACK_JUMP, "{unix_ms}");
            }
        }
        assert_eq!(after(None, NOW, NOW_MS - 1), NOW + FALLBACK_JUMP);
        assert_eq!(after(None, i64::MAX, u64::MAX), i64::MAX);
    }

    #[test]
    fn no_clock_leads_to_15_digits() {
        let last_believed_ms = NOW_MS + (HIGHEST_BY_TIME as u64 - 1) / REVISIONS_PER_MS;
        let mut revision = after(BIRTH, 7, last_believed_ms);
        assert!(revision > HIGHEST_BY_TIME - 100);

        for _ in 0..10_000 {
            let next = after(BIRTH, revision, NOW_MS);
            assert!(revision < next && next < TOO_LONG, "{revision}, {next}");
            revision = next;
        }
    }
}
