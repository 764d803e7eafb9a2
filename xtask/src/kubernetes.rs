//! Runs the unmodified storage tests of the Kubernetes API server on Stentor.
//!
//! They start an etcd for each test through its package `embed`. The Go module `crates/testing/e2e/kubernetes` replaces
//! that package by one that starts the server under test.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::args::Args;
use crate::{e2e, machine, postgresql};

/// Tested packages from the lowest layer up, and excluded tests. `packages.go` has the same list.
const PACKAGES: [(&str, &str); 4] = [
    // These expect a watch to fail after a compaction, whereas Stentor delivers all its events. For the first, see
    // prev-kv-compacted in docs/reference/differences.md, and for the others watch-survives.
    (
        "storage/etcd3",
        "^TestWatch$/^WatchFromZero$|^TestWatch$/^WatchResync$/^compact=0$/(legacy|sendInitialEvents=false),_RV=1$",
    ),
    ("storage/storagebackend/factory", ""),
    ("storage/cacher", ""),
    ("registry/generic/registry", ""),
];

/// The version of Go that these tests need. Another version downloads it as a module.
const TOOLCHAIN: &str = "go1.27.3";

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
    for (package, left_out) in PACKAGES {
        let mut go = Command::new("go");
        if let Some(programs) = &postgresql {
            go = e2e::program()?;
            go.arg("with-postgres").arg(programs).arg("go");
        }
        // Disable Go's test cache, which ignores changes of the server.
        go.args([
            "test", "-count=1", "-vet=off", "-run", &filter, "-skip", left_out,
        ]);
        go.arg(format!("k8s.io/apiserver/pkg/{package}"));
        go.current_dir(machine::workspace_root().join("crates/testing/e2e/kubernetes"));
        go.env("GOTOOLCHAIN", TOOLCHAIN)
            .env("STENTOR_TEST_SERVER", &server);
        // Continue with the other packages after a failure.
        result = machine::run(&mut go).and(result);
    }
    result
}
