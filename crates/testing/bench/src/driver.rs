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
use crate::database::{self, Frontend};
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
pub(crate) struct ServerArgs {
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
pub(crate) struct PeerArgs {
    /// Binary to compare with: etcd, or another build of Stentor
    #[arg(long, value_name = "PATH")]
    pub(crate) peer: Option<PathBuf>,
    /// Binary of kine, to compare with in the rows on PostgreSQL
    #[arg(long, value_name = "PATH")]
    pub(crate) kine: Option<PathBuf>,
}

impl PeerArgs {
    /// Returns the binary with which a benchmark is compared, if any.
    fn binary_for(&self, benchmark: &impl Benchmark) -> Option<&Path> {
        if !benchmark.has_peer() {
            return None;
        }

        match (&self.peer, &self.kine) {
            (Some(peer), _) => Some(peer),
            (None, Some(kine)) if benchmark.setup() == Setup::Postgres => Some(kine),
            (None, _) => None,
        }
    }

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
pub(crate) struct SuiteRun {
    pub(crate) origin: Origin,
    pub(crate) size: Size,
    pub(crate) outcomes: Vec<RowOutcome>,
}

/// Result of a row: the median of each figure. A server has no figures if most of its rounds have failed.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct RowOutcome {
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

pub(crate) struct BenchDriver {
    subject: ServerArgs,
    peer: PeerArgs,
    /// Rounds of each benchmark.
    pub(crate) rounds: u32,
    /// The file to which [`BenchDriver::record`] saves the run.
    pub(crate) json: Option<PathBuf>,
    pub(crate) run: SuiteRun,
}

impl BenchDriver {
    /// Begins a run with one round of each benchmark, and prints where it takes place.
    pub(crate) fn new(subject: ServerArgs, peer: PeerArgs, size: Size) -> Result<BenchDriver> {
        let origin = Origin::here(subject.commit.clone(), peer.describe()?)?;
        println!("{origin}");
        Ok(BenchDriver {
            subject,
            peer,
            rounds: 1,
            json: None,
            run: SuiteRun {
                origin,
                size,
                outcomes: Vec::new(),
            },
        })
    }

    /// Measures a benchmark. If its load depends on the speed of the server, measures it again at half of the peer's
    /// rates.
    pub(crate) async fn measure(&self, benchmark: &impl Benchmark) -> RowOutcome {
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
    pub(crate) fn record(&mut self, outcome: RowOutcome) -> Result<()> {
        println!("\n{}\n{}", outcome.row, report::figures(&outcome).aligned());
        for note in outcome.failures.iter().chain(&outcome.remarks) {
            println!("  {note}");
        }

        self.run.outcomes.push(outcome);
        if let Some(path) = &self.json {
            let json = serde_json::to_string(&self.run)? + "\n";
            report::write(path, &json)?;
        }
        Ok(())
    }

    /// Runs rounds of a benchmark, each on newly started servers. Failed rounds don't affect the others.
    async fn alternate(&self, benchmark: &impl Benchmark, sustained: &Figures) -> RowOutcome {
        let mut ours = Rounds::default();
        let mut theirs = Rounds::tolerating_faults();
        let mut sides = vec![("server", self.subject.server.as_deref(), &mut ours)];
        if let Some(peer) = self.peer.binary_for(benchmark) {
            sides.push(("peer", Some(peer), &mut theirs));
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
                rounds.add(&format!("{side}, round {round}"), result);
            }
            // Alternate the order, so that changes of the machine affect both servers.
            sides.reverse();
        }

        RowOutcome {
            row: benchmark.name().to_owned(),
            server: ours.median(),
            peer: theirs.median(),
            failures: [ours.failures, theirs.failures].concat(),
            remarks: theirs.remarks,
        }
    }

    /// Starts the servers of a round. Without a binary, uses the server that is already running.
    async fn start_target(&self, binary: Option<&Path>, setup: Setup) -> Result<Target> {
        if let Some(binary) = binary
            && let Some(stentor) = &self.subject.server
        {
            return if self.peer.kine.as_deref() == Some(binary) {
                Target::on_database(binary, Frontend::Kine)
            } else {
                Target::start(binary, setup, stentor).await
            };
        }

        let Some(address) = self.subject.endpoint else {
            bail!("there is no server");
        };
        ensure!(
            matches!(setup, Setup::Single | Setup::Large),
            "this row starts its own servers, and needs --server"
        );
        Ok(Target::running(address, self.subject.pid))
    }

    async fn round(
        &self,
        benchmark: &impl Benchmark,
        binary: Option<&Path>,
        sustained: &Figures,
    ) -> Result<Figures> {
        let mut target = self.start_target(binary, benchmark.setup()).await?;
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
    tolerates_faults: bool,
    passed: Vec<Figures>,
    failures: Vec<String>,
    remarks: Vec<String>,
}

impl Rounds {
    fn tolerating_faults() -> Rounds {
        Rounds {
            tolerates_faults: true,
            ..Rounds::default()
        }
    }

    /// Adds a round. Lost or disordered events and wrong responses fail it, unless faults are tolerated.
    fn add(&mut self, round: &str, result: Result<Figures>) {
        let figures = match result {
            Ok(figures) => figures,
            Err(error) => return self.failures.push(format!("{round}: {error:#}")),
        };

        let faults = figures.faults();
        if !faults.is_empty() {
            let faults = format!("{round}: {}", faults.join("; "));
            if !self.tolerates_faults {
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
    fn with_results(mut rounds: Rounds, results: &[(f64, u64)]) -> Rounds {
        for (rate, lost) in results {
            let mut figures = Figures::default();
            figures.push("rate", Unit::PerSecond, *rate);
            figures.exactly("lost", *lost, 0);
            rounds.add("a round", Ok(figures));
        }
        rounds
    }

    #[test]
    fn successful_rounds_count_unless_most_failed() {
        let mut kept = with_results(Rounds::default(), &[(3.0, 0), (1.0, 0), (9.0, 1), (2.0, 0)]);
        kept.add("another", Err(anyhow::anyhow!("it broke")));
        assert_eq!(kept.median().0[0].to_string(), "2/s (1/s to 3/s)");
        assert_eq!(
            kept.failures,
            ["a round: lost: 1, not 0", "another: it broke"]
        );

        let mostly_failed = with_results(Rounds::default(), &[(1.0, 1), (2.0, 0), (3.0, 2)]);
        assert!(mostly_failed.median().0.is_empty());
    }

    #[test]
    fn the_figures_of_a_peer_count_despite_faults() {
        let peer = with_results(Rounds::tolerating_faults(), &[(1.0, 3)]);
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
