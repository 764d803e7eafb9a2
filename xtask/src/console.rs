//! Tests the web console, with Node.js and Chromium.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::{interop, machine};

/// Oldest major version of Node.js that runs the tests.
const NODE_VERSION: u32 = 20;

/// Test the web console: its modules, and the page in Chromium against real servers.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Also replace the pictures in docs/images
    #[arg(long)]
    screenshots: bool,
    /// Server to test, instead of the one built from this clone
    #[arg(long)]
    server: Option<PathBuf>,
    /// Don't install missing tools; print the command instead
    #[arg(long)]
    no_install: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let tools = Tools::prepare(!args.no_install)?;
    let server = match &args.server {
        Some(server) => std::path::absolute(server)?,
        None => interop::server(!args.no_install)?,
    };
    let mut tests = tools.tests(&server);
    if args.screenshots {
        tests.env("STENTOR_SCREENSHOTS", machine::workspace_root().join("docs/images"));
    }
    machine::run(&mut tests)
}

/// The programs that the tests need.
pub(crate) struct Tools {
    chromium: PathBuf,
}

impl Tools {
    /// Finds Node.js and Chromium, and fetches the pinned npm packages. Installs Chromium if `install` is true.
    pub(crate) fn prepare(install: bool) -> Result<Tools> {
        // Debian 12 has only Node.js 18, so it isn't installed here.
        let version = machine::capture(Command::new("node").arg("--version")).unwrap_or_default();
        if major_version(&version).is_none_or(|major| major < NODE_VERSION) || machine::on_path("npm").is_none() {
            bail!("missing: Node.js {NODE_VERSION} or newer, with npm");
        }
        if find_chromium().is_none() {
            machine::install_packages(&["chromium"], install)?;
        }
        let chromium = find_chromium().context("chromium is not on the path")?;
        machine::capture(npm().args(["ci", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund"]))?;
        Ok(Tools { chromium })
    }

    /// Returns the command that runs all tests of the console against `server`.
    pub(crate) fn tests(&self, server: &Path) -> Command {
        let mut command = npm();
        command.arg("test").env("STENTOR_TEST_SERVER", server).env("STENTOR_TEST_CHROMIUM", &self.chromium);
        command
    }
}

fn npm() -> Command {
    let mut command = Command::new("npm");
    command.current_dir(machine::workspace_root().join("crates/internal/console"));
    command
}

fn find_chromium() -> Option<PathBuf> {
    let configured = std::env::var_os("STENTOR_TEST_CHROMIUM").map(PathBuf::from);
    configured.or_else(|| ["chromium", "chromium-browser", "google-chrome"].into_iter().find_map(machine::on_path))
}

/// Parses the output of `node --version`, such as `v20.11.1`.
fn major_version(version: &str) -> Option<u32> {
    version.strip_prefix('v')?.split('.').next()?.parse().ok()
}
