//! Steps of etcd's maintenance that `etcdutl` does on the files of a stopped member, and that Stentor doesn't need.
//!
//! They succeed, so that scripts go on when `stentorctl` stands in for `etcdutl`. But they succeed only for a directory
//! of Stentor: a directory of etcd still needs the step.

use std::path::{Path, PathBuf};

use stentor_conventions::db_backup::{self, Database};
use stentor_conventions::layout::{MEMBER, MEMBER_FILE};

use crate::failure::{CliFailure, Result};
use crate::print::show;

/// Do nothing, since Stentor needs no `etcdutl migrate`. To move from etcd, see docs/guides/from-etcd.md
#[derive(Debug, clap::Args)]
pub(crate) struct MigrateArgs {
    /// Data directory of Stentor
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    #[arg(long, hide = true)]
    target_version: Option<String>,
    #[arg(long, hide = true)]
    force: bool,
}

impl MigrateArgs {
    pub(crate) fn run(self) -> Result<()> {
        skip(
            &self.data_dir,
            "Stentor's files don't depend on a version of etcd, and no etcd can read them. To move to etcd, use \
             `snapshot export`",
        )
    }
}

/// Runs `defrag --data-dir`.
pub(super) fn defragment(data_dir: &Path) -> Result<()> {
    skip(
        data_dir,
        "Stentor reclaims space while it runs. To hasten that, run `defrag` without --data-dir",
    )
}

/// Says why a directory of Stentor needs no work, and refuses any other directory.
fn skip(data_dir: &Path, reason: &str) -> Result<()> {
    let name = data_dir.display();
    let member = data_dir.join(MEMBER);
    let unreadable = |error| CliFailure::error(format!("can't read {name}: {error}"));

    if member.join(MEMBER_FILE).try_exists().map_err(unreadable)? {
        return show(format!("Nothing to do in {name}: {reason}\n"));
    }

    let problem = if db_backup::inspect(&member).map_err(unreadable)? == Database::Foreign {
        "is a data directory of etcd: use etcd's own etcdutl"
    } else {
        "is not a data directory: check --data-dir"
    };
    Err(CliFailure::error(format!("{name} {problem}")))
}
