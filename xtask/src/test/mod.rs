//! Runs the tests, in three tiers: quick, `--ci` and `--full`.
//!
//! The small counts are the defaults of the tests themselves, so plain `cargo test` runs the same cases. Environment
//! variables override them: see [`FULL_COUNTS`], and `stentor-harness` for seeds and programs.

mod report;
mod runner;
mod skips;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use self::report::{Report, SkipPolicy};
use self::runner::Runner;
use crate::args::Args;
use crate::cargo::{self, Programs};
use crate::{conda, console, machine, native, packages, peers, postgresql, protoc, python};

pub(crate) const USAGE: &str = "[--ci | --full] [--strict] [--seed N] [FILTER]

  --ci      Add the slow tests with real processes, those with etcd, PostgreSQL and a browser, thread schedules, chaos,
            the fuzz targets, the benchmark and the Python package, and run all cases of the slowest tests instead of
            a sample
  --full    Also use large counts and a fresh seed, and add all etcd versions, the soak test, failpoints, semver and the
            minimum Rust version: takes hours
  --strict  Fail if a test is skipped that xtask/src/test/skips.rs doesn't list
  --seed    Seed of randomized tests, as printed by a run with --full
  FILTER    Run only tests with this text in their name

Uses cargo-nextest if it is installed, or if micromamba can install it.";

/// Counts of `--full`, unless the caller has set the variable. They are small enough for a nightly run on two cores,
/// and each run has a fresh seed.
const FULL_COUNTS: &[(&str, u32)] = &[
    // Cases of each property test, with the memory engine and with RocksDB.
    ("STENTOR_CASES", 10_000),
    ("STENTOR_ROCKSDB_CASES", 300),
    // Random inputs for each fuzz target.
    ("STENTOR_FUZZ_CASES", 50_000),
    // Thread schedules of each concurrency test.
    ("STENTOR_SCHEDULES", 50_000),
    // Simulated Raft clusters.
    ("STENTOR_CLUSTER_SEEDS", 1_000),
    // Random requests that are compared with etcd.
    ("STENTOR_INTEROP_REQUESTS", 20_000),
    // Rounds of kill -9 under load, and of faults for relays.
    ("STENTOR_CRASH_ROUNDS", 30),
    ("STENTOR_RELAY_ROUNDS", 4),
    // Large sizes in other tests.
    ("STENTOR_TEST_FULL", 1),
];

/// The features of the client that the server doesn't use. With them, rustls has to be compiled again.
const TLS_FEATURES: &str =
    "--features=stentor-client/tls-ring,stentor-client/tls-webpki-roots,stentor-client/rustls-0_23";

/// The features that `--full` adds. Failpoints do nothing outside `stentor-gofail`, and building that apart would
/// compile the server and most dependencies again.
const FULL_FEATURES: &str = "--features=stentor-e2e/etcd-client,stentor-gofail/server";

/// The packages of the quick tier. Their features are those of `cargo xtask serve`, whose libraries they link.
pub(crate) const QUICK_PACKAGES: [&str; 8] = [
    "--workspace",
    "--exclude=xtask-codegen",
    "--exclude=stentor-bench",
    "--exclude=stentor-e2e",
    "--exclude=stentor-fuzz",
    "--exclude=stentor-python",
    "--no-default-features",
    "--features=stentor-server/binary,stentor-server/postgres,stentor-client/json,stentor-testkit/server,\
     stentor-mvcc/rocksdb,stentor-state/rocksdb,stentor-watch/rocksdb",
];

/// The integration tests that the quick tier doesn't build.
const SLOW_TARGETS: [&str; 2] = ["processes", "interleavings"];

/// What the quick tier leaves out, for its last line.
const LEFT_TO_CI: &str = "skipped tests that need other programs, the slow process tests, thread schedules, chaos, \
                          fuzzing, the benchmark, the Python package and the console";

