//! Runs every kind of test, in three tiers: with small counts, `--ci` and `--full`.
//!
//! The small counts are the defaults of the tests themselves, so plain `cargo test` runs the same cases. Environment
//! variables override them: see [`FULL_COUNTS`], and `stentor-harness` for seeds and programs.

mod report;

use std::ffi::OsString;
use std::process::Command;

use anyhow::{Context, Result};

use self::report::Report;
use crate::args::Args;
use crate::cargo::{self, Programs};
use crate::{console, machine, native, packages, peers, postgresql, protoc};

pub(crate) const USAGE: &str = "[--ci | --full] [--seed N] [FILTER]

  --ci    Run all cases of the slowest tests instead of a sample, and add the benchmark, the fuzz targets, the client's
          optional TLS features, chaos on PostgreSQL, and the console in a browser
  --full  Also use large counts and a fresh seed, and add all etcd versions, the soak test, failpoints, semver and the
          minimum Rust version: takes hours
  --seed  Seed of randomized tests, as printed by a run with --full
  FILTER  Run only tests with this text in their name

Uses cargo-nextest if it is installed.";

/// Counts of `--full`, unless the caller has set the variable.
const FULL_COUNTS: &[(&str, u32)] = &[
    // Cases of each property test, with the memory engine and with RocksDB.
    ("STENTOR_CASES", 200_000),
    ("STENTOR_ROCKSDB_CASES", 5_000),
    // Random inputs for each fuzz target.
    ("STENTOR_FUZZ_CASES", 1_000_000),
    // Thread schedules of each concurrency test.
    ("STENTOR_SCHEDULES", 1_000_000),
    // Simulated Raft clusters.
    ("STENTOR_CLUSTER_SEEDS", 50_000),
    // Random requests that are compared with etcd.
    ("STENTOR_INTEROP_REQUESTS", 20_000),
    // Rounds of kill -9 under load, and of faults for relays.
    ("STENTOR_CRASH_ROUNDS", 200),
    ("STENTOR_RELAY_ROUNDS", 20),
    // Large sizes in other tests.
    ("STENTOR_TEST_FULL", 1),
];

/// The features of the client that the server doesn't use. With them, rustls has to be compiled again.
const TLS_FEATURES: &str =
    "--features=stentor-client/tls-ring,stentor-client/tls-webpki-roots,stentor-client/rustls-0_23";

/// How much is tested. Each tier includes the earlier ones.
#[derive(Clone, Copy, PartialEq)]
enum Tier {
    Quick,
    Ci,
    Full,
}

pub(crate) fn run(mut args: Args) -> Result<()> {
    let tier = match (args.flag("--full"), args.flag("--ci")) {
        (true, _) => Tier::Full,
        (false, true) => Tier::Ci,
        (false, false) => Tier::Quick,
    };
    let seed = args.value("--seed")?.or((tier == Tier::Full).then(machine::fresh_seed));
    let filter = args.word()?;
    args.finish()?;
    if let Some(seed) = seed {
        println!("seed {seed}: repeat this run with --seed {seed}");
    }

    let mut report = Report::new()?;
    report.prepare("RocksDB and jemalloc", native::ensure)?;
    let mut suite = Suite { tier, seed, filter, environment: Vec::new() };
    if tier == Tier::Full {
        // The crate etcd-client needs protoc to build.
        suite.environment.push(("PROTOC".to_owned(), protoc::build()?.into()));
    }
    let programs = report.prepare("build", || {
        let build = || cargo::programs_of(suite.cargo(&["test", "--no-run"]).args(suite.packages()));
        machine::both(build, || install_peers(tier)).0
    })?;
    suite.configure(&programs, &report)?;

    // The tests leave the cores idle for much of their time, so the second build runs beside them. If it fails, the
    // step that needs it says why.
    let mut second_build = suite.interleavings()?;
    second_build.args(["--no-run", "--jobs=1"]);
    machine::both(|| suite.run_rust_tests(&mut report), || machine::capture(&mut second_build)).0?;
    report.run_tests("interleavings", suite.interleavings()?.arg("--").args(&suite.filter))?;
    if suite.filter.is_none() {
        suite.run_programs(&programs, &mut report)?;
    }
    report.finish()
}

