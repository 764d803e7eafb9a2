//! Runs workloads alternately on Stentor and etcd, and compares the results.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::connection::Refused;
use crate::deployment::Deployment;
use crate::figures::{Figure, Figures};
use crate::goals::Verdict;
use crate::machine::Origin;
use crate::target::Target;
use crate::workload::{Options, Workload};

/// Settings of a comparison.
pub struct Comparison {
    /// Stentor's binary.
    pub stentor: PathBuf,
    /// etcd's binary; without it, only Stentor is measured.
    pub etcd: Option<PathBuf>,
    /// Number of rounds. Each starts both servers from scratch, in alternating order.
    pub rounds: usize,
    /// Sizes of the workloads.
    pub options: Options,
    /// Security settings of the servers, in addition to those of the workload.
    pub deployment: Deployment,
}

/// Result of a workload: the median of each figure.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// Name of the workload.
    pub workload: String,
    /// Command that repeats the measurement.
    #[serde(default)]
    pub command: String,
    /// Machine, date and versions.
    #[serde(default)]
    pub origin: Origin,
    /// Stentor's figures.
    pub stentor: Figures,
    /// etcd's figures.
    pub etcd: Option<Figures>,
    /// Goals and their results.
    #[serde(rename = "bars")]
    pub goals: Vec<GoalResult>,
    /// Reason for missing figures.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// Failed rounds with their reasons. They are excluded from the figures.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<String>,
    /// Errors made by etcd. Its figures are used nevertheless.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
}

/// A goal with its result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GoalResult {
    /// Name of the figure.
    pub figure: String,
    /// Limit of the figure.
    #[serde(rename = "bar")]
    pub limit: String,
    /// The compared value: the figure, or its ratio to etcd's.
    pub value: Option<f64>,
    /// `reached`, `MISSED` or `not measured`.
    pub verdict: String,
    /// True if the figure is better than etcd's; `None` if etcd has none.
    pub beats_etcd: Option<bool>,
}

/// Rounds of one server.
struct Side<'a> {
    binary: &'a Path,
    is_stentor: bool,
    passed: Vec<Figures>,
    failed: Vec<String>,
    remarks: Vec<String>,
}

impl<'a> Side<'a> {
    fn new(binary: &'a Path, is_stentor: bool) -> Side<'a> {
        Side { binary, is_stentor, passed: Vec::new(), failed: Vec::new(), remarks: Vec::new() }
    }

    fn name(&self) -> &'static str {
        if self.is_stentor { "Stentor" } else { "etcd" }
    }

    /// Adds the result of a round. For Stentor, lost, repeated or reordered events and wrong responses count as a
    /// failure.
    fn add(&mut self, round: usize, result: Result<Figures>) {
        let of_round = |what: &str| format!("{}, round {round}: {what}", self.name());
        match result {
            Err(error) if !self.is_stentor && is_unknown(&error) => {}
            Err(error) => self.failed.push(of_round(&format!("{error:#}"))),
            Ok(figures) => {
                let faults = figures.faults();
                let faults = (!faults.is_empty()).then(|| of_round(&faults.join("; ")));
                if self.is_stentor && faults.is_some() {
                    self.failed.extend(faults);
                } else {
                    self.remarks.extend(faults);
                    self.passed.push(figures);
                }
            }
        }
    }

    /// Returns the median of the successful rounds, or `None` if most have failed.
    fn figures(&self) -> Option<Figures> {
        (!self.passed.is_empty() && self.passed.len() >= self.failed.len()).then(|| median(&self.passed))
    }
}

impl Comparison {
    /// Runs a workload. Failed rounds are listed in the result and don't affect the others.
    pub async fn run(&self, workload: Workload) -> Outcome {
        let name = workload.name();
        let mut sides = vec![Side::new(&self.stentor, true)];
        sides.extend(self.etcd.iter().filter(|_| workload.has_peer()).map(|etcd| Side::new(etcd, false)));
        for round in 1..=self.rounds.max(1) {
            for side in &mut sides {
                let start = Instant::now();
                let result = self.round(workload, side.binary).await;
                let what = result.as_ref().map_or_else(|error| format!("{error:#}"), line);
                eprintln!("{name} round {round} {} ({:.1?}): {what}", side.name(), start.elapsed());
                side.add(round, result);
            }
            // Alternate the order, so that changes of the machine affect both servers.
            sides.reverse();
        }
        Outcome { command: self.command(workload), ..Outcome::of(workload, &sides) }
    }