/// How much is tested. Each tier includes the earlier ones.
#[derive(Clone, Copy, PartialEq)]
enum Tier {
    Quick,
    Ci,
    Full,
}

pub(crate) fn run(args: Args) -> Result<()> {
    let mut suite = Suite::from_args(args)?;
    if let Some(seed) = suite.seed {
        println!("seed {seed}: repeat this run with --seed {seed}");
    }

    let mut report = Report::new()?;
    report.prepare("RocksDB", native::ensure)?;
    let programs = report.prepare("build", || suite.build())?;
    if suite.tier != Tier::Quick {
        suite.python = report.prepare("wheel", install_python_package)?;
    }
    suite.configure(&programs, &report)?;

    if suite.tier == Tier::Quick {
        suite.run_rust_tests(&mut report)?;
    } else {
        suite.run_rust_tests_and_interleavings(&mut report)?;
    }
    if suite.filter.is_none() {
        suite.run_programs(&programs, &mut report)?;
    }

    let totals = report.finish(suite.skip_policy)?;
    match suite.tier {
        Tier::Quick => println!("{totals}; left to --ci: {LEFT_TO_CI}"),
        Tier::Ci | Tier::Full => println!("{totals}"),
    }
    Ok(())
}

/// Returns cargo-nextest, which runs the test programs side by side. `cargo test` runs one after another.
fn nextest() -> Option<PathBuf> {
    const NAME: &str = "cargo-nextest";
    let installed = machine::on_path(NAME);
    if installed.is_some() || !conda::is_available() {
        return installed;
    }

    match conda::install("nextest", &[NAME]) {
        Ok(prefix) => Some(prefix.join("bin").join(NAME)),
        Err(error) => {
            println!("warning: {error:#}");
            None
        }
    }
}

/// Installs what it can. The tests that need a missing peer are counted as skipped.
fn install_peers(tier: Tier) {
    if tier == Tier::Quick {
        return;
    }

    packages::forbid_prompts();
    for name in peers::names().filter(|name| tier == Tier::Full || peers::DOWNLOADED.contains(name))
    {
        if let Err(error) = peers::install(name) {
            println!("warning: {error:#}");
        }
    }

    // Chromium is large, so only the full tier installs it unasked.
    if tier == Tier::Full
        && let Err(error) = console::install_chromium()
    {
        println!("warning: {error:#}");
    }
}

/// Builds the wheel, and installs it. Returns `None` if Python or its tools are missing, so that its tests are skipped.
fn install_python_package() -> Result<Option<python::Environment>> {
    let environment = match python::Environment::create() {
        Ok(environment) => environment,
        Err(error) => {
            println!("warning: {error:#}");
            return Ok(None);
        }
    };

    machine::run(&mut environment.build("dev"))?;
    environment.install_wheel()?;
    Ok(Some(environment))
}

/// The settings of one run.
struct Suite {
    tier: Tier,
    seed: Option<u64>,
    filter: Option<String>,
    skip_policy: SkipPolicy,
    nextest: Option<PathBuf>,
    python: Option<python::Environment>,
    environment: Vec<(String, OsString)>,
}

impl Suite {
    fn from_args(mut args: Args) -> Result<Suite> {
        let tier = match (args.flag("--full"), args.flag("--ci")) {
            (true, _) => Tier::Full,
            (false, true) => Tier::Ci,
            (false, false) => Tier::Quick,
        };
        let is_strict = args.flag("--strict");
        let mut seed = args.value("--seed")?;
        let filter = args.word()?;
        args.finish()?;

        if tier == Tier::Full && seed.is_none() {
            seed = Some(machine::fresh_seed());
        }

        let skip_policy = if tier == Tier::Quick || filter.is_some() {
            ensure!(!is_strict, "--strict needs --ci or --full, and no filter");
            SkipPolicy::Count
        } else if is_strict {
            SkipPolicy::Strict
        } else {
            SkipPolicy::List
        };

        Ok(Suite {
            tier,
            seed,
            filter,
            skip_policy,
            nextest: None,
            python: None,
            environment: Vec::new(),
        })
    }

