//! Runs the unmodified storage tests of the Kubernetes API server on Stentor.
//!
//! They start an etcd for each test through its package `embed`. The Go module `crates/testing/e2e/kubernetes` replaces
//! that package by one that starts the server under test.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::{interop, machine};

/// Tested packages from the lowest layer up, and excluded tests. `packages.go` has the same list.
const PACKAGES: [(&str, &str); 4] = [
    // This test ends with a watch from the compacted revision. etcd no longer has the previous value there, which
    // Kubernetes reports as an error. Stentor still has it: see prev-kv-compacted in docs/reference/differences.md.
    ("storage/etcd3", "^TestWatch$/^WatchFromZero$"),
    ("storage/storagebackend/factory", ""),
    ("storage/cacher", ""),
    ("registry/generic/registry", ""),
];

/// Run the storage tests of Kubernetes, with a new server for each test.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Server to test, instead of the one built from this clone; may be etcd 3.7 for comparison
    #[arg(long)]
    server: Option<PathBuf>,
    /// Don't install missing tools; print the command instead
    #[arg(long)]
    no_install: bool,
    /// Run only tests that match this pattern of `go test -run`
    filter: Option<String>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    if machine::on_path("go").is_none() {
        println!("SKIPPED: the tests of Kubernetes: Go is not installed");
        return Ok(());
    }
    let server = match &args.server {
        Some(server) => std::path::absolute(server)?,
        None => interop::server(!args.no_install)?,
    };
    let filter = args.filter.as_deref().unwrap_or_default();
    let mut result = Ok(());
    for (package, left_out) in PACKAGES {
        let mut go = Command::new("go");
        // Disable Go's test cache, which ignores changes of the server.
        go.args(["test", "-count=1", "-vet=off", "-run", filter, "-skip", left_out]);
        go.arg(format!("k8s.io/apiserver/pkg/{package}"));
        go.current_dir(machine::workspace_root().join("crates/testing/e2e/kubernetes"));
        // An old version of Go must fail instead of downloading another one.
        go.env("GOTOOLCHAIN", "local").env("STENTOR_TEST_SERVER", &server);
        // Continue with the other packages after a failure.
        result = machine::run(&mut go).and(result);
    }
    result
}
