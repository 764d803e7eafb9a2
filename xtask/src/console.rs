//! Tests the web console, with Node.js and Chromium or Firefox.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::args::Args;
use crate::{e2e, machine, packages};

/// Oldest major version of Node.js that runs the tests.
const NODE_VERSION: u32 = 26;

pub(crate) const USAGE: &str = "[--server PATH] [--firefox] [--screenshots] [--install-only]

  --firefox       Open the console in Firefox instead of Chromium
  --screenshots   Also replace the pictures in docs/images
  --install-only  Only install Chromium and the npm packages, so that `cargo xtask test --ci` includes these tests";

pub(crate) fn run(mut args: Args) -> Result<()> {
    let server = args.path("--server")?;
    let firefox = args.flag("--firefox");
    let screenshots = args.flag("--screenshots");
    let install_only = args.flag("--install-only");
    args.finish()?;

    install_chromium()?;
    let tools = Tools::prepare()?;
    if install_only {
        return Ok(());
    }

    let mut tests = tools.tests(&server.map_or_else(e2e::server, Ok)?);
    if firefox {
        packages::install_programs(&["firefox-esr"])?;
        tests.env(
            "STENTOR_TEST_FIREFOX",
            machine::on_path("firefox-esr").context("missing: firefox-esr")?,
        );
    }
    if screenshots {
        tests.env(
            "STENTOR_SCREENSHOTS",
            machine::workspace_root().join("docs/images"),
        );
    }
    machine::run(&mut tests)
}

pub(crate) fn install_chromium() -> Result<()> {
    if find_chromium().is_some() {
        Ok(())
    } else {
        packages::install(&["chromium"])
    }
}

/// The programs that the tests need.
pub(crate) struct Tools {
    chromium: PathBuf,
}

impl Tools {
    /// Finds Node.js and Chromium, and fetches the pinned npm packages.
    pub(crate) fn prepare() -> Result<Tools> {
        // Debian 12 has only Node.js 18, so it isn't installed here.
        let version = machine::capture(Command::new("node").arg("--version")).unwrap_or_default();
        if major_version(&version).is_none_or(|major| major < NODE_VERSION)
            || machine::on_path("npm").is_none()
        {
            bail!("missing: Node.js {NODE_VERSION} or newer, with npm");
        }
        let chromium =
            find_chromium().context("missing: Chromium, which `cargo xtask console` installs")?;

        machine::capture(npm().args([
            "ci",
            "--ignore-scripts",
            "--prefer-offline",
            "--no-audit",
            "--no-fund",
        ]))?;
        Ok(Tools { chromium })
    }

    /// Returns the command that runs all tests of the console against `server`.
    pub(crate) fn tests(&self, server: &Path) -> Command {
        let mut command = npm();
        command
            .arg("test")
            .env("STENTOR_TEST_SERVER", server)
            .env("STENTOR_TEST_CHROMIUM", &self.chromium);
        command
    }
}

fn npm() -> Command {
    let mut command = Command::new("npm");
    command.current_dir(machine::workspace_root().join("crates/server/console"));
    command
}

pub(crate) fn find_chromium() -> Option<PathBuf> {
    let configured = std::env::var_os("STENTOR_TEST_CHROMIUM").map(PathBuf::from);
    configured.or_else(|| {
        ["chromium", "chromium-browser", "google-chrome"]
            .into_iter()
            .find_map(machine::on_path)
    })
}

/// Parses the output of `node --version`, such as `v20.11.1`.
fn major_version(version: &str) -> Option<u32> {
    version.strip_prefix('v')?.split('.').next()?.parse().ok()
}
