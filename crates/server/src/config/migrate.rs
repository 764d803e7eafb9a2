//! The arguments of `stentor migrate`.

use std::path::PathBuf;

use super::args::split_value;
use super::error::{ConfigError, usage};
use super::values::list;

/// The commands of `stentor migrate`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MigrateCommand {
    /// Check the migration, and import the data of a running etcd.
    Prepare {
        /// etcd's `--data-dir`.
        data_dir: PathBuf,
        /// etcd's `--wal-dir`, if it has one.
        wal_dir: Option<PathBuf>,
    },
    /// Add the last changes of the stopped etcd.
    Finish {
        /// etcd's `--data-dir`, which is only checked. It lets the operator give both commands the same arguments.
        data_dir: Option<PathBuf>,
        /// Names or ids of the voters that are lost for good.
        without: Vec<String>,
    },
}

/// The arguments of `stentor migrate`, before they are checked.
pub(super) struct MigrateArgs {
    verb: Option<String>,
    data_dir: Option<String>,
    wal_dir: Option<String>,
    without: Vec<String>,
}

impl MigrateArgs {
    /// Removes the options of the command from `args`, which leaves the flags of the server.
    pub(super) fn take(verb: Option<String>, args: &mut Vec<String>) -> MigrateArgs {
        MigrateArgs {
            verb,
            data_dir: take_values(args, "--etcd-data-dir").pop(),
            wal_dir: take_values(args, "--etcd-wal-dir").pop(),
            without: take_values(args, "--without"),
        }
    }

    pub(super) fn command(&self) -> Result<MigrateCommand, ConfigError> {
        match (self.verb.as_deref(), &self.data_dir) {
            (Some("prepare"), _) if !self.without.is_empty() => Err(usage!(
                "--without belongs to `stentor migrate finish`. While etcd runs, use `etcdctl member remove` instead, \
                 which loses nothing"
            )),
            (Some("prepare"), Some(data_dir)) if !data_dir.is_empty() => {
                Ok(MigrateCommand::Prepare {
                    data_dir: data_dir.into(),
                    wal_dir: self.wal_dir.as_ref().map(PathBuf::from),
                })
            }
            (Some("prepare"), _) => Err(usage!(
                "`stentor migrate prepare` needs --etcd-data-dir, with the data directory of etcd on this machine"
            )),
            (Some("finish"), _) => Ok(MigrateCommand::Finish {
                data_dir: self.data_dir.as_ref().map(PathBuf::from),
                without: list(&self.without.join(",")).map(str::to_owned).collect(),
            }),
            _ => Err(usage!(
                "`stentor migrate` needs one of the commands prepare and finish (--help explains them)"
            )),
        }
    }
}

/// Removes each occurrence of an option with its value, and returns the values. A missing value is empty.
fn take_values(args: &mut Vec<String>, option: &str) -> Vec<String> {
    let mut values = Vec::new();
    let mut all = std::mem::take(args).into_iter();
    while let Some(arg) = all.next() {
        match split_value(&arg) {
            (name, Some(value)) if name == option => values.push(value.to_owned()),
            (name, None) if name == option => values.push(all.next().unwrap_or_default()),
            _ => args.push(arg),
        }
    }
    values
}
