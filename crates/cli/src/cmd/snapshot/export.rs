//! `snapshot export`.

use std::io::{BufReader, BufWriter, Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;

use stentor_cli::snapshot::Format;
use stentor_mvcc::internal::Uncached;

use super::file::{Input, Partial, check, failed};
use crate::failure::{Failure, Result};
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
    /// Converts the file. Stops and removes the partial file after `stop` was set.
    pub(super) fn run(self, stop: &AtomicBool) -> Result<()> {
        let Export { source, target } = self;
        // Don't lose the backup.
        if target
            .canonicalize()
            .is_ok_and(|target| source.canonicalize().is_ok_and(|source| source == target))
        {
            return Err(Failure::args(
                "snapshot export requires two different files",
            ));
        }
        let input = Input::open(&source, &std::env::temp_dir(), stop)?;
        let source = &input.name;
        let summary = check(&input, "verifying", stop)?;
        summary.verify().map_err(Failure::error)?;
        match summary.format {
            Format::Stentor => {}
            Format::Etcd => {
                return Err(Failure::error(format!(
                    "{} is a snapshot of etcd already",
                    source.display()
                )));
            }
            Format::Unknown => {
                return Err(Failure::error(format!(
                    "{} is not a snapshot of Stentor",
                    source.display()
                )));
            }
        }
        let part = Partial::create(&target)?;
        let snapshot = input
            .source("converting", stop)
            .map_err(failed("open", source))?;
        let snapshot = BufReader::with_capacity(1 << 20, snapshot);
        let mut database = BufWriter::with_capacity(1 << 20, Uncached::new(&part.file));
        let header = stentor_state::etcd_snapshot::export(snapshot, &mut database)
            .map_err(|e| Failure::error(format!("cannot convert {}: {e}", source.display())))?;
        drop(database);
        // The hash can only be computed now, because the first page is written last.
        let hash = part.check("hashing", stop)?.actual;
        let append = || {
            (&part.file)
                .seek(SeekFrom::End(0))
                .and_then(|_| (&part.file).write_all(&hash))
        };
        append().map_err(failed("write", &part.path))?;
        part.persist()?;
        show(format!(
            "Snapshot exported to {} at revision {}: restore it with etcdutl snapshot restore\n",
            target.display(),
            header.revision
        ))
    }
}
