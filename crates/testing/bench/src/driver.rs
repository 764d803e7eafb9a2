//! Runs every kind of benchmark: starts its servers, alternates between Stentor and a peer, and reports the figures.
//!
//! The peer is etcd, kine, or another build of Stentor.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};
use stentor_harness::programs::Version;

use crate::account::{STOLEN, Steal};
use crate::database;
use crate::figures::{Figures, Unit};
use crate::origin::Origin;
use crate::report;
use crate::size::Size;
use crate::target::{Setup, Target};

/// A load that yields figures.
pub(crate) trait Benchmark {
    fn name(&self) -> &str;

    fn setup(&self) -> Setup;

    /// Returns whether it is also measured on the peer.
    fn has_peer(&self) -> bool {
        true
    }

    /// Returns whether a faster server gets more work, unless the rate is [fixed](Target::offered).
    fn is_closed_loop(&self) -> bool {
        false
    }

    /// Measures one round.
    async fn run(&self, target: &mut Target, size: Size) -> Result<Figures>;
}

/// The server to measure.
#[derive(clap::Args, Clone, Default)]
pub(crate) struct Subject {
    /// Stentor's binary
    #[arg(long, value_name = "PATH", required_unless_present = "endpoint")]
    pub(crate) server: Option<PathBuf>,
    /// Measure this running etcd v3 server instead. Keys are written to it and stay, and its history may be compacted
    #[arg(long, value_name = "IP:PORT", conflicts_with_all = ["server", "docs"])]
    pub(crate) endpoint: Option<SocketAddr>,
    /// Process of the running server, to measure its CPU time and memory
    #[arg(long, conflicts_with = "server")]
    pub(crate) pid: Option<u32>,
    /// Commit of Stentor's binary, shown in the report
    #[arg(long)]
    pub(crate) commit: Option<String>,
}

/// The program to compare it with, if any.
#[derive(clap::Args, Default)]
#[group(multiple = false, conflicts_with = "endpoint")]
pub(crate) struct Peer {
    /// Binary to compare with: etcd, or another build of Stentor
    #[arg(long, value_name = "PATH")]
    pub(crate) peer: Option<PathBuf>,
    /// Binary of kine, to compare with in the rows on PostgreSQL
    #[arg(long, value_name = "PATH")]
    pub(crate) kine: Option<PathBuf>,
}

impl Peer {
    /// Returns its name and version.
    fn describe(&self) -> Result<Option<String>> {
        match (&self.peer, &self.kine) {
            (Some(peer), _) => Ok(Some(Version::of(peer)?.to_string())),
            (None, Some(kine)) => database::describe(kine).map(Some),
            (None, None) => Ok(None),
        }
    }
}

/// Results of all rows that one command has measured.
#[derive(Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) origin: Origin,
    pub(crate) size: Size,
    pub(crate) outcomes: Vec<Outcome>,
}

/// Result of a row: the median of each figure. A server has no figures if most of its rounds have failed.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) row: String,
    pub(crate) server: Figures,
    pub(crate) peer: Figures,
    /// Failed rounds with their reasons.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) failures: Vec<String>,
    /// Errors made by the peer. Its figures are used nevertheless.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) remarks: Vec<String>,
}

pub(crate) struct Driver {
    subject: Subject,
    peer: Peer,
    /// Rounds of each benchmark.
    pub(crate) rounds: u32,
    /// The file to which [`Driver::record`] saves the run.
    pub(crate) json: Option<PathBuf>,
    pub(crate) run: Run,
}

impl Driver {
    /// Begins a run with one round of each benchmark, and prints where it takes place.
    pub(crate) fn new(subject: Subject, peer: Peer, size: Size) -> Result<Driver> {
        let origin = Origin::here(subject.commit.clone(), peer.describe()?)?;
        println!("{origin}");
        Ok(Driver {
            subject,
            peer,
            rounds: 1,
            json: None,
            run: Run {
                origin,
                size,
                outcomes: Vec::new(),
            },
        })
    }

    /// Measures a benchmark. If its load depends on the speed of the server, measures it again at half of the peer's
    /// rates.
    pub(crate) async fn measure(&self, benchmark: &impl Benchmark) -> Outcome {
        let mut outcome = self.alternate(benchmark, &Figures::default()).await;
        if benchmark.is_closed_loop() && !outcome.peer.0.is_empty() {
            let equal = self.alternate(benchmark, &outcome.peer).await;
            outcome.server.add_equal_rates(equal.server);
            outcome.peer.add_equal_rates(equal.peer);
            outcome.failures.extend(equal.failures);
            outcome.remarks.extend(equal.remarks);
        }
        outcome
    }

    /// Prints an outcome, and adds it to the run.
    pub(crate) fn record(&mut self, outcome: Outcome) -> Result<()> {
        println!("\n{}\n{}", outcome.row, report::figures(&outcome).aligned());
        outcome
            .failures
            .iter()
            .chain(&outcome.remarks)
            .for_each(|note| println!("  {note}"));
        self.run.outcomes.push(outcome);
        self.json
            .iter()
            .try_for_each(|path| report::write(path, &(serde_json::to_string(&self.run)? + "\n")))
    }