/// Installs what it can. The tests that need a missing peer are counted as skipped.
fn install_peers(tier: Tier) {
    packages::forbid_prompts();
    for name in peers::names().filter(|name| tier == Tier::Full || peers::QUICK.contains(name)) {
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

/// The settings of one run.
struct Suite {
    tier: Tier,
    seed: Option<u64>,
    filter: Option<String>,
    environment: Vec<(String, OsString)>,
}

impl Suite {
    /// Sets a variable for the tests, unless the caller has set it.
    fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.environment.push((name.to_owned(), std::env::var_os(name).unwrap_or_else(|| value.into())));
    }

    fn configure(&mut self, programs: &Programs, report: &Report) -> Result<()> {
        self.set("STENTOR_TEST_SERVER", programs.get("stentor")?);
        self.set("STENTOR_TEST_CTL", programs.get("stentorctl")?);
        self.set("STENTOR_TEST_SKIPS", report.skips_file());
        for (name, path) in peers::variables()? {
            self.set(&name, path);
        }
        if let Some(seed) = self.seed {
            self.set("STENTOR_SEED", seed.to_string());
        }
        if self.tier != Tier::Quick {
            self.set("STENTOR_TEST_CI", "1");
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
        let mut command = cargo::cargo();
        command.args(words).arg("--locked").envs(self.environment.iter().cloned());
        // Most crates are compiled once here, for which incremental compilation only costs time and space.
        command.env("CARGO_INCREMENTAL", "0");
        command
    }

    /// Returns cargo's flags that select what is tested, and how it is built.
    fn packages(&self) -> Vec<&'static str> {
        let mut flags = vec!["--workspace", "--exclude=xtask-codegen", "--features=stentor-client/json"];
        match self.tier {
            Tier::Quick => flags.extend(["--exclude=stentor-bench", "--exclude=stentor-fuzz"]),
            Tier::Ci | Tier::Full => flags.push(TLS_FEATURES),
        }
        flags.extend(self.if_full(&["--features=stentor-e2e/etcd-client", "--profile=checked"]));
        flags
    }

    fn run_rust_tests(&self, report: &mut Report) -> Result<()> {
        // Many tests wait for servers and timers, so more of them run at once than there are cores.
        let threads = format!("--test-threads={}", 2 * machine::cores());
        if machine::on_path("cargo-nextest").is_some() {
            let packages = self.packages().into_iter().map(|flag| flag.replace("--profile", "--cargo-profile"));
            let mut tests = self.cargo(&["nextest", "run", "--no-fail-fast", "--no-tests=pass", "--color=never"]);
            tests.arg("--config-file=.cargo/nextest.toml").args(self.if_full(&["--profile=full", "--run-ignored=all"]));
            report.run_tests("tests", tests.args(packages).arg(&threads).args(&self.filter))?;
            let mut doctests = self.cargo(&["test", "--doc", "--no-fail-fast"]);
            report.run_tests("doctests", doctests.args(self.packages()).args(["--", "--quiet"]).args(&self.filter))
        } else {
            let mut tests = self.cargo(&["test", "--no-fail-fast"]);
            tests.args(self.packages()).args(["--", &threads]).args(self.if_full(&["--include-ignored"]));
            report.run_tests("tests", tests.args(&self.filter))
        }
    }

    /// Returns the command for the tests whose thread schedules shuttle chooses.
    fn interleavings(&self) -> Result<Command> {
        let mut command =
            self.cargo(&["test", "--package=stentor-watch", "--no-default-features", "--test=interleavings"]);
        // The flag changes every package, hence the directory.
        command.arg("--target-dir").arg(cargo::target_dir()?.join("shuttle")).env("RUSTFLAGS", "--cfg shuttle");
        Ok(command)
    }

    /// Runs the tests that are programs of their own.
    fn run_programs(&self, programs: &Programs, report: &mut Report) -> Result<()> {
        let server = std::env::var_os("STENTOR_TEST_SERVER").map_or(programs.get("stentor")?, Into::into);
        let seed = self.seed.unwrap_or(1).to_string();
        let simulation = |flags: &[&str]| -> Result<Command> {
            let mut command = Command::new(programs.get("stentor-simulation")?);
            command.args(["--from", &seed]).args(flags);
            Ok(command)
        };
        let cluster = |flags: &[&str]| -> Result<Command> {
            let mut command = Command::new(programs.get("stentor-e2e")?);
            command.args(flags).arg("--server").arg(&server).args(["--seed", &seed]);
            command.envs(self.environment.iter().cloned());
            Ok(command)
        };
        if self.tier == Tier::Full {
            report.run_program("simulation", &mut simulation(&["--seeds=10000"])?)?;
            report.run_program("simulation with relays", &mut simulation(&["--seeds=5000", "--relays"])?)?;
            report.run_program("simulation on a journal", &mut simulation(&["--seeds=5000", "--journal"])?)?;
            report.run_program("chaos", &mut cluster(&["chaos", "--minutes=60"])?)?;
            report.run_program("soak", &mut cluster(&["soak", "--minutes=10"])?)?;
            for words in [&["failpoints"][..], &["features"], &["api", "--semver"], &["msrv"], &["platforms"]] {
                let mut xtask = Command::new(std::env::current_exe().context("cannot find xtask")?);
                report.run_program(
                    words[0],
                    xtask.args(words).args((!packages::may_install()).then_some("--no-install")),
                )?;
            }
        } else {
            report.run_program("simulation", &mut simulation(&["--seeds=12", "--twice=1"])?)?;
            report.run_program("simulation with relays", &mut simulation(&["--seeds=12", "--twice=1", "--relays"])?)?;
            report
                .run_program("simulation on a journal", &mut simulation(&["--seeds=24", "--twice=1", "--journal"])?)?;
            report.run_program("chaos", &mut cluster(&["chaos", "--seconds=20"])?)?;
        }
        if self.tier == Tier::Quick {
            return Ok(());
        }
        let time = if self.tier == Tier::Full { "--minutes=30" } else { "--seconds=20" };
        match postgresql::programs() {
            Some(dir) => {
                report.run_program("chaos on PostgreSQL", cluster(&["chaos", time])?.arg("--postgres").arg(dir))?
            }
            None => report.skip("chaos on PostgreSQL", "PostgreSQL is not installed")?,
        }
        match console::Tools::prepare() {
            Ok(tools) => report.run_program("console", &mut tools.tests(&server)),
            Err(error) => report.skip("console", &format!("{error:#}")),
        }
    }
}
