//! Runs the tests, in three tiers: quick, `--ci` and `--full`.
//!
//! The small counts are the defaults of the tests themselves, so plain `cargo test` runs the same cases. Environment
//! variables override them: see [`FULL_COUNTS`], and `stentor-harness` for seeds and programs.

mod report;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use self::report::Report;
use crate::args::Args;
use crate::cargo::{self, Programs};
use crate::{conda, console, machine, native, packages, peers, postgresql, protoc};

pub(crate) const USAGE: &str = "[--ci | --full] [--seed N] [FILTER]

  --ci    Add the slow tests with real processes, those with etcd, PostgreSQL and a browser, thread schedules, chaos,
          the fuzz targets and the benchmark, and run all cases of the slowest tests instead of a sample
  --full  Also use large counts and a fresh seed, and add all etcd versions, the soak test, failpoints, semver and the
          minimum Rust version: takes hours
  --seed  Seed of randomized tests, as printed by a run with --full
  FILTER  Run only tests with this text in their name

Uses cargo-nextest if it is installed, or if micromamba can install it.";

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

/// The packages of the quick tier. Their features are those of `cargo xtask serve`, whose libraries they link.
pub(crate) const QUICK_PACKAGES: [&str; 7] = [
    "--workspace",
    "--exclude=xtask-codegen",
    "--exclude=stentor-bench",
    "--exclude=stentor-e2e",
    "--exclude=stentor-fuzz",
    "--no-default-features",
    "--features=stentor-server/binary,stentor-server/postgres,stentor-client/json,stentor-testkit/server,\
     stentor-mvcc/rocksdb,stentor-state/rocksdb,stentor-watch/rocksdb",
];

/// The integration tests that the quick tier doesn't build.
const SLOW_TARGETS: [&str; 2] = ["processes", "interleavings"];

/// What the quick tier leaves out, for its last line.
const LEFT_TO_CI: &str =
    "the slow process tests, thread schedules, chaos, fuzzing, the benchmark and the console";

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
    let seed = args
        .value("--seed")?
        .or((tier == Tier::Full).then(machine::fresh_seed));
    let filter = args.word()?;
    args.finish()?;
    if let Some(seed) = seed {
        println!("seed {seed}: repeat this run with --seed {seed}");
    }

    let mut report = Report::new()?;
    report.prepare("RocksDB", native::ensure)?;
    let mut suite = Suite {
        tier,
        seed,
        filter,
        environment: Vec::new(),
    };
    if tier == Tier::Full {
        // The crate etcd-client needs protoc to build.
        suite
            .environment
            .push(("PROTOC".to_owned(), protoc::build()?.into()));
    }
    let (programs, nextest) = report.prepare("build", || {
        let mut build = suite.cargo(&["test", "--no-run"]);
        build.args(suite.packages()).args(suite.targets()?);
        let install = || {
            install_peers(tier);
            nextest()
        };
        let (programs, nextest) = machine::both(|| cargo::programs_of(&mut build), install);
        Ok((programs?, nextest))
    })?;
    suite.configure(&programs, &report)?;

    if tier == Tier::Quick {
        suite.run_rust_tests(nextest, &mut report)?;
    } else {
        // The tests leave the cores idle for much of their time, so the second build runs beside them. If it fails, the
        // step that needs it says why.
        let mut second_build = suite.interleavings()?;
        second_build.args(["--no-run", "--jobs=1"]);
        machine::both(
            || suite.run_rust_tests(nextest, &mut report),
            || machine::capture(&mut second_build),
        )
        .0?;
        report.run_tests(
            "interleavings",
            suite.interleavings()?.arg("--").args(&suite.filter),
        )?;
    }
    if suite.filter.is_none() {
        suite.run_programs(&programs, &mut report)?;
    }
    report.finish((tier == Tier::Quick).then_some(LEFT_TO_CI))
}

