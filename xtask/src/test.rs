//! Runs all tests, with the programs and settings that they need.
//!
//! Environment variables configure the tests:
//!
//! | variable | meaning |
//! |---|---|
//! | `STENTOR_CASES` | number of cases per property test with the memory engine |
//! | `STENTOR_ROCKSDB_CASES` | number of cases per property test with RocksDB |
//! | `STENTOR_INTEROP_REQUESTS` | number of random requests that are compared with etcd |
//! | `STENTOR_CRASH_ROUNDS` | number of rounds of kill -9 under load |
//! | `STENTOR_SCHEDULES` | number of thread schedules per concurrency test |
//! | `STENTOR_CLUSTER_SEEDS` | number of simulated Raft clusters |
//! | `STENTOR_SIMULATED_RUNS` | number of runs in a simulated network, starting with seed `STENTOR_SEED` |
//! | `STENTOR_RELAY_RUNS` | number of such runs with two levels of relays |
//! | `STENTOR_RELAY_ROUNDS` | number of rounds of faults for relays of etcd |
//! | `STENTOR_CHAOS_MINUTES` | duration of the cluster test with faults; 0 disables it |
//! | `STENTOR_SOAK_MINUTES` | duration of the cluster test with attacks; 0 disables it |
//! | `STENTOR_FUZZ_CASES` | number of random inputs per fuzz target |
//! | `STENTOR_SEED` | first seed of all randomized tests; by default each test has its own fixed seed |
//! | `STENTOR_TEST_CHECK_PERF` | also runs a slow test of `etcdctl check perf` (set by `--full`) |
//! | `STENTOR_TEST_SERVER`, `STENTOR_TEST_CTL` | paths of `stentor` and `stentorctl` |
//! | `STENTOR_TEST_CHROMIUM` | path of the browser for the tests of the console; by default from `PATH` |
//! | `STENTOR_TEST_ETCD_34`, `STENTOR_TEST_ETCDCTL_34`, ... | paths of the available etcd versions |

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};

use crate::{cargo, console, machine, peers, protoc, rocksdb, simulate};

/// Run all tests, randomized ones with small counts.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use the counts of CI, and fail if a packaged etcd version, Node.js or Chromium is not available
    #[arg(long, conflicts_with = "full")]
    ci: bool,
    /// Use the counts of a release and a random seed: takes hours
    #[arg(long)]
    full: bool,
    /// Seed of randomized tests, as printed by a failed run
    #[arg(long)]
    seed: Option<u64>,
    /// Don't install missing tools; print the command instead
    #[arg(long)]
    no_install: bool,
    /// Run only tests with this text in their name
    filter: Option<String>,
}

/// Number of cases of each random test.
struct Counts {
    cases: u32,
    rocksdb_cases: u32,
    interop_requests: u32,
    crash_rounds: u32,
    fuzz_cases: u32,
    schedules: u32,
    cluster_seeds: u32,
    simulated_runs: u32,
    relay_runs: u32,
    relay_rounds: u32,
    chaos_minutes: u32,
    soak_minutes: u32,
}

const SIMULATED_RUNS: &str = "STENTOR_SIMULATED_RUNS";
const RELAY_RUNS: &str = "STENTOR_RELAY_RUNS";
const CHAOS_MINUTES: &str = "STENTOR_CHAOS_MINUTES";
const SOAK_MINUTES: &str = "STENTOR_SOAK_MINUTES";
/// These servers are not optimised, so attacks slow them down more than those of `cargo xtask soak`.
const SOAK_SLOWDOWN: &str = "--max-slowdown=50";
/// Default seed of chaos and soak runs without `STENTOR_SEED`.
const CHAOS_SEED: &str = "1";