    /// Builds the tests, and meanwhile installs the programs that they need.
    fn build(&mut self) -> Result<Programs> {
        if self.tier == Tier::Full {
            // The crate etcd-client needs protoc to build.
            self.environment
                .push(("PROTOC".to_owned(), protoc::build()?.into()));
        }

        let mut build = self.cargo(&["test", "--no-run"]);
        build.args(self.packages()).args(self.targets()?);

        let (programs, nextest) = machine::both(
            || cargo::programs_of(&mut build),
            || {
                install_peers(self.tier);
                nextest()
            },
        );
        self.nextest = nextest;
        programs
    }

    /// Sets a variable for the tests, unless the caller has set it.
    fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.environment.push((
            name.to_owned(),
            std::env::var_os(name).unwrap_or_else(|| value.into()),
        ));
    }

    fn configure(&mut self, programs: &Programs, report: &Report) -> Result<()> {
        self.set("STENTOR_TEST_SERVER", programs.get("stentor")?);
        self.set("STENTOR_TEST_CTL", programs.get("stentorctl")?);
        // The caller can't override this one, or the report would count skipped tests as passed.
        self.environment
            .push(("STENTOR_TEST_SKIPS".to_owned(), report.skips_file().into()));
        if let Some(seed) = self.seed {
            self.set("STENTOR_SEED", seed.to_string());
        }

        if self.tier != Tier::Quick {
            self.set("STENTOR_TEST_CI", "1");
            self.set("STENTOR_TEST_AGENT", programs.get("agent")?);
            if let Some(chromium) = console::find_chromium() {
                self.set("STENTOR_TEST_CHROMIUM", chromium);
            }
            if let Some(python) = &self.python {
                self.set("STENTOR_TEST_PYTHON", python.interpreter());
            }
            for (name, path) in peers::variables()? {
                self.set(&name, path);
            }
        }

        for (name, count) in self.if_full(FULL_COUNTS) {
            self.set(name, count.to_string());
        }
        Ok(())
    }

    fn if_full<'a, T>(&self, items: &'a [T]) -> &'a [T] {
        if self.tier == Tier::Full { items } else { &[] }
    }

    fn cargo(&self, words: &[&str]) -> Command {
        self.with_settings(cargo::cargo(), words)
    }

    fn with_settings(&self, mut command: Command, words: &[&str]) -> Command {
        command
            .args(words)
            .arg("--locked")
            .args(cargo::NOT_INCREMENTAL)
            .envs(self.environment.iter().cloned());
        command
    }

    /// Returns cargo's flags that select the packages, and how they are built.
    fn packages(&self) -> Vec<&'static str> {
        if self.tier == Tier::Quick {
            return QUICK_PACKAGES.to_vec();
        }
        let mut flags = vec![
            "--workspace",
            "--exclude=xtask-codegen",
            "--exclude=stentor-python",
            "--features=stentor-client/json",
            TLS_FEATURES,
        ];
        flags.extend(self.if_full(&[FULL_FEATURES, "--profile=checked"]));
        flags
    }

    /// Returns cargo's flags that select the test programs. No flags select all.
    fn targets(&self) -> Result<Vec<String>> {
        if self.tier != Tier::Quick {
            return Ok(Vec::new());
        }

        let mut flags = vec!["--lib".to_owned(), "--bins".to_owned()];
        for (package, name) in cargo::integration_tests()? {
            let is_excluded = QUICK_PACKAGES.contains(&format!("--exclude={package}").as_str());
            if !is_excluded && !SLOW_TARGETS.contains(&name.as_str()) {
                flags.push(format!("--test={name}"));
            }
        }
        Ok(flags)
    }

    fn run_rust_tests(&self, report: &mut Report) -> Result<()> {
        let (runner, mut tests) = match &self.nextest {
            Some(nextest) => (Runner::Nextest, self.nextest_run(nextest)?),
            None => (Runner::Cargo, self.cargo_test()?),
        };
        // Many tests wait for servers and timers, so more of them run at once than there are cores.
        tests.arg(format!("--test-threads={}", 2 * machine::cores()));
        tests.args(&self.filter);
        report.run_tests("tests", runner, tests)?;

        let mut doctests = self.cargo(&["test", "--doc", "--no-fail-fast"]);
        doctests.args(self.packages()).arg("--").args(&self.filter);
        report.run_tests("doctests", Runner::Cargo, doctests)
    }

    fn nextest_run(&self, nextest: &Path) -> Result<Command> {
        let nextest = cargo::in_workspace(Command::new(nextest));
        let mut command = self.with_settings(nextest, &["nextest", "run"]);
        command.args([
            "--config-file=.cargo/nextest.toml",
            "--no-fail-fast",
            // The filter may match only a doctest.
            "--no-tests=pass",
            "--color=never",
            "--status-level=skip",
        ]);
        command.args(self.if_full(&["--profile=full", "--run-ignored=all"]));

        for flag in self.packages() {
            command.arg(flag.replace("--profile", "--cargo-profile"));
        }
        command.args(self.targets()?);
        Ok(command)
    }

    fn cargo_test(&self) -> Result<Command> {
        let mut command = self.cargo(&["test", "--no-fail-fast"]);
        command.args(self.packages()).args(self.targets()?);
        if self.tier != Tier::Quick {
            command.arg("--tests");
        }

        command.arg("--").args(self.if_full(&["--include-ignored"]));
        Ok(command)
    }

    fn run_rust_tests_and_interleavings(&self, report: &mut Report) -> Result<()> {
        // The tests leave the cores idle for much of their time, so the second build runs beside them. If it fails, the
        // step that needs it says why.
        let mut second_build = self.interleavings()?;
        second_build.args(["--no-run", "--jobs=1"]);
        let (tested, _built) = machine::both(
            || self.run_rust_tests(report),
            || machine::capture(&mut second_build),
        );
        tested?;

        let mut interleavings = self.interleavings()?;
        interleavings.arg("--").args(&self.filter);
        report.run_tests("interleavings", Runner::Cargo, interleavings)
    }

    /// Returns the command for the tests whose thread schedules shuttle chooses.
    fn interleavings(&self) -> Result<Command> {
        let mut command = self.cargo(&[
            "test",
            "--package=stentor-watch",
            "--no-default-features",
            "--test=interleavings",
        ]);
        command.args(self.if_full(&["--profile=checked"]));

        // The flag changes every package, hence the directory.
        command
            .arg("--target-dir")
            .arg(cargo::target_dir()?.join("shuttle"))
            .env("RUSTFLAGS", "--cfg shuttle");
        Ok(command)
    }

    /// Runs the tests that are programs of their own.
    fn run_programs(&self, programs: &Programs, report: &mut Report) -> Result<()> {
        self.run_simulations(programs, report)?;
        if self.tier == Tier::Quick {
            return Ok(());
        }

        self.run_chaos(programs, report)?;
        if self.tier == Tier::Full {
            report.run_program("soak", &mut self.e2e(programs, &["soak", "--minutes=10"])?)?;
            report.run_program("failpoints", &mut self.failpoints(programs)?)?;
            run_other_tasks(report)?;
        }

        self.run_python(report)?;
        match console::Tools::prepare() {
            Ok(tools) => report.run_program("console", &mut tools.tests(&server(programs)?))?,
            Err(error) => report.skip("console", &format!("{error:#}")),
        }
        Ok(())
    }

    fn run_python(&self, report: &mut Report) -> Result<()> {
        let Some(python) = &self.python else {
            report.skip("Python tests", "Python or its tools are missing");
            return Ok(());
        };

        for (name, mut check) in python.checks() {
            report.run_program(name, &mut check)?;
        }
        let mut tests = python.tests();
        report.run_program("Python tests", tests.envs(self.environment.iter().cloned()))
    }

    fn run_simulations(&self, programs: &Programs, report: &mut Report) -> Result<()> {
        let [raft_seeds, relay_seeds, journal_seeds] = match self.tier {
            Tier::Quick => [2, 2, 2],
            Tier::Ci => [12, 12, 24],
            // From 300 seeds on, the simulation checks that it has reached each situation.
            Tier::Full => [300, 300, 300],
        };

        for (name, mode, seeds) in [
            ("simulation", None, raft_seeds),
            ("simulation with relays", Some("--relays"), relay_seeds),
            ("simulation on a journal", Some("--journal"), journal_seeds),
        ] {
            let mut command = Command::new(programs.get("stentor-simulation")?);
            command.arg(format!("--from={}", self.seed.unwrap_or(1)));
            command.arg(format!("--seeds={seeds}")).args(mode);
            if self.tier == Tier::Ci {
                command.arg("--twice=1");
            }
            report.run_program(name, &mut command)?;
        }
        Ok(())
    }

    fn run_chaos(&self, programs: &Programs, report: &mut Report) -> Result<()> {
        let [raft_time, postgresql_time] = match self.tier {
            Tier::Full => ["--minutes=5"; 2],
            Tier::Quick | Tier::Ci => ["--seconds=20"; 2],
        };
        report.run_program("chaos", &mut self.e2e(programs, &["chaos", raft_time])?)?;

        let Some(postgresql) = postgresql::programs() else {
            report.skip("chaos on PostgreSQL", "PostgreSQL is not installed");
            return Ok(());
        };
        let mut chaos = self.e2e(programs, &["chaos", postgresql_time])?;
        chaos.arg("--postgres").arg(postgresql);
        report.run_program("chaos on PostgreSQL", &mut chaos)
    }

    /// Builds the server with failpoints, and returns the command that crashes it at each.
    fn failpoints(&self, programs: &Programs) -> Result<Command> {
        // Without `--tests`, the dependencies would have other features than in the build of the tests.
        let mut build = self.cargo(&["build", "--bin=stentor-gofail", "--tests"]);
        build.args(self.packages());
        let server = cargo::programs_of(&mut build)?.get("stentor-gofail")?;
        self.e2e_against(&server, programs, &["failpoints"])
    }

    /// Returns the command for a test of `stentor-e2e` with the server under test.
    fn e2e(&self, programs: &Programs, words: &[&str]) -> Result<Command> {
        self.e2e_against(&server(programs)?, programs, words)
    }

    fn e2e_against(&self, server: &Path, programs: &Programs, words: &[&str]) -> Result<Command> {
        let mut command = Command::new(programs.get("stentor-e2e")?);
        command.args(words).arg("--server").arg(server);
        command.arg(format!("--seed={}", self.seed.unwrap_or(1)));
        command.envs(self.environment.iter().cloned());
        Ok(command)
    }
}

/// Returns the server under test: the one that the caller has named, or else the one that was built.
fn server(programs: &Programs) -> Result<PathBuf> {
    match std::env::var_os("STENTOR_TEST_SERVER") {
        Some(server) => Ok(server.into()),
        None => programs.get("stentor"),
    }
}

/// Runs the checks that are commands of xtask.
fn run_other_tasks(report: &mut Report) -> Result<()> {
    for words in [
        &["features"][..],
        &["api", "--semver"],
        &["msrv"],
        &["platforms"],
    ] {
        let mut xtask = Command::new(std::env::current_exe().context("cannot find xtask")?);
        xtask.args(words);
        if !packages::may_install() {
            xtask.arg("--no-install");
        }
        report.run_program(words[0], &mut xtask)?;
    }
    Ok(())
}
