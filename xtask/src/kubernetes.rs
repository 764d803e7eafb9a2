//! Runs the unmodified storage tests of the Kubernetes API server on Stentor.
//!
//! They start an etcd for each test through its package `embed`. The Go module `crates/testing/e2e/kubernetes` replaces
//! that package by one that starts the server under test.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::args::Args;
use crate::{e2e, machine, postgresql};

/// Tested packages from the lowest layer up. `packages.go` has the same list.
const PACKAGES: [&str; 4] = [
    "storage/etcd3",
    "storage/storagebackend/factory",
    "storage/cacher",
    "registry/generic/registry",
];

/// Tests of the first package that expect a compaction to cancel a watch, whereas Stentor can deliver all its events.
/// They run with `--watch-survives-compaction=false`.
const EXPECT_CANCELLATION: &str =
    "^TestWatch$/^WatchResync$/^compact=0$/(legacy|sendInitialEvents=false),_RV=1$";

/// A test of that package that is left out. It watches from the compacted revision, which etcd accepts too, and expects
/// an event without its previous value. See prev-kv-compacted in docs/reference/differences.md.
const EXPECTS_LOST_VALUE: &str = "^TestWatch$/^WatchFromZero$";

pub(crate) const USAGE: &str = "[--server PATH] [--postgres] [FILTER]

  --server    Server to test, instead of the one built from this clone; may be etcd 3.7 for comparison
  --postgres  Run the servers on PostgreSQL
  FILTER      Run only tests that match this pattern of `go test -run`";

pub(crate) fn run(mut args: Args) -> Result<()> {
    let postgresql = args
        .flag("--postgres")
        .then(postgresql::install)
        .transpose()?;
    let server = args.path("--server")?;
    let filter = args.word()?.unwrap_or_default();
    args.finish()?;
    ensure!(
        machine::on_path("go").is_some(),
        "the tests of Kubernetes need Go, which is not installed"
    );
    let server = server.map_or_else(e2e::server, Ok)?;

    let mut result = Ok(());
    for package in PACKAGES {
        let mut go = go_test(package, &filter, &server, postgresql.as_deref())?;
        if package == PACKAGES[0] {
            go.arg(format!("-skip={EXPECTS_LOST_VALUE}|{EXPECT_CANCELLATION}"));
        }
        // Continue with the other packages after a failure.
        result = machine::run(&mut go).and(result);
    }

    if filter.is_empty() {
        let mut go = go_test(
            PACKAGES[0],
            EXPECT_CANCELLATION,
            &server,
            postgresql.as_deref(),
        )?;
        go.env("STENTOR_WATCH_SURVIVES_COMPACTION", "false");
        result = machine::run(&mut go).and(result);
    }
    result
}

/// Returns the command that runs the matching tests of a package.
fn go_test(
    package: &str,
    filter: &str,
    server: &Path,
    postgresql: Option<&Path>,
) -> Result<Command> {
    let mut go = Command::new("go");
    if let Some(programs) = postgresql {
        go = e2e::program()?;
        go.arg("with-postgres").arg(programs).arg("go");
    }

    // Disable Go's test cache, which ignores changes of the server.
    go.args(["test", "-count=1", "-vet=off", "-run", filter]);
    go.arg(format!("k8s.io/apiserver/pkg/{package}"));
    go.current_dir(machine::workspace_root().join("crates/testing/e2e/kubernetes"));
    go.env("STENTOR_TEST_SERVER", server);
    Ok(go)
}
