//! Developer commands for Stentor. Run `cargo xtask` for a list.

mod api;
mod args;
mod bench;
mod cargo;
mod conda;
mod console;
mod dist;
mod e2e;
mod features;
mod fuzz;
mod kubernetes;
mod layers;
mod machine;
mod msrv;
mod mutate;
mod native;
mod packages;
mod peers;
mod platforms;
mod postgresql;
mod progress;
mod protoc;
mod python;
mod serve;
mod test;

use std::process::ExitCode;

use anyhow::{Result, bail};

use crate::args::Args;

struct Task {
    name: &'static str,
    /// One line for the list of commands. A command without one isn't listed.
    about: &'static str,
    /// Arguments, followed by a line for each that needs an explanation.
    usage: &'static str,
    run: fn(Args) -> Result<()>,
}

const fn task(
    name: &'static str,
    about: &'static str,
    usage: &'static str,
    run: fn(Args) -> Result<()>,
) -> Task {
    Task {
        name,
        about,
        usage,
        run,
    }
}

const TASKS: &[Task] = &[
    task(
        "serve",
        "Build the server, and run it on 127.0.0.1:2379 until Ctrl-C",
        serve::USAGE,
        serve::run,
    ),
    task(serve::GREET, "", "", serve::greet),
    task(
        "test",
        "Run the tests; --ci adds the slow ones",
        test::USAGE,
        test::run,
    ),
    task(
        "dist",
        "Build the archive, the Debian package and the image for production",
        dist::DIST,
        dist::dist,
    ),
    task(
        "release",
        "Build and test everything that a release has, but publish nothing",
        dist::RELEASE,
        dist::release,
    ),
    task(
        "native",
        "Install or build RocksDB once for this machine, for plain cargo",
        native::USAGE,
        native::run,
    ),
    task(
        "peers",
        "Install etcd versions and other programs that tests use",
        peers::USAGE,
        peers::run,
    ),
    task(
        "simulate",
        "Simulate clusters and clients with random faults",
        e2e::SIMULATE,
        e2e::simulate,
    ),
    task(
        "interop",
        "Send the same random requests to Stentor and etcd, and compare",
        e2e::INTEROP,
        e2e::interop,
    ),
    task(
        "crash",
        "Repeatedly kill the server under load, and check its data",
        e2e::CRASH,
        e2e::crash,
    ),
    task(
        "chaos",
        "Run a cluster of three servers with random faults",
        e2e::CHAOS,
        e2e::chaos,
    ),
    task(
        "soak",
        "Attack a cluster while a well-behaved client uses it",
        e2e::SOAK,
        e2e::soak,
    ),
    task(
        "endurance",
        "Load a cluster for two hours, and check that it levels off",
        e2e::ENDURANCE,
        e2e::endurance,
    ),
    task(
        "failpoints",
        "Crash the server at each of its failpoints",
        "[--seed N]",
        e2e::failpoints,
    ),
    task(
        "kubernetes",
        "Run Kubernetes' storage tests; needs Go",
        kubernetes::USAGE,
        kubernetes::run,
    ),
    task(
        "console",
        "Test the web console in Chromium; needs Node.js",
        console::USAGE,
        console::run,
    ),
    task(
        "python",
        "Build and test the Python package; needs Python",
        python::USAGE,
        python::run,
    ),
    task("fuzz", "Fuzz the decoders", fuzz::USAGE, fuzz::run),
    task(
        "mutate",
        "Break the core on purpose, and check that the tests notice",
        mutate::USAGE,
        mutate::run,
    ),
    task(
        "bench",
        "Compare the cost of Stentor and etcd",
        bench::USAGE,
        bench::run,
    ),
    task(
        "proto",
        "Compile proto/ to Rust; the result is checked in",
        "[--check]",
        proto,
    ),
    task(
        "api",
        "List the stable APIs in crates/*/api.txt",
        api::USAGE,
        api::run,
    ),
    task(
        "layers",
        "Check that each crate depends only on the layers below it",
        "",
        layers::run,
    ),
    task(
        "features",
        "Check that each feature of the client builds alone",
        features::USAGE,
        features::run,
    ),
    task(
        "platforms",
        "Check that the code compiles for macOS and Windows",
        platforms::USAGE,
        platforms::run,
    ),
    task(
        "msrv",
        "Check that the published crates build with the minimum Rust version",
        "",
        msrv::run,
    ),
];

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    if api::rustdoc::is_standing_in() {
        return api::rustdoc::stand_in();
    }

    let mut words = std::env::args_os().skip(1);
    let name = words.next().unwrap_or_else(|| "help".into());
    let mut args = Args::new(words);

    match TASKS.iter().find(|task| name == task.name) {
        Some(task) if args.flag("--help") || args.flag("-h") => {
            println!(
                "{}\n\nUsage: cargo xtask {} {}",
                task.about, task.name, task.usage
            );
        }
        Some(task) => {
            if args.flag("--no-install") {
                packages::forbid_installs();
            }
            protoc::ensure()?;
            (task.run)(args)?;
        }
        None if name == "help" || name == "--help" || name == "-h" => print_help(),
        None => bail!("there is no command {name:?}: `cargo xtask --help` lists them"),
    }
    Ok(())
}

fn print_help() {
    println!("Usage: cargo xtask COMMAND [--help] [--no-install]\n");
    for task in TASKS.iter().filter(|task| !task.about.is_empty()) {
        println!("  {:<12}{}", task.name, task.about);
    }
    println!(
        "\nMissing system packages are installed with apt. Elsewhere, or with --no-install, the command is printed."
    );
}

fn proto(args: Args) -> Result<()> {
    machine::run(cargo::codegen().arg("proto").args(args.rest()))
}
