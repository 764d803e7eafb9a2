//! Runs the fuzz targets for longer than the tests do.

use anyhow::{Context, Result};

use crate::args::Args;
use crate::{cargo, machine, native};

const PACKAGE: &str = "--package=stentor-fuzz";

pub(crate) const USAGE: &str = "[--seconds N] [--random] [--seed N] [FILTER]

Uses libFuzzer if cargo-bolero and a nightly toolchain are installed, and random inputs otherwise.

  --seconds  Time per target; 60 by default
  --random   Use random inputs even if libFuzzer is available
  --seed     Seed of the random inputs; a new one by default
  FILTER     Run only targets with this text in their name";

struct Options {
    seconds: u64,
    seed: u64,
    filter: Option<String>,
}

pub(crate) fn run(mut args: Args) -> Result<()> {
    let is_random = args.flag("--random");
    let options = &Options {
        seconds: args.value("--seconds")?.unwrap_or(60),
        seed: args.value("--seed")?.unwrap_or_else(machine::fresh_seed),
        filter: args.word()?,
    };
    args.finish()?;

    native::ensure()?;
    if is_random {
        return random(options);
    }
    match missing_tool() {
        None => libfuzzer(options),
        Some(missing) => {
            println!("SKIPPED: libFuzzer: {missing}. Using random inputs instead");
            random(options)
        }
    }
}

/// Returns a tool that libFuzzer needs and that is missing.
fn missing_tool() -> Option<&'static str> {
    if machine::on_path("cargo-bolero").is_none() {
        return Some("cargo-bolero is not installed (cargo install --locked cargo-bolero)");
    }
    let toolchains =
        machine::capture(std::process::Command::new("rustup").args(["toolchain", "list"]));
    let nightly = toolchains.is_ok_and(|list| list.lines().any(|line| line.starts_with("nightly")));
    (!nightly).then_some("no nightly toolchain (rustup toolchain install nightly)")
}

/// Runs the tests of `cargo test` for longer and from a fresh seed.
fn random(options: &Options) -> Result<()> {
    let seed = options.seed;
    println!("seed {seed}");
    let mut tests = cargo::cargo();
    tests.args([
        "test",
        "--locked",
        "--profile=checked",
        PACKAGE,
        "--test=fuzz",
    ]);
    tests.args(["--", "--nocapture"]).args(&options.filter);
    tests
        .env("STENTOR_FUZZ_SECONDS", options.seconds.to_string())
        .env("STENTOR_SEED", seed.to_string());
    machine::run(&mut tests)
}

/// Runs one target after the other with coverage guidance. The corpus is kept for the next run.
fn libfuzzer(options: &Options) -> Result<()> {
    let kept = machine::cache_dir()?.join("fuzz");
    let corpus = kept.join("corpus");
    let crashes = kept.join("crashes");
    let names = machine::capture(
        cargo::cargo()
            .args(["run", "--locked", "--quiet", PACKAGE, "--"])
            .arg(&corpus),
    )?;

    let filter = options.filter.as_deref().unwrap_or_default();
    for name in names.lines().filter(|name| name.contains(filter)) {
        println!("==> {name}");
        std::fs::create_dir_all(crashes.join(name))?;

        let mut bolero = cargo::cargo();
        bolero.args([
            "bolero",
            "test",
            PACKAGE,
            "--toolchain=nightly",
            "--engine=libfuzzer",
            "--profile=checked",
        ]);
        bolero.args(["-T", &format!("{}s", options.seconds)]);
        bolero.arg("--target-dir").arg(kept.join("target"));
        bolero
            .arg("--corpus-dir")
            .arg(corpus.join(name))
            .arg("--crashes-dir")
            .arg(crashes.join(name))
            .arg(name);
        // Remove the variable, so that cargo uses the nightly toolchain's rustc.
        bolero
            .env_remove("RUSTC")
            .env_remove("RUSTDOC")
            .env_remove("RUSTUP_TOOLCHAIN");

        machine::run(&mut bolero).with_context(|| {
            format!(
                "{name} has failed. Add the input in {} to the samples of the target, so that `cargo test -p \
                 stentor-fuzz` fails as well",
                kept.display()
            )
        })?;
    }
    Ok(())
}
