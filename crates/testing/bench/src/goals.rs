//! Performance goals.

use crate::figures::Figures;

/// A limit for the figure with this name.
pub(crate) struct Goal(pub(crate) &'static str, pub(crate) Limit);

/// Limits are multiples of the peer's figure, or values in the figure's own unit.
#[derive(Clone, Copy)]
pub(crate) enum Limit {
    TimesAtMost(f64),
    TimesAtLeast(f64),
    AtMost(f64),
    AtLeast(f64),
    /// At most this value or another figure of the same run, whichever is higher.
    AtMostOr(f64, &'static str),
}

impl Goal {
    /// Returns whether the goal is reached, or `None` if a figure is missing.
    pub(crate) fn is_reached(&self, stentor: &Figures, peer: &Figures) -> Option<bool> {
        let Goal(figure, limit) = *self;
        let ours = stentor.get(figure)?;

        Some(match limit {
            Limit::TimesAtMost(limit) => stentor.compared_with(peer, figure)? <= limit,
            Limit::TimesAtLeast(limit) => stentor.compared_with(peer, figure)? >= limit,
            Limit::AtMost(limit) => ours <= limit,
            Limit::AtLeast(limit) => ours >= limit,
            Limit::AtMostOr(limit, other) => ours <= limit || ours <= stentor.get(other)?,
        })
    }
}

impl Limit {
    /// Describes the limit, given the name of the peer.
    pub(crate) fn describe(self, peer: &str) -> String {
        match self {
            Limit::TimesAtMost(limit) => format!("at most {limit:.3} of {peer}'s"),
            Limit::TimesAtLeast(limit) => format!("at least {limit} times {peer}'s"),
            Limit::AtMost(limit) => format!("at most {limit}"),
            Limit::AtLeast(limit) => format!("at least {limit}"),
            Limit::AtMostOr(limit, other) => format!("at most {limit} or {other}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::Unit;

    #[test]
    fn evaluates_each_kind_of_limit() {
        let mut ours = Figures::default();
        let mut theirs = Figures::default();
        for (name, value) in [("a", 1.0), ("b", 30.0), ("c", 40.0)] {
            ours.push(name, Unit::Count, value);
        }
        theirs.push("a", Unit::Count, 10.0);

        for (figure, limit, expected) in [
            ("a", Limit::TimesAtMost(0.1), Some(true)),
            ("a", Limit::TimesAtMost(0.09), Some(false)),
            ("a", Limit::TimesAtLeast(2.0), Some(false)),
            ("b", Limit::TimesAtMost(2.0), None),
            ("b", Limit::AtMost(30.0), Some(true)),
            ("b", Limit::AtLeast(31.0), Some(false)),
            ("b", Limit::AtMostOr(20.0, "c"), Some(true)),
            ("c", Limit::AtMostOr(20.0, "b"), Some(false)),
            ("d", Limit::AtMost(1.0), None),
        ] {
            assert_eq!(
                Goal(figure, limit).is_reached(&ours, &theirs),
                expected,
                "{figure} {}",
                limit.describe("etcd")
            );
        }
    }
}