/// Returns cargo-nextest, which runs the test programs side by side. `cargo test` runs one after another.
fn nextest() -> Option<PathBuf> {
    const NAME: &str = "cargo-nextest";
    let installed = machine::on_path(NAME);
    if installed.is_some() || !conda::is_available() {
        return installed;
    }
    let prefix =
        conda::install("nextest", &[NAME]).inspect_err(|error| println!("warning: {error:#}"));
    Some(prefix.ok()?.join("bin").join(NAME))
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
        self.environment.push((
            name.to_owned(),
            std::env::var_os(name).unwrap_or_else(|| value.into()),
        ));
    }

    fn configure(&mut self, programs: &Programs, report: &Report) -> Result<()> {
        self.set("STENTOR_TEST_SERVER", programs.get("stentor")?);
        self.set("STENTOR_TEST_CTL", programs.get("stentorctl")?);
        self.set("STENTOR_TEST_SKIPS", report.skips_file());
        if let Some(seed) = self.seed {
            self.set("STENTOR_SEED", seed.to_string());
        }
        if self.tier != Tier::Quick {
            self.set("STENTOR_TEST_CI", "1");
            self.set("STENTOR_TEST_AGENT", programs.get("agent")?);
            if let Some(chromium) = console::find_chromium() {
                self.set("STENTOR_TEST_CHROMIUM", chromium);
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
            .envs(self.environment.iter().cloned());
        command.args((self.tier != Tier::Full).then_some(cargo::SHARED_PROFILE));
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
            "--features=stentor-client/json",
            TLS_FEATURES,
        ];
        flags.extend(self.if_full(&["--features=stentor-e2e/etcd-client", "--profile=checked"]));
        flags
    }

    /// Returns cargo's flags that select the test programs. No flags select all.
    fn targets(&self) -> Result<Vec<String>> {
        if self.tier != Tier::Quick {
            return Ok(Vec::new());
        }
        let is_built = |package: &str| !QUICK_PACKAGES.contains(&&*format!("--exclude={package}"));
        let tests = cargo::integration_tests()?.into_iter();
        let quick =
            tests.filter(|(package, name)| is_built(package) && !SLOW_TARGETS.contains(&&**name));
        Ok(quick
            .map(|(_, name)| format!("--test={name}"))
            .chain(["--lib".into(), "--bins".into()])
            .collect())
    }

    fn run_rust_tests(&self, nextest: Option<PathBuf>, report: &mut Report) -> Result<()> {
        // Many tests wait for servers and timers, so more of them run at once than there are cores.
        let threads = format!("--test-threads={}", 2 * machine::cores());
        let mut tests;
        if let Some(nextest) = nextest {
            let words = [
                "nextest",
                "run",
                "--no-fail-fast",
                "--no-tests=pass",
                "--color=never",
            ];
            tests = self.with_settings(cargo::in_workspace(Command::new(nextest)), &words);
            tests
                .arg("--config-file=.cargo/nextest.toml")
                .args(self.if_full(&["--profile=full", "--run-ignored=all"]));
            tests.args(
                self.packages()
                    .into_iter()
                    .map(|flag| flag.replace("--profile", "--cargo-profile")),
            );
            tests.args(self.targets()?).arg(&threads);
        } else {
            tests = self.cargo(&["test", "--no-fail-fast"]);
            tests
                .args(self.packages())
                .args(self.targets()?)
                .args((self.tier != Tier::Quick).then_some("--tests"));
            tests
                .args(["--", &threads])
                .args(self.if_full(&["--include-ignored"]));
        }
        report.run_tests("tests", tests.args(&self.filter))?;
        let mut doctests = self.cargo(&["test", "--doc", "--no-fail-fast"]);
        report.run_tests(
            "doctests",
            doctests
                .args(self.packages())
                .args(["--", "--quiet"])
                .args(&self.filter),
        )
    }

    /// Returns the command for the tests whose thread schedules shuttle chooses.
    fn interleavings(&self) -> Result<Command> {
        let mut command = self.cargo(&[
            "test",
            "--package=stentor-watch",
            "--no-default-features",
            "--test=interleavings",
        ]);
        // The flag changes every package, hence the directory.
        command
            .arg("--target-dir")
            .arg(cargo::target_dir()?.join("shuttle"))
            .env("RUSTFLAGS", "--cfg shuttle");
        Ok(command)
    }

    /// Runs the tests that are programs of their own.
    fn run_programs(&self, programs: &Programs, report: &mut Report) -> Result<()> {
        let server =
            std::env::var_os("STENTOR_TEST_SERVER").map_or(programs.get("stentor")?, Into::into);
        let seed = self.seed.unwrap_or(1).to_string();
        let simulation = |flags: &[&str]| -> Result<Command> {
            let mut command = Command::new(programs.get("stentor-simulation")?);
            command.args(["--from", &seed]).args(flags);
            Ok(command)
        };
        let cluster = |flags: &[&str]| -> Result<Command> {
            let mut command = Command::new(programs.get("stentor-e2e")?);
            command
                .args(flags)
                .arg("--server")
                .arg(&server)
                .args(["--seed", &seed]);
            command.envs(self.environment.iter().cloned());
            Ok(command)
        };
        if self.tier == Tier::Quick {
            report.run_program("simulation", &mut simulation(&["--seeds=2"])?)?;
            report.run_program(
                "simulation with relays",
                &mut simulation(&["--seeds=2", "--relays"])?,
            )?;
            return report.run_program(
                "simulation on a journal",
                &mut simulation(&["--seeds=2", "--journal"])?,
            );
        }
        if self.tier == Tier::Full {
            report.run_program("simulation", &mut simulation(&["--seeds=10000"])?)?;
            report.run_program(
                "simulation with relays",
                &mut simulation(&["--seeds=5000", "--relays"])?,
            )?;
            report.run_program(
                "simulation on a journal",
                &mut simulation(&["--seeds=5000", "--journal"])?,
            )?;
            report.run_program("chaos", &mut cluster(&["chaos", "--minutes=60"])?)?;
            report.run_program("soak", &mut cluster(&["soak", "--minutes=10"])?)?;
            for words in [
                &["failpoints"][..],
                &["features"],
                &["api", "--semver"],
                &["msrv"],
                &["platforms"],
            ] {
                let mut xtask = Command::new(std::env::current_exe().context("cannot find xtask")?);
                report.run_program(
                    words[0],
                    xtask
                        .args(words)
                        .args((!packages::may_install()).then_some("--no-install")),
                )?;
            }
        } else {
            report.run_program("simulation", &mut simulation(&["--seeds=12", "--twice=1"])?)?;
            report.run_program(
                "simulation with relays",
                &mut simulation(&["--seeds=12", "--twice=1", "--relays"])?,
            )?;
            report.run_program(
                "simulation on a journal",
                &mut simulation(&["--seeds=24", "--twice=1", "--journal"])?,
            )?;
            report.run_program("chaos", &mut cluster(&["chaos", "--seconds=20"])?)?;
        }
        let time = if self.tier == Tier::Full {
            "--minutes=30"
        } else {
            "--seconds=20"
        };
        match postgresql::programs() {
            Some(dir) => report.run_program(
                "chaos on PostgreSQL",
                cluster(&["chaos", time])?.arg("--postgres").arg(dir),
            )?,
            None => report.skip("chaos on PostgreSQL", "PostgreSQL is not installed")?,
        }
        match console::Tools::prepare() {
            Ok(tools) => report.run_program("console", &mut tools.tests(&server)),
            Err(error) => report.skip("console", &format!("{error:#}")),
        }
    }
}