    /// Runs rounds of a benchmark, each on newly started servers. Failed rounds don't affect the others.
    async fn alternate(&self, benchmark: &impl Benchmark, sustained: &Figures) -> Outcome {
        let mut ours = Rounds::default();
        let mut theirs = Rounds::default();
        let mut sides = vec![("server", self.subject.server.as_deref(), &mut ours)];
        let peer = self.peer.peer.as_deref().or(self
            .peer
            .kine
            .as_deref()
            .filter(|_| benchmark.setup() == Setup::Postgres));
        if peer.is_some() && benchmark.has_peer() {
            sides.push(("peer", peer, &mut theirs));
        }
        for round in 1..=self.rounds {
            for (side, binary, rounds) in &mut sides {
                let start = Instant::now();
                let result = self.round(benchmark, *binary, sustained).await;
                eprintln!(
                    "{}, {side}, round {round}: {:.1?}",
                    benchmark.name(),
                    start.elapsed()
                );
                rounds.add(&format!("{side}, round {round}"), result, *side == "peer");
            }
            // Alternate the order, so that changes of the machine affect both servers.
            sides.reverse();
        }
        let server = ours.median();
        let peer = theirs.median();
        let failures = [ours.failures, theirs.failures].concat();
        Outcome {
            row: benchmark.name().to_owned(),
            server,
            peer,
            failures,
            remarks: theirs.remarks,
        }
    }

    async fn round(
        &self,
        benchmark: &impl Benchmark,
        binary: Option<&Path>,
        sustained: &Figures,
    ) -> Result<Figures> {
        let mut target = match (
            binary.zip(self.subject.server.as_deref()),
            self.subject.endpoint,
        ) {
            (Some((binary, _)), _) if self.peer.kine.as_deref() == Some(binary) => {
                Target::on_database(binary, true)?
            }
            (Some((binary, stentor)), _) => {
                Target::start(binary, benchmark.setup(), stentor).await?
            }
            (None, Some(address)) => {
                ensure!(
                    matches!(benchmark.setup(), Setup::Single | Setup::Large),
                    "this row starts its own servers, and needs --server"
                );
                Target::running(address, self.subject.pid)
            }
            (None, None) => bail!("there is no server"),
        };
        target.sustained = sustained.clone();
        let steal = Steal::start()?;
        let mut figures = benchmark.run(&mut target, self.run.size).await?;
        // Some rows end with a killed server.
        if let Ok(bytes) = target.resident_with_files() {
            figures.push(
                "server RSS at the end, with mapped files",
                Unit::Bytes,
                bytes,
            );
        }
        if let Some((link, _)) = &target.delays {
            let micros = link.measure_round_trip()?.as_secs_f64() * 1e6;
            figures.push("round trip of the link", Unit::Micros, micros);
        }
        figures.push(STOLEN, Unit::Ratio, steal.share()?);
        Ok(figures)
    }
}

/// The rounds of one server.
#[derive(Default)]
struct Rounds {
    passed: Vec<Figures>,
    failures: Vec<String>,
    remarks: Vec<String>,
}

impl Rounds {
    /// Adds a round. Lost or disordered events and wrong responses fail it, unless faults are tolerated.
    fn add(&mut self, round: &str, result: Result<Figures>, tolerate_faults: bool) {
        let figures = match result {
            Ok(figures) => figures,
            Err(error) => return self.failures.push(format!("{round}: {error:#}")),
        };
        let faults = figures.faults();
        if !faults.is_empty() {
            let faults = format!("{round}: {}", faults.join("; "));
            if !tolerate_faults {
                return self.failures.push(faults);
            }
            self.remarks.push(faults);
        }
        self.passed.push(figures);
    }

    fn median(&self) -> Figures {
        if self.passed.len() >= self.failures.len() {
            Figures::median(&self.passed)
        } else {
            Figures::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a round for each rate and number of lost events.
    fn rounds(results: &[(f64, u64)], tolerate_faults: bool) -> Rounds {
        let mut rounds = Rounds::default();
        for (rate, lost) in results {
            let mut figures = Figures::default();
            figures.push("rate", Unit::PerSecond, *rate);
            figures.exactly("lost", *lost, 0);
            rounds.add("a round", Ok(figures), tolerate_faults);
        }
        rounds
    }

    #[test]
    fn successful_rounds_count_unless_most_failed() {
        let mut kept = rounds(&[(3.0, 0), (1.0, 0), (9.0, 1), (2.0, 0)], false);
        kept.add("another", Err(anyhow::anyhow!("it broke")), false);
        assert_eq!(kept.median().0[0].to_string(), "2/s (1/s to 3/s)");
        assert_eq!(
            kept.failures,
            ["a round: lost: 1, not 0", "another: it broke"]
        );
        assert!(
            rounds(&[(1.0, 1), (2.0, 0), (3.0, 2)], false)
                .median()
                .0
                .is_empty()
        );
    }

    #[test]
    fn the_figures_of_a_peer_count_despite_faults() {
        let peer = rounds(&[(1.0, 3)], true);
        assert_eq!(
            (
                peer.median().get("rate"),
                peer.failures.len(),
                peer.remarks.len()
            ),
            (Some(1.0), 0, 1)
        );
    }
}
