//! Developer commands for Stentor. Run `cargo xtask --help` for a list.

mod api;
mod bench;
mod cargo;
mod chaos;
mod console;
mod crash;
mod deps;
mod failpoints;
mod features;
mod fuzz;
mod interop;
mod kubernetes;
mod machine;
mod msrv;
mod peers;
mod proto;
mod protoc;
mod rocksdb;
mod serve;
mod simulate;
mod soak;
mod test;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

/// Developer commands for Stentor.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Build the server, and run it on 127.0.0.1:2379 until Ctrl-C
    Serve(serve::Args),
    /// Run all tests, randomized ones with small counts
    Test(test::Args),
    /// Install the etcd versions for the interop tests
    Peers(peers::Args),
    /// Send the same random requests to Stentor and etcd, and compare the responses
    Interop(interop::Args),
    /// Run Kubernetes' storage tests (the first build takes some minutes)
    Kubernetes(kubernetes::Args),
    /// Test the web console in Chromium
    Console(console::Args),
    /// Compare the performance and resource usage of Stentor and etcd
    Bench(bench::Args),
    /// Repeatedly kill the server under load, and check its data
    Crash(crash::Args),
    /// Run a cluster of three servers with random faults
    Chaos(chaos::Args),
    /// Attack a cluster of three servers while a well-behaved client uses it
    Soak(soak::Args),
    /// Crash the server at each of its failpoints
    Failpoints(failpoints::Args),
    /// Simulate clusters and clients with random faults, and check every watch
    Simulate(simulate::Args),
    /// Check the dependencies: bans, licences, sources, and the layers of the crates
    Deps(deps::Args),
    /// Check that each client feature builds alone, and the server with failpoints
    Features(features::Args),
    /// Check that the published crates build with the minimum Rust version
    Msrv(msrv::Args),
    /// List the public API of the client in crates/client/api.txt, and check that changes are compatible
    Api(api::Args),
    /// Fuzz the decoders
    Fuzz(fuzz::Args),
    /// Compile proto/ to Rust; the result is checked in
    Proto(proto::Args),
    /// Build RocksDB once for this machine (3 to 5 minutes on 2 cores)
    Rocksdb(rocksdb::Args),
}

fn main() -> ExitCode {
    let result = if protoc::is_running_as_protoc() { protoc::run() } else { run(Cli::parse().command) };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<()> {
    match command {
        Command::Serve(args) => serve::run(&args),
        Command::Test(args) => test::run(&args),
        Command::Peers(args) => peers::run(&args),
        Command::Interop(args) => interop::run(&args),
        Command::Kubernetes(args) => kubernetes::run(&args),
        Command::Console(args) => console::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::Crash(args) => crash::run(&args),
        Command::Chaos(args) => chaos::run(&args),
        Command::Soak(args) => soak::run(&args),
        Command::Failpoints(args) => failpoints::run(&args),
        Command::Simulate(args) => simulate::run(&args),
        Command::Deps(args) => deps::run(&args),
        Command::Features(args) => features::run(&args),
        Command::Msrv(args) => msrv::run(&args),
        Command::Api(args) => api::run(&args),
        Command::Fuzz(args) => fuzz::run(&args),
        Command::Proto(args) => proto::run(&args),
        Command::Rocksdb(args) => rocksdb::run(&args),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn the_command_definition_is_valid() {
        super::Cli::command().debug_assert();
    }
}