const QUICK: Counts = Counts {
    cases: 1_000,
    rocksdb_cases: 50,
    interop_requests: 500,
    crash_rounds: 2,
    fuzz_cases: 2_000,
    schedules: 1_000,
    cluster_seeds: 100,
    simulated_runs: 40,
    relay_runs: 20,
    relay_rounds: 1,
    chaos_minutes: 0,
    soak_minutes: 0,
};
/// A fix has to land quickly, so CI adds only the runs that find most: simulated ones, chaos, and attacks.
const CI: Counts = Counts { simulated_runs: 100, relay_runs: 500, chaos_minutes: 1, soak_minutes: 2, ..QUICK };
const FULL: Counts = Counts {
    cases: 200_000,
    rocksdb_cases: 5_000,
    interop_requests: 20_000,
    crash_rounds: 200,
    fuzz_cases: 1_000_000,
    schedules: 1_000_000,
    cluster_seeds: 50_000,
    simulated_runs: 10_000,
    relay_runs: 5_000,
    relay_rounds: 20,
    chaos_minutes: 60,
    soak_minutes: 10,
};

impl Counts {
    fn variables(&self) -> [(&'static str, u32); 12] {
        [
            ("STENTOR_CASES", self.cases),
            ("STENTOR_ROCKSDB_CASES", self.rocksdb_cases),
            ("STENTOR_INTEROP_REQUESTS", self.interop_requests),
            ("STENTOR_CRASH_ROUNDS", self.crash_rounds),
            ("STENTOR_FUZZ_CASES", self.fuzz_cases),
            ("STENTOR_SCHEDULES", self.schedules),
            ("STENTOR_CLUSTER_SEEDS", self.cluster_seeds),
            (SIMULATED_RUNS, self.simulated_runs),
            (RELAY_RUNS, self.relay_runs),
            ("STENTOR_RELAY_ROUNDS", self.relay_rounds),
            (CHAOS_MINUTES, self.chaos_minutes),
            (SOAK_MINUTES, self.soak_minutes),
        ]
    }
}

/// Defined in the root Cargo.toml: quick to build, and random tests run several times faster.
pub(crate) const PROFILE: &str = "--profile=test-fast";

pub(crate) fn run(args: &Args) -> Result<()> {
    let mut steps = Steps { silence: args.ci.then_some(OUTPUT_TIMEOUT), ..Steps::default() };
    steps.run_required("packages and RocksDB", || rocksdb::ensure(!args.no_install))?;
    let found = steps.run_required("other etcd versions", || peers::find(!args.no_install))?;
    found.report(args.ci)?;
    let programs = steps.run_required("build the tests", build)?;

    let mut environment = args.counts_and_seed()?;
    for (variable, name) in [("STENTOR_TEST_SERVER", "stentor"), ("STENTOR_TEST_CTL", "stentorctl")] {
        let program = programs.get(name).with_context(|| format!("cargo has not built the program {name}"))?;
        environment.insert(variable.into(), program.display().to_string());
    }
    for peer in &found.peers {
        environment.extend(peer.variables().map(|(name, path)| (name, path.display().to_string())));
    }
    environment.extend(found.clients.iter().map(|(name, path)| ((*name).to_owned(), path.display().to_string())));
    for (name, value) in &environment {
        println!("{name}={value}");
    }

    let filter = args.filter.as_deref();
    let simulation = match filter {
        None => Some((
            steps.start(&mut simulation(SIMULATED_RUNS, &programs, &environment)?)?,
            steps.start(simulation(RELAY_RUNS, &programs, &environment)?.arg("--relays"))?,
        )),
        Some(_) => None,
    };
    steps.try_tests("tests", selection()?.arg("--no-fail-fast").envs(&environment), filter)?;
    steps.try_tests("interleavings", interleavings()?.envs(&environment), filter)?;
    if let Some((simulation, with_relays)) = simulation {
        steps.finish_tests("rest of the simulation", simulation)?;
        steps.finish_tests("rest of the simulation with relays", with_relays)?;
        for (name, minutes, flag) in [("chaos", CHAOS_MINUTES, None), ("soak", SOAK_MINUTES, Some(SOAK_SLOWDOWN))] {
            if let Some(mut run) = cluster_run(name, minutes, &programs, &environment)? {
                steps.try_tests(name, run.args(flag), None)?;
            }
        }
    }
    let mut missing = found.missing();
    if filter.is_none() {
        // Chromium is large, so only CI installs it unasked.
        match console::Tools::prepare(args.ci && !args.no_install) {
            Ok(tools) => {
                let server = programs.get("stentor").context("cargo has not built the server")?;
                steps.try_tests("console", &mut tools.tests(server), None)?;
            }
            Err(error) if args.ci => return Err(error.context("cannot test the console")),
            Err(error) => {
                println!("SKIPPED: tests of the console: {error:#}");
                missing.push("a browser");
            }
        }
    }
    steps.try_tests("tests of xtask", cargo::cargo().args(["test", "--locked", "--package=xtask"]), filter)?;
    steps.finish(&missing)
}

/// Runs the simulation. It uses simulated time, so it can run at idle priority beside tests that wait for servers.
/// `runs` is the variable that contains their number.
fn simulation(
    runs: &str,
    programs: &BTreeMap<String, PathBuf>,
    environment: &BTreeMap<String, String>,
) -> Result<Command> {
    let runs = environment.get(runs).map_or(Ok(0), |n| n.parse())?;
    let from = environment.get("STENTOR_SEED").map_or(Ok(0), |n| n.parse())?;
    let mut command = Command::new("chrt");
    // Idle priority is better than `nice`, with which waking threads would still wait for milliseconds.
    command.args(["--idle", "0"]).arg(programs.get("stentor-simulation").context("no simulation was built")?);
    command.args(simulate::seeds_from(runs, from));
    Ok(command)
}

/// Returns the command for a cluster run with faults or attacks, if enabled. `minutes` is the variable that contains
/// its duration.
fn cluster_run(
    name: &str,
    minutes: &str,
    programs: &BTreeMap<String, PathBuf>,
    environment: &BTreeMap<String, String>,
) -> Result<Option<Command>> {
    let minutes = environment.get(minutes).map_or("0", String::as_str);
    if minutes == "0" {
        return Ok(None);
    }
    let program = |name: &str| programs.get(name).with_context(|| format!("cargo has not built the program {name}"));
    let seed = environment.get("STENTOR_SEED").map_or(CHAOS_SEED, String::as_str);
    let mut command = Command::new(program("stentor-e2e")?);
    command.arg(name).arg("--server").arg(program("stentor")?).args(["--minutes", minutes, "--seed", seed]);
    Ok(Some(command))
}

/// Selects all packages except this one, which is built already in another profile.
fn selection() -> Result<Command> {
    let mut command = cargo::cargo();
    command.args(["test", "--locked", "--workspace", "--exclude=xtask", "--features=stentor-e2e/etcd-client"]);
    command.arg("--features=stentor-client/tls-ring,stentor-client/tls-native-roots,stentor-client/tls-webpki-roots");
    command.arg("--features=stentor-client/rustls-0_23,stentor-client/dangerous,stentor-client/json");
    protoc::provide(command.arg(PROFILE).env("RUSTFLAGS", simulate::RUSTFLAGS))?;
    Ok(command)
}

/// Runs the tests of stentor-watch with thread schedules chosen by shuttle. They are built in a separate directory,
/// since the flag changes every package.
fn interleavings() -> Result<Command> {
    let metadata = cargo::metadata()?;
    let target = metadata["target_directory"].as_str().context("cargo metadata has no target directory")?;
    let mut command = cargo::cargo();
    command.args(["test", "--locked", "--package=stentor-watch", "--test=interleavings", PROFILE]);
    command.arg("--target-dir").arg(PathBuf::from(target).join("shuttle")).env("RUSTFLAGS", "--cfg shuttle");
    Ok(command)
}

/// Builds all tests, and the programs that they start.
fn build() -> Result<BTreeMap<String, PathBuf>> {
    let mut programs = cargo::programs_of(selection()?.arg("--no-run"))?;
    // cargo builds a package's programs here only if the package has tests in tests/.
    for (name, package) in [("stentor", "--package=stentor-server"), ("stentorctl", "--package=stentor-cli")] {
        if !programs.contains_key(name) {
            programs
                .extend(cargo::programs_of(cargo::cargo().args(["build", "--locked", "--bins", PROFILE, package]))?);
        }
    }
    Ok(programs)
}

impl Args {
    fn counts_and_seed(&self) -> Result<BTreeMap<String, String>> {
        let counts = match (self.ci, self.full) {
            (true, _) => CI,
            (_, true) => FULL,
            _ => QUICK,
        };
        let mut variables = BTreeMap::new();
        for (name, count) in counts.variables() {
            // Variables set by the caller take precedence.
            let value = std::env::var(name).unwrap_or_else(|_| count.to_string());
            variables.insert(name.to_owned(), value);
        }
        if self.full {
            variables.insert("STENTOR_TEST_CHECK_PERF".to_owned(), "1".to_owned());
        }
        let fresh = || SystemTime::now().duration_since(UNIX_EPOCH).map(|d| d.as_secs());
        let seed = match self.seed {
            None if self.full => Some(fresh().context("the system clock is set to a time before 1970")?),
            given => given,
        };
        if let Some(seed) = seed {
            println!("seed {seed}: repeat this run with `cargo xtask test{} --seed {seed}`", self.level());
            variables.insert("STENTOR_SEED".to_owned(), seed.to_string());
        }
        Ok(variables)
    }

