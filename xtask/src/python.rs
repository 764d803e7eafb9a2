//! Builds and tests the Python package in `crates/python`.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::args::Args;
use crate::{cargo, dist, machine, native, packages, peers};

pub(crate) const USAGE: &str = "[--release] [--wheel-only [--target TRIPLE]] [PYTEST_ARGUMENT...]

  --release     Build the wheel as it is shipped
  --wheel-only  Only build the wheel, which goes to target/python/wheel
  --target      Cross-compile it, as `dist` does

Installs the wheel in a new virtual environment, target/python/venv, checks its style and type hints, and runs pytest
against Stentor and all installed versions of etcd. Needs Python 3.15 or later as `python3`.";

/// The Flask app of the guide to configuration, which is checked with the package.
const GUIDE_APP: &str = "../../docs/guides/configuration/app.py";

/// The checks that need no server: a name, and a module with its arguments.
const CHECKS: [(&str, &[&str]); 4] = [
    (
        "Python format",
        &["ruff", "format", "--diff", "--quiet", ".", GUIDE_APP],
    ),
    ("Python lint", &["ruff", "check", ".", GUIDE_APP]),
    (
        "Python types",
        &["mypy", "--strict", "python/stentor", "examples", GUIDE_APP],
    ),
    ("Python stubs", &["mypy.stubtest", "stentor._native"]),
];

pub(crate) fn run(mut args: Args) -> Result<()> {
    let is_release = args.flag("--release");
    let wheel_only = args.flag("--wheel-only");
    let target = args.value::<String>("--target")?;
    ensure!(
        wheel_only || target.is_none(),
        "--target needs --wheel-only"
    );

    let environment = Environment::create()?;
    let mut build = environment.build(if is_release { "dist" } else { "dev" });
    if is_release {
        cargo::without_simulation_flags(&mut build);
    }
    if let Some(target) = target {
        dist::cross_compile(target.trim_end_matches("-unknown-linux-gnu"), &mut build)?;
    }
    machine::run(&mut build)?;
    if wheel_only {
        return args.finish();
    }

    environment.install_wheel()?;
    for (_, mut check) in environment.checks() {
        machine::run(&mut check)?;
    }

    peers::install("etcd-3.5")?;
    peers::install("nginx")?;
    let mut tests = environment.tests();
    tests.envs(peers::variables()?).envs(missing_programs()?);
    machine::run(tests.args(args.rest()))
}

/// Builds the server and stentorctl unless the caller has named them, and returns the variables that do.
fn missing_programs() -> Result<Vec<(&'static str, PathBuf)>> {
    let mut variables = Vec::new();
    for (variable, program) in [
        ("STENTOR_TEST_SERVER", "stentor"),
        ("STENTOR_TEST_CTL", "stentorctl"),
    ] {
        if std::env::var_os(variable).is_none() {
            native::ensure()?;
            let programs = cargo::build("dev", &["stentor-server", "stentor-cli"])?;
            variables.push((variable, programs.get(program)?));
        }
    }
    Ok(variables)
}

/// A new virtual environment with the pinned tools, and a directory for the wheel.
pub(crate) struct Environment {
    dir: PathBuf,
}

impl Environment {
    pub(crate) fn create() -> Result<Environment> {
        ensure_python()?;
        let dir = cargo::target_dir()?.join("python");
        machine::remove_dir(&dir)?;
        machine::capture(
            Command::new("python3")
                .args(["-m", "venv"])
                .arg(dir.join("venv")),
        )?;

        let environment = Environment { dir };
        machine::capture(
            environment
                .pip_install()
                .arg("--requirement=requirements-dev.txt"),
        )?;
        Ok(environment)
    }

    pub(crate) fn interpreter(&self) -> PathBuf {
        self.dir.join("venv/bin/python")
    }

    /// Returns the command that builds the wheel with a profile of cargo.
    pub(crate) fn build(&self, profile: &str) -> Command {
        let mut command = self.module(&["maturin", "build", "--profile", profile, "--out"]);
        command.arg(self.dir.join("wheel"));
        command
    }

    pub(crate) fn install_wheel(&self) -> Result<()> {
        // Without an index, this fails if the wheel has gained a dependency.
        machine::capture(self.pip_install().arg("--no-index").arg(self.wheel()?)).map(drop)
    }

    pub(crate) fn checks(&self) -> [(&'static str, Command); 4] {
        CHECKS.map(|(name, words)| (name, self.module(words)))
    }

    /// Returns the command for pytest, which needs the variables that name the servers.
    pub(crate) fn tests(&self) -> Command {
        self.module(&["pytest", "--quiet", "-p", "no:cacheprovider"])
    }

    fn wheel(&self) -> Result<PathBuf> {
        let file = std::fs::read_dir(self.dir.join("wheel"))?.next();
        Ok(file.context("maturin has built no wheel")??.path())
    }

    fn pip_install(&self) -> Command {
        self.module(&["pip", "install", "--no-compile", "--only-binary=:all:"])
    }

    /// Returns the command that runs a module in the package's directory.
    fn module(&self, words: &[&str]) -> Command {
        let mut command = cargo::in_workspace(Command::new(self.interpreter()));
        command
            .arg("-m")
            .args(words)
            .current_dir(machine::workspace_root().join("crates/python"))
            .env("PYTHONPYCACHEPREFIX", self.dir.join("bytecode"));
        command
    }
}

fn ensure_python() -> Result<()> {
    // Debian's Python lacks the module with which `venv` installs pip.
    if machine::capture(Command::new("python3").args(["-c", "import ensurepip"])).is_err() {
        packages::install(&["python3-venv"])?;
    }

    let is_recent = "import sys; sys.exit(sys.version_info < (3, 15))";
    machine::capture(Command::new("python3").args(["-c", is_recent]))
        .context("missing: Python 3.15 or later")?;
    Ok(())
}
