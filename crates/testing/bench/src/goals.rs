//! Performance goals.

use std::fmt;

use crate::figures::Figures;

/// A goal for one of Stentor's figures.
#[derive(Clone, Copy, Debug)]
pub struct Goal {
    /// Name of the figure.
    pub figure: &'static str,
    /// Limit of the figure.
    pub threshold: Threshold,
}

/// Kinds of limits.
#[derive(Clone, Copy, Debug)]
pub enum Threshold {
    /// The figure is at most this multiple of etcd's.
    TimesAtMost(f64),
    /// The figure is at least this multiple of etcd's.
    TimesAtLeast(f64),
    /// The figure is at most this value, in its own unit.
    AtMost(f64),
    /// The figure is at least this value, in its own unit.
    AtLeast(f64),
    /// The figure is at most this value or another figure of the same run, whichever is higher.
    AtMostOr(f64, &'static str),
}

/// Result of comparing a figure with its goal.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Verdict {
    /// The goal is met.
    Reached,
    /// The goal is missed.
    Missed,
    /// A figure is missing, because this part didn't run.
    Unknown,
}

impl Goal {
    /// Creates a goal.
    pub const fn new(figure: &'static str, threshold: Threshold) -> Goal {
        Goal { figure, threshold }
    }

    /// Returns whether lower values are better.
    pub fn at_most(&self) -> bool {
        !matches!(self.threshold, Threshold::TimesAtLeast(_) | Threshold::AtLeast(_))
    }

    /// Returns whether Stentor's figure is better than etcd's, if both exist.
    pub fn beats(&self, stentor: &Figures, etcd: Option<&Figures>) -> Option<bool> {
        let (ours, theirs) = (stentor.get(self.figure)?, etcd?.get(self.figure)?);
        Some(if self.at_most() { ours < theirs } else { ours > theirs })
    }

    /// Compares the figure with the goal. Also returns the compared value.
    pub fn judge(&self, stentor: &Figures, etcd: Option<&Figures>) -> (Verdict, Option<f64>) {
        let Some(ours) = stentor.get(self.figure) else { return (Verdict::Unknown, None) };
        let theirs = etcd.and_then(|figures| figures.get(self.figure)).filter(|value| *value > 0.0);
        let (value, limit, at_most) = match self.threshold {
            Threshold::TimesAtMost(limit) => (theirs.map(|theirs| ours / theirs), limit, true),
            Threshold::TimesAtLeast(limit) => (theirs.map(|theirs| ours / theirs), limit, false),
            Threshold::AtMost(limit) => (Some(ours), limit, true),
            Threshold::AtLeast(limit) => (Some(ours), limit, false),
            Threshold::AtMostOr(limit, other) => (Some(ours), stentor.get(other).unwrap_or(0.0).max(limit), true),
        };
        let Some(value) = value else { return (Verdict::Unknown, None) };
        let reached = if at_most { value <= limit } else { value >= limit };
        (if reached { Verdict::Reached } else { Verdict::Missed }, Some(value))
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.threshold {
            Threshold::TimesAtMost(limit) => write!(f, "at most {limit:.3} of etcd's"),
            Threshold::TimesAtLeast(limit) => write!(f, "at least {limit} times etcd's"),
            Threshold::AtMost(limit) => write!(f, "at most {limit}"),
            Threshold::AtLeast(limit) => write!(f, "at least {limit}"),
            Threshold::AtMostOr(limit, other) => write!(f, "at most {limit} or {other}"),
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Verdict::Reached => "reached",
            Verdict::Missed => "MISSED",
            Verdict::Unknown => "not measured",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::Unit;

    fn figures(values: &[(&str, f64)]) -> Figures {
        let mut figures = Figures::default();
        values.iter().for_each(|(name, value)| figures.push(*name, Unit::Count, *value));
        figures
    }

    #[test]
    fn evaluates_each_kind_of_goal() {
        let (ours, theirs) = (figures(&[("a", 1.0), ("b", 30.0), ("c", 40.0)]), figures(&[("a", 10.0), ("b", 0.0)]));
        let judge = |figure, threshold| Goal::new(figure, threshold).judge(&ours, Some(&theirs)).0;
        assert_eq!(judge("a", Threshold::TimesAtMost(0.1)), Verdict::Reached);
        assert_eq!(judge("a", Threshold::TimesAtMost(0.09)), Verdict::Missed);
        assert_eq!(judge("a", Threshold::TimesAtLeast(2.0)), Verdict::Missed);
        assert_eq!(judge("b", Threshold::TimesAtMost(2.0)), Verdict::Unknown, "etcd has no such figure");
        assert_eq!(judge("b", Threshold::AtMost(30.0)), Verdict::Reached);
        assert_eq!(judge("b", Threshold::AtLeast(31.0)), Verdict::Missed);
        assert_eq!(judge("b", Threshold::AtMostOr(20.0, "c")), Verdict::Reached);
        assert_eq!(judge("c", Threshold::AtMostOr(20.0, "b")), Verdict::Missed);
        assert_eq!(judge("d", Threshold::AtMost(1.0)), Verdict::Unknown);
    }

    #[test]
    fn better_depends_on_the_direction_of_the_goal() {
        let (ours, theirs) = (figures(&[("a", 1.0), ("b", 30.0)]), figures(&[("a", 10.0)]));
        let beats = |figure, threshold| Goal::new(figure, threshold).beats(&ours, Some(&theirs));
        assert_eq!(beats("a", Threshold::TimesAtMost(0.01)), Some(true), "better than etcd, but the goal is missed");
        assert_eq!(beats("a", Threshold::AtLeast(1.0)), Some(false));
        assert_eq!(beats("b", Threshold::AtMost(1.0)), None);
        assert_eq!(Goal::new("a", Threshold::AtMost(1.0)).beats(&ours, None), None);
        assert_eq!(Goal::new("a", Threshold::TimesAtLeast(1.7)).to_string(), "at least 1.7 times etcd's");
    }
}