    fn level(&self) -> &'static str {
        match (self.ci, self.full) {
            (true, _) => " --ci",
            (_, true) => " --full",
            _ => "",
        }
    }
}

/// Maximum time without output in CI, after which hanging tests are killed.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// Results of the executed steps.
#[derive(Default)]
struct Steps {
    /// Maximum time without output, after which a command is killed.
    silence: Option<Duration>,
    rows: Vec<(&'static str, u64, bool)>,
    tally: Tally,
}

/// A running test command, and the lines that it prints.
struct Running {
    child: Child,
    command: String,
    lines: Receiver<std::io::Result<Vec<u8>>>,
    reader: JoinHandle<Option<()>>,
}

/// Totals of the closing lines of cargo test.
#[derive(Debug, Default, PartialEq)]
struct Tally {
    passed: u64,
    failed: u64,
    ignored: u64,
}

impl Tally {
    /// Adds a line like `test result: ok. 3 passed; 0 failed; 1 ignored; ...`. Ignores all other lines.
    fn count(&mut self, line: &str) {
        let Some((_, figures)) = line.strip_prefix("test result: ").and_then(|l| l.split_once(". ")) else { return };
        for part in figures.split(';') {
            let mut words = part.split_whitespace();
            let Some(number) = words.next().and_then(|n| n.parse::<u64>().ok()) else { continue };
            match words.next() {
                Some("passed") => self.passed += number,
                Some("failed") => self.failed += number,
                Some("ignored") => self.ignored += number,
                _ => {}
            }
        }
    }
}

impl Steps {
    /// Runs a step that all later steps depend on.
    fn run_required<T>(&mut self, name: &'static str, step: impl FnOnce() -> Result<T>) -> Result<T> {
        println!("==> {name}");
        let start = Instant::now();
        let result = step();
        self.rows.push((name, start.elapsed().as_secs(), result.is_ok()));
        result.with_context(|| format!("step failed: {name}"))
    }

