//! The load generator's command-line program.

mod cli;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use stentor_bench::certificates;
use stentor_bench::compare::{Comparison, Outcome};
use stentor_bench::deployment::Deployment;
use stentor_bench::machine::{self, Machine, Origin};
use stentor_bench::report::{self, Record};
use stentor_bench::scratch::Scratch;
use stentor_bench::target::{self, Target};
use stentor_bench::workload::{Group, Options, Size, Workload};
use stentor_e2e::peers::Version;

use crate::cli::{Access, Cli, Command, Compare, Documents, Full, Quick, Run, Servers};

fn main() -> ExitCode {
    match run(Cli::parse_from(with_run(std::env::args_os().collect())).command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Expands `stentor-bench put ...` to `stentor-bench run put ...`.
fn with_run(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let first = arguments.get(1).and_then(|first| first.to_str()).unwrap_or_default();
    if Workload::from_str(first, false).is_ok() {
        arguments.insert(1, "run".into());
    }
    arguments
}

fn run(command: Command) -> Result<()> {
    target::raise_open_files();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio::task::LocalSet::new().block_on(&runtime, async {
        match command {
            Command::Watch(args) => compare(args, Some(Group::Watch)).await,
            Command::Cluster(args) => compare(args, Some(Group::Cluster)).await,
            Command::Compare(args) => compare(args, None).await,
            Command::Quick(args) => quick(args).await,
            Command::Headline(args) => full(args, report::headlines(), 1).await,
            Command::Full(args) => full(args, Workload::value_variants().to_vec(), 3).await,
            Command::Report(args) => {
                report::write_documents(&Record::load(&args.json)?, &args.documents.docs, &args.documents.charts)
            }
            Command::Run(args) => single(args).await,
        }
    })
}

/// A comparison in progress. The servers' data directory is removed at its end.
struct Session {
    comparison: Comparison,
    origin: Origin,
    /// Results of this run.
    outcomes: Vec<Outcome>,
    /// Results of this and earlier runs.
    record: Record,
    json: Option<PathBuf>,
    _scratch: Scratch,
}

impl Session {
    fn new(servers: &Servers, rounds: usize, options: Options, deployment: Deployment) -> Result<Session> {
        let scratch = Scratch::new()?;
        scratch.use_for_all()?;
        let machine = Machine::here(scratch.path())?;
        if machine.is_memory() {
            eprintln!(
                "warning: the servers' data is in memory, where syncs are free: set TMPDIR to a directory on a disk"
            );
        }
        let version = |binary| Version::of(binary).map(|version| version.to_string());
        let origin = Origin {
            machine,
            stentor: version(&servers.stentor)?,
            commit: servers.commit.clone(),
            etcd: servers.etcd.as_deref().map(version).transpose()?,
        };
        println!("{}", origin.describe());
        let (stentor, etcd) = (servers.stentor.clone(), servers.etcd.clone());
        Ok(Session {
            comparison: Comparison { stentor, etcd, rounds, options, deployment },
            origin,
            outcomes: Vec::new(),
            record: Record::default(),
            json: servers.json.clone(),
            _scratch: scratch,
        })
    }

    /// Measures a workload, optionally with a time limit, and saves the results so far.
    async fn measure(&mut self, workload: Workload, time: Option<Duration>) -> Result<&Outcome> {
        let run = self.comparison.run(workload);
        let outcome = tokio::time::timeout(time.unwrap_or(Duration::MAX), run).await.unwrap_or_else(|_| {
            let command = self.comparison.command(workload);
            Outcome { command, ..Outcome::failed(workload, "no time left".to_owned()) }
        });
        // A long run may pass midnight.
        let machine = Machine { date: machine::today(), ..self.origin.machine.clone() };
        let outcome = Outcome { origin: Origin { machine, ..self.origin.clone() }, ..outcome };
        self.record.put(outcome.clone());
        if let Some(path) = &self.json {
            self.record.save(path)?;
        }
        self.outcomes.push(outcome);
        self.outcomes.last().context("nothing was measured")
    }

    /// Returns an error if a workload or a round failed.
    fn finish(&self) -> Result<()> {
        let failed = self.outcomes.iter().filter(|outcome| outcome.failures().is_some());
        let failed: Vec<_> = failed.map(|outcome| outcome.workload.as_str()).collect();
        ensure!(failed.is_empty(), "failed, at least partially: {}", failed.join(", "));
        Ok(())
    }
}

async fn compare(args: Compare, group: Option<Group>) -> Result<()> {
    let mut options = args.options;
    options.size = if args.full { Size::Full } else { Size::Small };
    let rounds = args.rounds.unwrap_or(if args.full { 3 } else { 1 });
    let mut session = Session::new(&args.servers, rounds, options, args.deployment)?;
    let chosen = |workload: &Workload| group.is_none_or(|group| workload.group() == group);
    let all = || Workload::value_variants().iter().copied().filter(chosen).collect();
    for workload in if args.workloads.is_empty() { all() } else { args.workloads } {
        let outcome = session.measure(workload, None).await?;
        println!("\n{}", report::table(outcome));
    }
    let missed: Vec<_> = session.outcomes.iter().filter(|o| o.has_missed()).map(|o| o.workload.as_str()).collect();
    println!("\ngoals missed: {}", if missed.is_empty() { "none".to_owned() } else { missed.join(", ") });
    session.finish()
}

/// Measures every workload with a goal at small sizes within a few minutes.
async fn quick(args: Quick) -> Result<()> {
    let end = Instant::now() + Duration::from_secs(args.seconds);
    let mut session = Session::new(&args.servers, 1, Options::of(Size::Quick), Deployment::default())?;
    for workload in Workload::quick() {
        let left = end.saturating_duration_since(Instant::now());
        session.measure(workload, Some(left)).await?;
    }
    println!("\n{}", report::summary(&session.outcomes, false));
    println!("Goals apply to the full sizes, which `cargo xtask bench full` measures.");
    session.finish()
}

/// Measures at full size and updates the documentation. Rows that are not measured keep their values, so a run can be
/// interrupted or cover only some rows.
async fn full(args: Full, workloads: Vec<Workload>, rounds: usize) -> Result<()> {
    let rounds = args.rounds.unwrap_or(rounds);
    let mut session = Session::new(&args.servers, rounds, Options::of(Size::Full), Deployment::default())?;
    let Documents { docs, charts } = &args.documents;
    std::fs::create_dir_all(charts).with_context(|| format!("cannot create {}", charts.display()))?;
    let kept = session.json.get_or_insert_with(|| charts.join("figures.json"));
    if kept.exists() {
        session.record = Record::load(&[kept])?;
    }
    for workload in if args.workloads.is_empty() { workloads } else { args.workloads } {
        let outcome = session.measure(workload, None).await?;
        println!("\n{}", report::table(outcome));
        report::write_documents(&session.record, docs, charts)?;
    }
    println!("\n{}", report::summary(&session.outcomes, true));
    session.finish()
}

async fn single(args: Run) -> Result<()> {
    let mut options = args.options;
    options.size = if args.full { Size::Full } else { Size::Small };
    ensure!(
        args.workload.deployment() == Deployment::default(),
        "{} starts its own servers: run `stentor-bench compare`, or another workload with --cacert or --user",
        args.workload.name()
    );
    let mut target = Target::running("server", args.endpoint, args.pid)?;
    let Access { cacert, cert, key, user } = &args.access;
    if let Some(authority) = cacert {
        target.encrypt(Some(certificates::read_client(authority, cert.as_deref().zip(key.as_deref()))?));
    }
    if let Some(user) = user {
        let (name, password) = user.split_once(':').context("--user needs a name and a password: NAME:PASSWORD")?;
        target.log_in(name, password).await?;
    }
    if !target.is_accounted() {
        println!("The server's process can't be inspected, so its CPU time and memory are not reported.");
    }
    let figures = args.workload.run(&mut target, &options).await?;
    for figure in &figures.0 {
        println!("{:<46}{figure}", figure.name);
    }
    if let Some(path) = args.json {
        let json = serde_json::to_string_pretty(&figures)? + "\n";
        std::fs::write(&path, json).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let faults = figures.faults();
    ensure!(faults.is_empty(), "the server has made errors: {}", faults.join("; "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Command {
        Cli::try_parse_from(with_run(line.split(' ').map(OsString::from).collect())).unwrap().command
    }

    #[test]
    fn a_workload_name_implies_run() {
        let line = "put --endpoint 127.0.0.1:2379 --endpoint [::1]:2380 --clients 50 --rate 1e3";
        for line in [format!("stentor-bench {line}"), format!("stentor-bench run {line}")] {
            let Command::Run(run) = parsed(&line) else { panic!("{line} is another command") };
            assert_eq!((run.workload, run.endpoint.len(), run.pid), (Workload::Put, 2, None));
            assert_eq!((run.options.clients, run.options.rate), (Some(50), Some(1_000.0)));
        }
        let access = "--cacert a.crt --cert b.crt --key b.key --user app:secret";
        let Command::Run(run) = parsed(&format!("stentor-bench get --endpoint 127.0.0.1:1 {access}")) else { panic!() };
        assert!(run.access.key.is_some() && run.access.user.as_deref() == Some("app:secret"));
        let Command::Watch(watch) = parsed("stentor-bench watch --stentor s fanout-key") else { panic!("no watch") };
        assert_eq!(watch.workloads, [Workload::FanoutKey]);
        assert!(Cli::try_parse_from(["stentor-bench", "run", "put"]).is_err(), "no endpoint");
    }
}
