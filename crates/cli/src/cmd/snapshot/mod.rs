//! `snapshot`: saves, inspects, restores and converts snapshots.

mod export;
mod file;
mod kine;
mod restore;
mod save;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stentor_cli::snapshot::Format as SnapshotFormat;

use self::file::{Input, check, open_etcd};
use crate::failure::{Exit, Failure, Result};
use crate::interrupts::Interrupts;
use crate::print::{Format, show};
use crate::session::Session;

/// Back up the store to a file, or restore it; move data from and to etcd
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  stentorctl snapshot save backup.snap
  stentorctl snapshot status backup.snap -w table
  stentorctl snapshot restore backup.snap --data-dir new.etcd
  stentorctl snapshot restore backup.snap --data-dir m0.etcd --name m0 \\
    --initial-cluster m0=http://10.0.0.1:2380,m1=http://10.0.0.2:2380,m2=http://10.0.0.3:2380
  stentorctl snapshot save - | gzip > backup.snap.gz
  gunzip < backup.snap.gz | stentorctl snapshot restore - --data-dir new.etcd
  stentorctl snapshot restore from-etcd.db --data-dir new.stentor --bump-revision 0
  stentorctl snapshot export backup.snap for-etcd.db")]
pub(crate) enum Command {
    /// Save a member's store, or the keys of kine, to a file
    ///
    /// Of several endpoints, the first one with current data is used.
    Save {
        /// File to write, readable only by its owner, or - for standard output
        file: Vec<PathBuf>,
    },
    /// Show information about a snapshot file of Stentor or etcd
    Status {
        /// Snapshot file, or - for standard input
        file: Vec<PathBuf>,
    },
    Restore(restore::Restore),
    Export(export::Export),
}

impl Command {
    /// Returns whether the command contacts no server.
    pub(crate) fn is_offline(&self) -> bool {
        !matches!(self, Command::Save { .. })
    }

    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        match self {
            Command::Save { file } => match file.as_slice() {
                [file] => save::save(file, session).await,
                _ => Err(Failure::args(
                    "snapshot save expects one argument <filename>",
                )),
            },
            Command::Status { file } => match file.as_slice() {
                [file] => status(file, session),
                _ => Err(Failure::args(
                    "snapshot status requires exactly one argument",
                )),
            },
            Command::Restore(restore) => {
                unless_interrupted(&mut Interrupts::listen()?, move |stop| restore.run(stop)).await
            }
            Command::Export(export) => {
                unless_interrupted(&mut Interrupts::listen()?, move |stop| export.run(stop)).await
            }
        }
    }
}

fn status(path: &Path, session: &Session) -> Result<()> {
    session.printer.refuse(Format::Protobuf)?;
    let stop = AtomicBool::new(false);
    let input = Input::open(path, &std::env::temp_dir(), &stop)?;
    let mut summary = check(&input, "reading", &stop)?;
    if summary.stated.is_some() {
        summary.verify().map_err(Failure::error)?;
    }
    if summary.format == SnapshotFormat::Etcd {
        summary.head = Some(open_etcd(&input, "reading", &stop)?.header().clone());
    }
    show(session.printer.snapshot(&summary))
}

fn stopped() -> Failure {
    Failure::new(Exit::Interrupted, "interrupted")
}

/// Runs blocking work on another thread. A signal sets the flag passed to `work`, waits until it has ended, and returns
/// an error.
async fn unless_interrupted<T: Send + 'static>(
    interrupts: &mut Interrupts,
    work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
) -> Result<T> {
    let stop = Arc::<AtomicBool>::default();
    let seen = stop.clone();
    let mut working = tokio::task::spawn_blocking(move || work(&seen));
    let ended = tokio::select! {
        ended = &mut working => ended,
        () = interrupts.next() => {
            stop.store(true, Ordering::Relaxed);
            working.await.map(|_| Err(stopped()))
        }
    };
    ended.unwrap_or_else(|panicked| Err(Failure::error(panicked)))
}
