//! `snapshot save`.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write};
use std::path::Path;

use bytes::Bytes;
use stentor_mvcc::internal::Uncached;
use stentor_mvcc::internal::snapshot_header::HASH;
use stentor_mvcc::snapshot::Trailer;
use tokio::sync::mpsc;

use super::download::{Download, Freshness};
use super::file::{PartialFile, STDIO_PATH, io_failure};
use super::{run_interruptibly, stopped};
use crate::failure::{CliFailure, Exit, Result, io_text};
use crate::interrupts::Interrupts;
use crate::print::show;
use crate::session::Session;

/// Number of chunks that may wait to be written.
const WAITING_CHUNKS: usize = 8;

/// Saves a snapshot to FILE.part, and renames it to FILE after verifying and syncing it. Removes the partial file after
/// a failure.
pub(super) async fn save(path: &Path, freshness: Freshness, session: &Session) -> Result<()> {
    if path == Path::new(STDIO_PATH) {
        return to_standard_output(freshness, session).await;
    }

    // Install the signal handlers first, so that no signal leaves the partial file behind.
    let mut interrupts = Interrupts::listen()?;
    let part = PartialFile::create(path)?;

    let write_failure = io_failure("write", &part.path);
    let version = tokio::select! {
        fetched = fetch(part.file.try_clone().map_err(write_failure)?, write_failure, freshness, session) => fetched?,
        () = interrupts.next() => return Err(stopped()),
    };
    run_interruptibly(&mut interrupts, move |_| part.persist()).await?;

    let mut out = format!("Snapshot saved at {}\n", path.display());
    if !version.is_empty() {
        out += &format!("Server version {version}\n");
    }
    show(out)
}

async fn to_standard_output(freshness: Freshness, session: &Session) -> Result<()> {
    if io::stdout().is_terminal() {
        return Err(CliFailure::args(
            "standard output is a terminal: redirect it, or name a file",
        ));
    }

    fetch(crate::os::stdout()?, output_failure, freshness, session).await?;
    Ok(())
}

fn output_failure(error: io::Error) -> CliFailure {
    let cause = io_text(&error);
    CliFailure::new(
        Exit::Io,
        format!("the snapshot is incomplete: can't write it ({cause})"),
    )
}

/// Downloads a snapshot to `out` and verifies it. After any failure, the output lacks its trailing hash, so it can't be
/// mistaken for a complete snapshot. Returns the server's version, or an empty string if the server doesn't send it.
async fn fetch(
    out: File,
    write_failure: impl Fn(io::Error) -> CliFailure,
    freshness: Freshness,
    session: &Session,
) -> Result<String> {
    let download = Download::choose(freshness, session).await?;
    receive(download, out, write_failure).await
}

/// Like [`fetch`], for a download that has begun.
pub(super) async fn receive(
    mut download: Download,
    out: File,
    write_failure: impl Fn(io::Error) -> CliFailure,
) -> Result<String> {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(WAITING_CHUNKS);
    // Another thread writes, so that the connection stays alive while a disk or the reader of a pipe is slow.
    let writer = tokio::task::spawn_blocking(move || {
        let mut verifier = Verifier::new(Uncached::new(out));
        while let Some(data) = receiver.blocking_recv() {
            verifier.write_chunk(&data)?;
        }
        Ok(verifier)
    });

    while let Some(data) = download
        .next()
        .await
        .map_err(|failure| failure.with_context("the snapshot is incomplete"))?
    {
        // The writer only stops early after an error, which is reported below.
        if sender.send(data).await.is_err() {
            break;
        }
    }
    drop(sender);

    let written = writer
        .await
        .unwrap_or_else(|panicked| Err(io::Error::other(panicked)));
    let is_intact = written.and_then(Verifier::finish).map_err(write_failure)?;
    if !is_intact {
        return Err(CliFailure::error(
            "the snapshot is damaged, since it doesn't match its hash: save it again",
        ));
    }
    Ok(download.version)
}

/// Writes a snapshot to `out` while hashing it. Withholds the snapshot's trailing hash until that is known to match.
struct Verifier<W> {
    out: W,
    hash: Trailer,
    /// The last 32 bytes received, which haven't been hashed or written yet.
    tail: Vec<u8>,
}

impl<W: Write> Verifier<W> {
    fn new(out: W) -> Verifier<W> {
        Verifier {
            out,
            hash: Trailer::default(),
            tail: Vec::new(),
        }
    }

    fn write_chunk(&mut self, data: &[u8]) -> io::Result<()> {
        // Any chunk may be the final one, so always withhold the last 32 bytes. Write everything before them: the bytes
        // that this chunk pushes out of `tail`, and the chunk's own body.
        let (body, data_tail) = data.split_at(data.len().saturating_sub(HASH as usize));
        let released_bytes = (self.tail.len() + data_tail.len()).saturating_sub(HASH as usize);
        for ready in [&self.tail[..released_bytes], body] {
            self.hash.update(ready);
            self.out.write_all(ready)?;
        }

        self.tail.drain(..released_bytes);
        self.tail.extend_from_slice(data_tail);
        Ok(())
    }

    /// Writes the hash if the snapshot is intact, and returns whether it is.
    fn finish(mut self) -> io::Result<bool> {
        let is_intact = self.hash.finish()[..] == self.tail[..];
        if is_intact {
            self.out.write_all(&self.tail)?;
        }
        Ok(is_intact)
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn only_an_intact_snapshot_gets_its_hash() {
        let snapshot = [&[7; 512][..], &Sha256::digest([7; 512])].concat();
        for chunk_bytes in [25, 32, 100, 544] {
            let pass = |data: &[u8]| {
                let mut written = Vec::new();
                let mut verifier = Verifier::new(&mut written);
                for chunk in data.chunks(chunk_bytes) {
                    verifier.write_chunk(chunk).unwrap();
                }
                (verifier.finish().unwrap(), written)
            };
            assert_eq!(pass(&snapshot), (true, snapshot.clone()));
            assert_eq!(pass(&snapshot[1..]), (false, snapshot[1..512].to_vec()));
            assert!(!pass(&snapshot[..512]).0 && !pass(&[]).0);
        }
    }
}
