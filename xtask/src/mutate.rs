//! Changes the code that decides whether an event or a write is lost, and checks that the fast tests notice.

use std::ffi::OsString;
use std::fs;

use anyhow::{Context, Result, bail, ensure};

use crate::args::Args;
use crate::{cargo, machine, native};

pub(crate) const USAGE: &str = "[AREA] [-- FLAG...]

Needs cargo-mutants and cargo-nextest. Fails if a change passes the tests. A change takes from seconds to minutes.

  AREA  watch, mvcc, client, log or move; all of them by default
  FLAG  Goes to cargo-mutants: `--shard 3/20` takes every 20th change, and `--in-diff FILE` those in a diff";

/// Some files of one crate, and the fast tests that must notice a change of them.
struct Area {
    name: &'static str,
    package: &'static str,
    /// Globs, relative to the workspace.
    files: &'static [&'static str],
    /// Globs of files to leave out, because their code only reports or checks, and can't lose anything.
    except: &'static [&'static str],
    /// Flags of cargo that select the features and the test programs.
    build: &'static [&'static str],
    /// Only tests with one of these words in their name run, or all if there is none.
    tests: &'static [&'static str],
}

const AREAS: &[Area] = &[
    Area {
        name: "watch",
        package: "stentor-watch",
        files: &[
            "crates/watch/src/{catch_up,outbox,overtaken,read,watcher}.rs",
            "crates/watch/src/{collections,history,hub,stream}/**",
        ],
        except: &[
            "crates/watch/src/stream/{report,usage}.rs",
            "crates/watch/src/stream/core/audit.rs",
        ],
        build: &["--tests", "--no-default-features", "--features=store"],
        tests: &[],
    },
    Area {
        name: "mvcc",
        package: "stentor-mvcc",
        files: &[
            "crates/mvcc/src/discarded/**",
            "crates/mvcc/src/read/gap.rs",
            "crates/mvcc/src/store/{compaction,obsolete}.rs",
        ],
        except: &[],
        build: &["--tests", "--no-default-features"],
        tests: &[],
    },
    Area {
        name: "client",
        package: "stentor-client",
        files: &[
            "crates/client/src/{follow,watch/resume}/**",
            "crates/client/src/watch/{buffer,group_driver,hub,split}.rs",
        ],
        except: &["crates/client/src/follow/status.rs"],
        build: &["--tests"],
        tests: &["follow", "reflector", "watch"],
    },
    Area {
        name: "log",
        package: "stentor-raft",
        files: &["crates/internal/raft/src/log/{end_marker,format,recovery}.rs"],
        except: &[],
        build: &["--lib"],
        tests: &["log::"],
    },
    Area {
        name: "move",
        package: "stentor-server",
        files: &["crates/server/src/migration/agreement.rs"],
        except: &[],
        build: &["--lib", "--no-default-features", "--features=rocksdb"],
        tests: &["migration::"],
    },
];

/// The exit codes of cargo-mutants after it has tried every change: all were caught, some passed, or some made a test
/// hang. A test that hangs has noticed the change.
const FINISHED: [i32; 3] = [0, 2, 3];

pub(crate) fn run(mut args: Args) -> Result<()> {
    let chosen = args.word()?;
    let flags = args.rest();

    let areas: Vec<&Area> = AREAS
        .iter()
        .filter(|area| chosen.as_ref().is_none_or(|name| name == area.name))
        .collect();
    ensure!(!areas.is_empty(), "there is no such area: see --help");
    for tool in ["cargo-mutants", "cargo-nextest"] {
        if machine::on_path(tool).is_none() {
            bail!("{tool} is not installed: run `cargo install --locked {tool}`");
        }
    }
    native::ensure()?;

    let mut survivors = String::new();
    for area in areas {
        println!("==> {}", area.name);
        survivors += &area.mutate(&flags)?;
    }
    ensure!(
        survivors.is_empty(),
        "these changes passed the tests. docs/development/testing.md says what to do about them:\n{survivors}"
    );
    Ok(())
}

impl Area {
    /// Runs cargo-mutants, and returns a line for each change that passed the tests.
    fn mutate(&self, flags: &[OsString]) -> Result<String> {
        let output = cargo::target_dir()?.join("mutants").join(self.name);
        fs::create_dir_all(&output)?;

        let mut mutants = cargo::cargo();
        mutants.args(["mutants", "--package", self.package]);
        // Unlike libtest, nextest stops at the first test that fails.
        mutants.arg("--test-tool=nextest");
        // By default, a shard consists of consecutive changes, so the sample would cover only a few files.
        if flags.iter().any(|flag| flag == "--shard") {
            mutants.arg("--sharding=round-robin");
        }
        mutants.args(prefixed("--file=", self.files));
        mutants.args(prefixed("--exclude=", self.except));
        mutants.args(prefixed("--cargo-arg=", self.build));
        mutants.args(prefixed("--cargo-test-arg=", self.tests));
        mutants.arg("--output").arg(&output).args(flags);

        let status = mutants.status().context("can't start cargo")?;
        ensure!(
            status.code().is_some_and(|code| FINISHED.contains(&code)),
            "cargo-mutants has failed with {status}"
        );
        if status.success() {
            return Ok(String::new());
        }

        let missed = output.join("mutants.out/missed.txt");
        fs::read_to_string(&missed).with_context(|| format!("can't read {}", missed.display()))
    }
}

fn prefixed(flag: &str, values: &[&str]) -> impl Iterator<Item = String> {
    values.iter().map(move |value| format!("{flag}{value}"))
}