    /// Runs tests. If they fail, the remaining steps run nevertheless.
    fn try_tests(&mut self, name: &'static str, command: &mut Command, filter: Option<&str>) -> Result<()> {
        command.args(filter.map(|f| ["--", f]).into_iter().flatten());
        let running = self.start(command)?;
        self.finish_tests(name, running)
    }

    /// Like `try_tests`, for tests that were started before.
    fn finish_tests(&mut self, name: &'static str, running: Running) -> Result<()> {
        println!("==> {name}");
        let start = Instant::now();
        let passed = self.watch(running)?;
        self.rows.push((name, start.elapsed().as_secs(), passed));
        Ok(())
    }

    fn start(&self, command: &mut Command) -> Result<Running> {
        if self.silence.is_some() {
            // A process group, so that all child processes can be killed.
            command.process_group(0);
        }
        let mut child = command
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start {}", machine::show(command)))?;
        let output = child.stdout.take().context("cargo has no output")?;
        let (sender, lines) = mpsc::channel();
        let reader =
            std::thread::spawn(move || BufReader::new(output).split(b'\n').try_for_each(|line| sender.send(line).ok()));
        Ok(Running { child, command: machine::show(command), lines, reader })
    }

    /// Prints the output of a test command and counts its closing lines, until it ends.
    fn watch(&mut self, Running { mut child, command, lines, reader }: Running) -> Result<bool> {
        let hangs = loop {
            let line = match self.silence {
                Some(limit) => lines.recv_timeout(limit),
                None => lines.recv().map_err(RecvTimeoutError::from),
            };
            let line = match line {
                Ok(line) => line?,
                Err(error) => break error == RecvTimeoutError::Timeout,
            };
            let line = String::from_utf8_lossy(&line);
            println!("{line}");
            self.tally.count(&line);
        };
        if hangs {
            println!("killed, because it printed nothing for too long");
            machine::run(Command::new("kill").args(["-KILL", "--", &format!("-{}", child.id())]))?;
        }
        // A process outside of the group may keep the pipe open forever.
        if !hangs && reader.join().is_err() {
            bail!("reading what {command} printed failed");
        }
        Ok(child.wait()?.success() && !hangs)
    }

