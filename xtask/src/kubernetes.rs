//! Runs the unmodified storage tests of the Kubernetes API server on Stentor.
//!
//! They start an etcd for each test through its package `embed`. The Go module `crates/testing/e2e/kubernetes` replaces
//! that package by one that starts the server under test. Its own tests run a real API server with an informer.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::args::Args;
use crate::{conda, e2e, machine, postgresql};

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

/// Tests that have the revisions of a new store in their code, and so are left out after a skip.
const EXPECT_NEW_STORE: [&str; 4] = [
    "^TestCorrectness$",
    "^TestDryRun(Update|Delete)ReturnsObject$",
    "^TestTooLargeResourceVersionErrorForWatchList$",
    "^TestWatch$/././^WatchSemantics$/,_sendInitialEvents=false,_RV=1$",
];

pub(crate) const USAGE: &str = "[--server PATH] [--postgres | --after-skip | --informer] [FILTER]

  --server      Server to test, instead of the one built from this clone; may be etcd 3.7 for comparison
  --postgres    Run the servers on PostgreSQL
  --after-skip  Let each server skip revisions first, as after a reboot
  --informer    Instead, run an API server with an informer across a skip and a rollback; needs micromamba
  FILTER        Run only tests that match this pattern of `go test -run`";

/// The servers that the tests start.
struct Servers {
    program: PathBuf,
    /// The programs of PostgreSQL, if the servers run on it.
    postgresql: Option<PathBuf>,
    after_skip: bool,
}

pub(crate) fn run(mut args: Args) -> Result<()> {
    let [postgres, after_skip, informer] =
        ["--postgres", "--after-skip", "--informer"].map(|name| args.flag(name));
    let server = args.path("--server")?;
    let filter = args.word()?.unwrap_or_default();
    args.finish()?;
    ensure!(
        u8::from(postgres) + u8::from(after_skip) + u8::from(informer) <= 1,
        "choose one of --postgres, --after-skip and --informer"
    );
    ensure!(
        machine::on_path("go").is_some(),
        "the tests of Kubernetes need Go, which is not installed"
    );

    let servers = Servers {
        program: server.map_or_else(e2e::server, Ok)?,
        postgresql: postgres.then(postgresql::install).transpose()?,
        after_skip,
    };
    if informer {
        let mut go = servers.go_test(".", &filter)?;
        let api_server = install()?.join("kube-apiserver");
        return machine::run(go.env("STENTOR_TEST_APISERVER", api_server));
    }
    test_storage(&servers, &filter)
}

/// Installs the control plane of Kubernetes, and returns the directory with its programs.
pub(crate) fn install() -> Result<PathBuf> {
    let prefix = conda::install("kubernetes-1.34.3", &["kubernetes-server=1.34.3"])?;
    Ok(prefix.join("bin"))
}

fn test_storage(servers: &Servers, filter: &str) -> Result<()> {
    let go_test = |package: &str, filter: &str| {
        servers.go_test(&format!("k8s.io/apiserver/pkg/{package}"), filter)
    };

    let mut result = Ok(());
    for package in PACKAGES {
        let mut go = go_test(package, filter)?;
        let mut left_out = Vec::new();
        if package == PACKAGES[0] {
            left_out.extend([EXPECTS_LOST_VALUE, EXPECT_CANCELLATION]);
        }
        if servers.after_skip {
            left_out.extend(EXPECT_NEW_STORE);
        }
        go.arg(format!("-skip={}", left_out.join("|")));
        // Continue with the other packages after a failure.
        result = machine::run(&mut go).and(result);
    }

    if filter.is_empty() {
        let mut go = go_test(PACKAGES[0], EXPECT_CANCELLATION)?;
        go.env("STENTOR_WATCH_SURVIVES_COMPACTION", "false");
        result = machine::run(&mut go).and(result);
    }
    result
}

impl Servers {
    /// Returns the command that runs the matching tests of a package.
    fn go_test(&self, package: &str, filter: &str) -> Result<Command> {
        let mut go = Command::new("go");
        if let Some(programs) = &self.postgresql {
            go = e2e::program()?;
            go.arg("with-postgres").arg(programs).arg("go");
        }

        // Disable Go's test cache, which ignores changes of the server.
        go.args(["test", "-count=1", "-vet=off", "-run", filter, package]);
        go.current_dir(machine::workspace_root().join("crates/testing/e2e/kubernetes"));
        go.env("STENTOR_TEST_SERVER", &self.program);
        if self.after_skip {
            go.env("STENTOR_TEST_AFTER_SKIP", "1");
        }
        Ok(go)
    }
}
