//! `snapshot export`.

use std::fs::File;
use std::io::{BufReader, BufWriter, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use stentor_cli::snapshot::{MAGIC, SnapshotFormat};
use stentor_mvcc::internal::Uncached;
use stentor_proto::freezepb::FreezeAction;

use super::download::{Download, Freshness};
use super::file::{PartialFile, SnapshotInput, io_failure, read_summary, too_new};
use super::{run_interruptibly, save, stopped};
use crate::cmd::freeze::{self, Freeze};
use crate::failure::{CliFailure, Result};
use crate::interrupts::Interrupts;
use crate::print::show;
use crate::session::Session;

/// Export a frozen cluster or a backup in etcd's format, for `etcdutl snapshot restore`
///
/// The new file has all keys with their history, leases, users and roles. etcd 3.5, 3.6 and 3.7 can restore it.
#[derive(Debug, clap::Args)]
#[command(allow_missing_positional = true)]
pub(crate) struct Export {
    /// Snapshot file of Stentor, or - for standard input. Without it, the cluster is exported, which must be frozen
    #[arg(value_name = "SNAPSHOT")]
    source: Option<PathBuf>,
    /// File to write, readable only by its owner
    #[arg(value_name = "FILE")]
    target: PathBuf,
}

impl Export {
    pub(super) fn is_offline(&self) -> bool {
        self.source.is_some()
    }

    pub(super) async fn run(self, session: &Session) -> Result<()> {
        let Export { source, target } = self;
        let mut interrupts = Interrupts::listen()?;
        match source {
            Some(source) => {
                run_interruptibly(&mut interrupts, move |stop| {
                    export_backup(&source, &target, stop)
                })
                .await
            }
            None => export_cluster(&target, session, &mut interrupts).await,
        }
    }
}

/// Converts a file. If `stop` is set meanwhile, stops and removes the partial file.
fn export_backup(source: &Path, target: &Path, stop: &AtomicBool) -> Result<()> {
    // The converted file would replace the backup.
    if is_same_file(source, target) {
        return Err(CliFailure::args(
            "snapshot export requires two different files",
        ));
    }

    let input = SnapshotInput::open(source, &std::env::temp_dir(), stop)?;
    verify_source(&input, stop)?;

    let part = PartialFile::create(target)?;
    let revision = convert(&input, &part, stop)?;
    part.persist()?;

    show(format!(
        "Snapshot exported to {} at revision {revision}. Clients may have seen later revisions, which it lacks.\n\
         So that they notice, give etcdutl snapshot restore --mark-compacted, a --bump-revision that ends above all of \
         those, and a new --initial-cluster-token.\n\
         If the cluster still runs, you need lose nothing: see `stentorctl freeze --help`\n",
        target.display(),
    ))
}

/// Exports a cluster. The file appears only if the same freeze has lasted from before the download until its end.
async fn export_cluster(
    target: &Path,
    session: &Session,
    interrupts: &mut Interrupts,
) -> Result<()> {
    // The only argument may be a backup that the user meant to convert.
    if is_backup(target) {
        return Err(CliFailure::args(format!(
            "{} is a snapshot of Stentor: to convert it, also name the file to write",
            target.display()
        )));
    }

    let part = PartialFile::create(target)?;
    let (freeze, input) = tokio::select! {
        downloaded = download_frozen(target, session) => downloaded?,
        () = interrupts.next() => return Err(stopped()),
    };
    let (revision, part) = run_interruptibly(interrupts, move |stop| {
        Ok((convert(&input, &part, stop)?, part))
    })
    .await?;

    // Connect again, since the login may have expired.
    let freeze_now = freeze::change(&session.connect().await?, FreezeAction::MarkExported).await?;
    if freeze_now != Some(freeze) || revision != freeze.revision {
        return Err(CliFailure::error(
            "the cluster has not stayed frozen during the export: run `stentorctl freeze`, and export again on every \
             machine",
        ));
    }
    run_interruptibly(interrupts, move |_| part.persist()).await?;

    show(format!(
        "Frozen cluster exported to {} at revision {revision}. Stop all members of Stentor before you start etcd.\n\
         Restore the file with etcdutl snapshot restore and --initial-cluster-token stentor-{:016x}\n",
        target.display(),
        freeze.id
    ))
}

/// Downloads the snapshot of a frozen cluster to an unnamed file beside `target`.
async fn download_frozen(target: &Path, session: &Session) -> Result<(Freeze, SnapshotInput)> {
    // The call goes through the log, so the member that responds has applied everything up to the freeze.
    let client = session.connect().await?;
    let Some(freeze) = freeze::change(&client, FreezeAction::Confirm).await? else {
        return Err(CliFailure::error(
            "the cluster is not frozen, so the export would lack later writes: run `stentorctl freeze` first",
        ));
    };

    let write_failure = io_failure("write", target);
    let directory = target.with_file_name(".");
    let file = tempfile::tempfile_in(directory).map_err(write_failure)?;
    let out = file.try_clone().map_err(write_failure)?;
    let download = Download::start(&client, Freshness::Current, session).await?;
    save::receive(download, out, write_failure).await?;

    let name = "the snapshot of the cluster".into();
    Ok((freeze, SnapshotInput { file, name }))
}

/// Writes a verified snapshot in etcd's format, and returns its revision.
fn convert(input: &SnapshotInput, part: &PartialFile, stop: &AtomicBool) -> Result<i64> {
    let source = &input.name;
    let snapshot = input
        .source("converting", stop)
        .map_err(io_failure("open", source))?;
    let snapshot = BufReader::with_capacity(1 << 20, snapshot);
    let mut database = BufWriter::with_capacity(1 << 20, Uncached::new(&part.file));
    let header =
        stentor_state::etcd_snapshot::export(snapshot, &mut database).map_err(|error| {
            CliFailure::error(format!("cannot convert {}: {error}", source.display()))
        })?;
    drop(database);

    // The hash can only be computed now, because the first page is written last.
    let hash = part.read_summary("hashing", stop)?.actual;
    let mut file = &part.file;
    file.seek(SeekFrom::End(0))
        .map_err(io_failure("write", &part.path))?;
    file.write_all(&hash)
        .map_err(io_failure("write", &part.path))?;
    Ok(header.revision)
}

fn is_backup(path: &Path) -> bool {
    let mut start = [0; MAGIC.len()];
    path.is_file()
        && File::open(path)
            .and_then(|mut file| file.read_exact(&mut start))
            .is_ok()
        && start == *MAGIC
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    matches!((a.canonicalize(), b.canonicalize()), (Ok(a), Ok(b)) if a == b)
}

/// Fails unless the input is an intact snapshot of Stentor.
fn verify_source(input: &SnapshotInput, stop: &AtomicBool) -> Result<()> {
    let summary = read_summary(input, "verifying", stop)?;
    summary.verify().map_err(CliFailure::error)?;

    let problem = match summary.format {
        SnapshotFormat::Stentor => return Ok(()),
        SnapshotFormat::Newer => return Err(too_new(&input.name)),
        SnapshotFormat::Etcd => "is a snapshot of etcd already",
        SnapshotFormat::Unknown => "is not a snapshot of Stentor",
    };
    Err(CliFailure::error(format!(
        "{} {problem}",
        input.name.display()
    )))
}