    /// Runs a round on a newly started server.
    async fn round(&self, workload: Workload, binary: &Path) -> Result<Figures> {
        let deployment = self.deployment.with(workload.deployment());
        let mut target = Target::start(binary, workload.members(), deployment).await?;
        target.relay_binary = Some(self.stentor.clone());
        workload.run(&mut target, &self.options).await
    }

    /// Returns the command that runs a workload with these settings.
    pub fn command(&self, workload: Workload) -> String {
        let options = self.options.arguments().into_iter().chain(self.deployment.arguments());
        let options: String = options.map(|argument| format!("{argument} ")).collect();
        format!("cargo xtask bench compare --rounds {} {options}{}", self.rounds, workload.name())
    }
}

/// Returns whether the server doesn't implement the method.
fn is_unknown(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Refused>().is_some_and(Refused::is_unknown_method)
}

fn line(figures: &Figures) -> String {
    figures.0.iter().take(4).map(|figure| format!("{} {figure}", figure.name)).collect::<Vec<_>>().join(", ")
}

/// Returns the median and the spread of each figure.
pub fn median(rounds: &[Figures]) -> Figures {
    let Some(first) = rounds.first() else { return Figures::default() };
    let median = |figure: &Figure| {
        let mut values: Vec<f64> = rounds.iter().filter_map(|figures| figures.get(&figure.name)).collect();
        values.sort_by(f64::total_cmp);
        let value = values.get(values.len() / 2).copied().unwrap_or(figure.value);
        let spread = if let [low, .., high] = values[..] { Some([low, high]) } else { None };
        Figure { value, spread, wanted: None, ..figure.clone() }
    };
    Figures(first.0.iter().map(median).collect())
}

impl Outcome {
    /// Compares the figures of a workload with its goals.
    pub fn new(workload: Workload, stentor: Figures, etcd: Option<Figures>) -> Outcome {
        let goals = workload.goals().iter().map(|goal| {
            let (verdict, value) = goal.judge(&stentor, etcd.as_ref());
            GoalResult {
                figure: goal.figure.to_owned(),
                limit: goal.to_string(),
                value,
                verdict: verdict.to_string(),
                beats_etcd: goal.beats(&stentor, etcd.as_ref()),
            }
        });
        let goals = goals.collect();
        Outcome { workload: workload.name(), stentor, etcd, goals, ..Outcome::default() }
    }

