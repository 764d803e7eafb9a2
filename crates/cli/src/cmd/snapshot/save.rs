//! `snapshot save`.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use stentor_client::raw::{Error, SnapshotStream};
use stentor_proto::etcdserverpb::SnapshotResponse;

use super::file::{Partial, STANDARD, failed, verify};
use super::{kine, stopped, unless_interrupted};
use crate::cmd::lease_holder::Interrupts;
use crate::failure::{Exit, Failure, Result, io_text};
use crate::print::show;
use crate::progress::Bar;
use crate::session::Session;

/// Saves a snapshot to FILE.part, and renames it to FILE after verifying and syncing it. Removes the partial file after
/// a failure.
pub(super) async fn save(path: &Path, session: &Session) -> Result<()> {
    if session.endpoints.len() > 1 {
        let all = session.endpoints.join(" ");
        let message = format!("snapshot must be requested to one selected node, not multiple [{all}]");
        return Err(Failure::new(Exit::Interrupted, message));
    }
    if path == Path::new(STANDARD) {
        return to_standard_output(session).await;
    }
    let mut interrupts = Interrupts::listen()?;
    let mut part = Partial::create(path)?;
    let version = tokio::select! {
        fetched = fetch(&mut part, session) => fetched?,
        () = interrupts.next() => return Err(stopped()),
    };
    let verified = unless_interrupted(&mut interrupts, move |stop| {
        verify(&part.check("verifying", stop)?)?;
        part.persist()
    });
    verified.await?;
    let mut out = format!("Snapshot saved at {}\n", path.display());
    if !version.is_empty() {
        out += &format!("Server version {version}\n");
    }
    show(out)
}

/// Writes a snapshot to a file. Returns the server's version, or an empty string if the server doesn't send it.
async fn fetch(part: &mut Partial, session: &Session) -> Result<String> {
    let mut download = Download::start(session).await?;
    while let Some(data) = download.next().await? {
        part.file.write_all(&data).map_err(|e| failed("write", &part.path, &e))?;
    }
    Ok(download.version)
}

/// Writes a snapshot to standard output. After any failure, the output lacks its hash, so it can't pass for complete.
async fn to_standard_output(session: &Session) -> Result<()> {
    if io::stdout().is_terminal() {
        return Err(Failure::args("standard output is a terminal: redirect it, or name a file"));
    }
    let out = Arc::new(File::from(io::stdout().as_fd().try_clone_to_owned()?));
    let write = async |data: Vec<u8>| {
        let out = out.clone();
        // The connection must stay alive while the reader of the pipe is slow.
        let written = tokio::task::spawn_blocking(move || (&*out).write_all(&data)).await;
        written.unwrap_or_else(|panicked| Err(io::Error::other(panicked))).map_err(|error| {
            Failure::new(Exit::Io, format!("the snapshot is incomplete: can't write it ({})", io_text(&error)))
        })
    };
    let mut download = Download::start(session).await?;
    let mut verifier = Verifier::default();
    while let Some(data) = download.next().await.map_err(|failure| failure.within("the snapshot is incomplete"))? {
        write(verifier.pass(&data)).await?;
    }
    write(verifier.finish()?).await
}

/// A snapshot that is being received, with a progress bar.
struct Download {
    /// Missing if `first` is the whole snapshot.
    stream: Option<SnapshotStream>,
    first: Option<SnapshotResponse>,
    version: String,
    received: u64,
    bar: Bar,
}

impl Download {
    /// The command timeout applies until the first data arrives.
    async fn start(session: &Session) -> Result<Download> {
        let client = session.connect().await?;
        let begun = tokio::time::timeout(session.command_timeout, async {
            let mut stream = client.maintenance().snapshot().await?;
            let first = stream.next().await?;
            Ok::<_, Error>((stream, first))
        });
        let (stream, first) = match begun.await.map_err(|_| Error::DeadlineExceeded)? {
            Ok((stream, first)) => (Some(stream), first),
            Err(_) if kine::is_kine(&client, session).await => {
                (None, Some(SnapshotResponse { blob: kine::snapshot(&client, session).await?, ..Default::default() }))
            }
            Err(error) => return Err(error.into()),
        };
        Ok(Download { stream, first, version: String::new(), received: 0, bar: Bar::bytes("fetching") })
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        let chunk = match (self.first.take(), &mut self.stream) {
            (None, Some(stream)) => stream.next().await?,
            (first, _) => first,
        };
        let Some(chunk) = chunk else { return Ok(None) };
        self.received += chunk.blob.len() as u64;
        self.bar.set_total(self.received.saturating_add(chunk.remaining_bytes));
        self.bar.set_position(self.received);
        if !chunk.version.is_empty() {
            self.version = chunk.version;
        }
        Ok(Some(chunk.blob))
    }
}

/// Hashes a snapshot that passes through, and holds back the hash at its end until it is known to match.
#[derive(Default)]
struct Verifier {
    hash: Sha256,
    tail: Vec<u8>,
}

impl Verifier {
    /// Takes more data. Returns the bytes that can be written.
    fn pass(&mut self, data: &[u8]) -> Vec<u8> {
        let mut ready = [&self.tail, data].concat();
        self.tail = ready.split_off(ready.len().saturating_sub(Sha256::output_size()));
        self.hash.update(&ready);
        ready
    }

    /// Returns the last bytes, if the snapshot is intact.
    fn finish(self) -> Result<Vec<u8>> {
        if self.hash.finalize()[..] != self.tail[..] {
            return Err(Failure::new(Exit::Error, "the snapshot doesn't match its hash: save it again"));
        }
        Ok(self.tail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_snapshot_gets_its_hash() {
        let snapshot = [&[7; 512][..], &Sha256::digest([7; 512])].concat();
        let pass = |data: &[u8]| {
            let mut verifier = Verifier::default();
            let written: Vec<u8> = data.chunks(25).flat_map(|chunk| verifier.pass(chunk)).collect();
            (written, verifier.finish().ok())
        };
        assert_eq!(pass(&snapshot), (snapshot[..512].to_vec(), Some(snapshot[512..].to_vec())));
        assert_eq!((pass(&snapshot[1..]).1, pass(&snapshot[..512]).1, pass(&[]).1), (None, None, None));
    }
}
