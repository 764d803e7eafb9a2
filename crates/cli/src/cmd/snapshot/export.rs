//! `snapshot export`.

use std::io::{BufReader, BufWriter, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use stentor_cli::snapshot::SnapshotFormat;
use stentor_mvcc::internal::Uncached;

use super::file::{PartialFile, SnapshotInput, io_failure, read_summary, too_new};
use crate::failure::{CliFailure, Result};
use crate::print::show;

/// Convert a snapshot for etcd, to be restored with `etcdutl snapshot restore`
///
/// The new file has all keys with their history, leases, users and roles. etcd 3.5, 3.6 and 3.7 can restore it.
#[derive(Debug, clap::Args)]
pub(crate) struct Export {
    /// Snapshot file of Stentor, or - for standard input
    #[arg(value_name = "SNAPSHOT")]
    source: PathBuf,
    /// File to write, readable only by its owner
    #[arg(value_name = "FILE")]
    target: PathBuf,
}

impl Export {
    /// Converts the file. If `stop` is set meanwhile, stops and removes the partial file.
    pub(super) fn run(self, stop: &AtomicBool) -> Result<()> {
        let Export { source, target } = self;
        // The converted file would replace the backup.
        if is_same_file(&source, &target) {
            return Err(CliFailure::args(
                "snapshot export requires two different files",
            ));
        }

        let input = SnapshotInput::open(&source, &std::env::temp_dir(), stop)?;
        let source = &input.name;
        verify_source(&input, stop)?;

        let part = PartialFile::create(&target)?;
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
        part.persist()?;

        show(format!(
            "Snapshot exported to {} at revision {}: restore it with etcdutl snapshot restore\n",
            target.display(),
            header.revision
        ))
    }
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