    fn of(workload: Workload, sides: &[Side<'_>]) -> Outcome {
        let figures = |is_stentor| sides.iter().find(|side| side.is_stentor == is_stentor).and_then(Side::figures);
        let failed = sides.iter().flat_map(|side| side.failed.clone()).collect();
        let remarks = sides.iter().flat_map(|side| side.remarks.clone()).collect();
        let outcome = match figures(true) {
            Some(stentor) => Outcome::new(workload, stentor, figures(false)),
            None => Outcome::failed(workload, "most rounds failed".to_owned()),
        };
        Outcome { failed, remarks, ..outcome }
    }

    /// Describes failed rounds, or the failure of the whole workload.
    pub fn failures(&self) -> Option<String> {
        let rounds = match self.failed.len() {
            0 => None,
            1 => Some(format!("a round failed: {}", self.failed.join(""))),
            count => Some(format!("{count} rounds failed: {}", self.failed.join("; "))),
        };
        match (&self.failure, rounds) {
            (None, rounds) => rounds,
            (Some(failure), None) => Some(format!("not measured: {failure}")),
            (Some(_), Some(rounds)) => Some(format!("not measured: {rounds}")),
        }
    }

    /// Creates the result of a workload that could not be measured.
    pub fn failed(workload: Workload, why: String) -> Outcome {
        Outcome { failure: Some(why), ..Outcome::new(workload, Figures::default(), None) }
    }

    /// Returns whether a goal was missed.
    pub fn has_missed(&self) -> bool {
        let missed = Verdict::Missed.to_string();
        self.goals.iter().any(|goal| goal.verdict == missed)
    }

    /// Returns etcd's figure with this name.
    pub fn theirs(&self, name: &str) -> Option<&Figure> {
        self.etcd.as_ref()?.0.iter().find(|figure| figure.name == name)
    }

    /// Formats the ratio of Stentor's figure to etcd's. Empty if there is none.
    pub fn ratio(&self, name: &str) -> String {
        let (Some(ours), Some(theirs)) = (self.stentor.get(name), self.theirs(name)) else { return String::new() };
        if theirs.value > 0.0 { format!("{:.3}", ours / theirs.value) } else { String::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::Unit;

    #[test]
    fn medians_are_computed_per_figure() {
        let round = |a: f64, b: f64| {
            let mut figures = Figures::default();
            figures.push("a", Unit::Micros, a);
            figures.push("b", Unit::Count, b);
            figures
        };
        let of_three = median(&[round(1.0, 30.0), round(3.0, 10.0), round(2.0, 20.0)]);
        assert_eq!((of_three.get("a"), of_three.get("b")), (Some(2.0), Some(20.0)));
        assert_eq!(of_three.0[1].spread, Some([10.0, 30.0]));
        assert_eq!(median(&[round(1.0, 2.0)]).0[0].spread, None, "a single round has no spread");
    }

    #[test]
    fn successful_rounds_count_unless_most_failed() {
        let round = |rate: f64, lost: u64| {
            let mut figures = Figures::default();
            figures.push("puts per second", Unit::PerSecond, rate);
            figures.exactly("events received", 10 - lost, 10);
            Ok(figures)
        };
        let outcome = |ours: Vec<Result<Figures>>, theirs: Vec<Result<Figures>>| {
            let mut sides = [Side::new(Path::new(""), true), Side::new(Path::new(""), false)];
            for (side, rounds) in sides.iter_mut().zip([ours, theirs]) {
                rounds.into_iter().enumerate().for_each(|(index, result)| side.add(index + 1, result));
            }
            Outcome::of(Workload::Put1, &sides)
        };
        let broken = || Err(anyhow::anyhow!("it broke"));
        let good = || vec![round(5.0, 0), round(5.0, 0), round(5.0, 0)];

        let kept = outcome(vec![round(1.0, 0), broken(), round(3.0, 0)], good());
        assert_eq!(kept.stentor.0[0].spread, Some([1.0, 3.0]));
        assert_eq!(kept.failures().unwrap(), "a round failed: Stentor, round 2: it broke");
        assert_eq!(kept.failure, None);

        let lossy = outcome(vec![round(1.0, 1), round(2.0, 0), round(3.0, 2)], good());
        assert!(lossy.stentor.0.is_empty() && lossy.failure.is_some(), "most rounds lost events");
        let failures = lossy.failures().unwrap();
        assert!(failures.starts_with("not measured: 2 rounds failed: Stentor, round 1: events received: 9, not 10"));

        let theirs = outcome(good(), vec![broken(), broken(), round(1.0, 0)]);
        assert!(theirs.etcd.is_none() && !theirs.stentor.0.is_empty() && theirs.failures().is_some());
        let theirs = outcome(good(), vec![round(1.0, 3)]);
        assert_eq!(
            theirs.etcd.as_ref().unwrap().get("puts per second"),
            Some(1.0),
            "etcd's figures count despite lost events"
        );
        assert_eq!((theirs.failures(), theirs.remarks.len()), (None, 1));
    }

    #[test]
    fn commands_include_all_chosen_options() {
        let options = Options { clients: Some(50), seconds: Some(0.5), ..Options::of(crate::workload::Size::Full) };
        let deployment = Deployment { tls: true, auth: false };
        let comparison = Comparison { stentor: PathBuf::new(), etcd: None, rounds: 3, options, deployment };
        let command = "cargo xtask bench compare --rounds 3 --full --seconds 0.5 --clients 50 --tls put-1";
        assert_eq!(comparison.command(Workload::Put1), command);
    }

    #[test]
    fn goals_are_judged_and_compared_with_etcd() {
        let figures = |rate, cpu| {
            let mut figures = Figures::default();
            figures.push("puts per second", Unit::PerSecond, rate);
            figures.push("server CPU per put", Unit::Micros, cpu);
            figures
        };
        let outcome = Outcome::new(Workload::Put1, figures(150.0, 30.0), Some(figures(100.0, 100.0)));
        let judged: Vec<_> = outcome.goals.iter().map(|goal| (goal.verdict.as_str(), goal.beats_etcd)).collect();
        assert_eq!(judged, [("MISSED", Some(true)), ("not measured", None), ("reached", Some(true))]);
        assert!(outcome.has_missed());
        assert_eq!(outcome.ratio("puts per second"), "1.500");
        let failed = Outcome::failed(Workload::Put1, "why".into());
        assert!(!failed.has_missed() && failed.goals.iter().all(|goal| goal.verdict == "not measured"));
    }
}
