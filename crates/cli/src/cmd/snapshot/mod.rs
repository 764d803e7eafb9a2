//! `snapshot`: saves, inspects, restores and converts snapshots.

mod download;
mod export;
mod file;
mod kine;
mod restore;
mod save;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stentor_cli::snapshot::SnapshotFormat;

use self::download::Freshness;
use self::file::{SnapshotInput, open_etcd, read_summary, too_new};
use crate::failure::{CliFailure, Exit, Result};
use crate::interrupts::Interrupts;
use crate::print::{OutputFormat, show};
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
  (set -o pipefail -o noclobber; umask 077; stentorctl snapshot save - | gzip > backup.snap.gz)
  gunzip < backup.snap.gz | stentorctl snapshot restore - --data-dir new.etcd
  stentorctl snapshot restore from-etcd.db --data-dir new.stentor
  stentorctl snapshot export backup.snap for-etcd.db

To move back to etcd, first freeze the cluster, which then refuses all writes:
  stentorctl freeze && stentorctl snapshot export for-etcd.db")]
pub(crate) enum SnapshotCommand {
    /// Save a member's store to a file
    ///
    /// The snapshot comes from the first endpoint that confirms that it has all acknowledged writes. The command can also
    /// save the keys of kine, which k3s uses instead of etcd.
    Save {
        /// File to write, readable only by its owner, or - for standard output
        file: Vec<PathBuf>,
        /// Save whatever the only endpoint has, even if that lacks acknowledged writes. For rescuing the data of a cluster
        /// without a majority
        #[arg(long)]
        allow_stale: bool,
    },
    /// Show information about a snapshot file of Stentor or etcd
    Status {
        /// Snapshot file, or - for standard input
        file: Vec<PathBuf>,
    },
    Restore(restore::Restore),
    Export(export::Export),
}

impl SnapshotCommand {
    /// Returns whether the command contacts no server.
    pub(crate) fn is_offline(&self) -> bool {
        match self {
            SnapshotCommand::Save { .. } => false,
            SnapshotCommand::Export(export) => export.is_offline(),
            SnapshotCommand::Status { .. } | SnapshotCommand::Restore(_) => true,
        }
    }

    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        match self {
            SnapshotCommand::Save { file, allow_stale } => match file.as_slice() {
                [file] if allow_stale => save::save(file, Freshness::Any, session).await,
                [file] => save::save(file, Freshness::Current, session).await,
                _ => Err(CliFailure::args(
                    "snapshot save expects one argument <filename>",
                )),
            },
            SnapshotCommand::Status { file } => match file.as_slice() {
                [file] => status(file, session),
                _ => Err(CliFailure::args(
                    "snapshot status requires exactly one argument",
                )),
            },
            SnapshotCommand::Restore(restore) => {
                run_interruptibly(&mut Interrupts::listen()?, move |stop| restore.run(stop)).await
            }
            SnapshotCommand::Export(export) => export.run(session).await,
        }
    }
}

fn status(path: &Path, session: &Session) -> Result<()> {
    session.printer.refuse_format(OutputFormat::Protobuf)?;

    let stop = AtomicBool::new(false);
    let input = SnapshotInput::open(path, &std::env::temp_dir(), &stop)?;
    let mut summary = read_summary(&input, "reading", &stop)?;
    if summary.stated.is_some() {
        summary.verify().map_err(CliFailure::error)?;
    }

    if summary.format == SnapshotFormat::Newer {
        return Err(too_new(&input.name));
    }
    if summary.format == SnapshotFormat::Etcd {
        summary.head = Some(open_etcd(&input, "reading", &stop)?.header().clone());
    }
    show(session.printer.snapshot(&summary))
}

fn stopped() -> CliFailure {
    CliFailure::new(Exit::Interrupted, "interrupted")
}

/// Runs blocking work on another thread. On a signal, sets the stop flag passed to `work`, waits for `work` to return,
/// and fails.
async fn run_interruptibly<T: Send + 'static>(
    interrupts: &mut Interrupts,
    work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
) -> Result<T> {
    let stop = Arc::<AtomicBool>::default();
    let worker_stop = stop.clone();
    let mut worker = tokio::task::spawn_blocking(move || work(&worker_stop));

    let joined = tokio::select! {
        joined = &mut worker => joined,
        () = interrupts.next() => {
            stop.store(true, Ordering::Relaxed);
            worker.await.map(|_| Err(stopped()))
        }
    };
    joined.unwrap_or_else(|panicked| Err(CliFailure::error(panicked)))
}