    fn finish(self, missing: &[&str]) -> Result<()> {
        println!("\n==> summary");
        for (name, seconds, passed) in &self.rows {
            println!("{seconds:>6} s  {name}{}", if *passed { "" } else { ": FAILED" });
        }
        for name in missing {
            println!("SKIPPED: tests with {name} (see the reason above)");
        }
        let Tally { passed, failed, ignored } = self.tally;
        println!("{passed} passed, {failed} failed, {ignored} skipped");
        let failures: Vec<_> = self.rows.iter().filter(|(_, _, passed)| !passed).map(|(name, _, _)| *name).collect();
        if !failures.is_empty() {
            bail!("failed: {}", failures.join(", "));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closing_lines_add_up() {
        let mut tally = Tally::default();
        tally.count("test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.00s");
        tally.count("test result: FAILED. 4 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out; finished in 1s");
        tally.count("running 5 tests");
        assert_eq!(tally, Tally { passed: 7, failed: 2, ignored: 1 });
    }

    #[test]
    fn hanging_tests_are_killed_and_count_as_failed() {
        let mut steps = Steps { silence: Some(Duration::from_millis(200)), ..Steps::default() };
        let lines = "test result: ok. 3 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s";
        let mut run = |command: &mut Command| {
            let running = steps.start(command).unwrap();
            steps.watch(running).unwrap()
        };
        assert!(!run(Command::new("sh").args(["-c", &format!("echo '{lines}'; sleep 600")])));
        assert!(run(&mut Command::new("true")));
        assert!(!run(&mut Command::new("false")));
        assert_eq!(steps.tally.passed, 3);
    }

    #[test]
    fn seeds_are_passed_on_only_on_request() {
        let args = |full, seed| Args { ci: false, full, seed, no_install: true, filter: None };
        let seed = |args: Args| args.counts_and_seed().unwrap().get("STENTOR_SEED").cloned();
        assert_eq!(seed(args(false, None)), None);
        assert_eq!(seed(args(false, Some(7))), Some("7".into()));
        assert_eq!(seed(args(true, Some(7))), Some("7".into()));
        assert!(seed(args(true, None)).is_some());
    }
}
