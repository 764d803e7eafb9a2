//! `snapshot save`.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write};
use std::path::Path;

use bytes::Bytes;
use indicatif::ProgressBar;
use sha2::{Digest as _, Sha256};
use stentor_client::raw::{Client, Error, Responses};
use stentor_mvcc::internal::Uncached;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{RangeRequest, SnapshotResponse};
use tokio::sync::mpsc;

use super::file::{Partial, STANDARD, failed};
use super::{kine, stopped, unless_interrupted};
use crate::failure::{Exit, Failure, Result, io_text, text};
use crate::interrupts::Interrupts;
use crate::print::show;
use crate::progress::bytes_bar;
use crate::session::Session;

/// Number of chunks that may wait to be written.
const WAITING_CHUNKS: usize = 8;

/// Saves a snapshot to FILE.part, and renames it to FILE after verifying and syncing it. Removes the partial file after
/// a failure.
pub(super) async fn save(path: &Path, session: &Session) -> Result<()> {
    if path == Path::new(STANDARD) {
        return to_standard_output(session).await;
    }
    // Listen first, so that no signal leaves the partial file behind.
    let mut interrupts = Interrupts::listen()?;
    let part = Partial::create(path)?;
    let unwritten = failed("write", &part.path);
    let version = tokio::select! {
        fetched = fetch(part.file.try_clone().map_err(unwritten)?, unwritten, session) => fetched?,
        () = interrupts.next() => return Err(stopped()),
    };
    unless_interrupted(&mut interrupts, move |_| part.persist()).await?;
    let mut out = format!("Snapshot saved at {}\n", path.display());
    if !version.is_empty() {
        out += &format!("Server version {version}\n");
    }
    show(out)
}

async fn to_standard_output(session: &Session) -> Result<()> {
    if io::stdout().is_terminal() {
        return Err(Failure::args(
            "standard output is a terminal: redirect it, or name a file",
        ));
    }
    let unwritten = |error: io::Error| {
        Failure::new(
            Exit::Io,
            format!(
                "the snapshot is incomplete: can't write it ({})",
                io_text(&error)
            ),
        )
    };
    fetch(crate::os::stdout()?, unwritten, session)
        .await
        .map(drop)
}

/// Writes and verifies a snapshot. After any failure, the output lacks its hash, so it can't pass for complete. Returns
/// the server's version, or an empty string if the server doesn't send it.
async fn fetch(
    out: File,
    unwritten: impl Fn(io::Error) -> Failure,
    session: &Session,
) -> Result<String> {
    let mut download = Download::start(session).await?;
    let (chunks, mut waiting) = mpsc::channel::<Bytes>(WAITING_CHUNKS);
    // On a thread, so that the connection stays alive while a disk or the reader of a pipe is slow.
    let writing = tokio::task::spawn_blocking(move || {
        let mut verifier = Verifier::new(Uncached::new(out));
        while let Some(data) = waiting.blocking_recv() {
            verifier.pass(&data)?;
        }
        Ok(verifier)
    });
    while let Some(data) = download
        .next()
        .await
        .map_err(|failure| failure.within("the snapshot is incomplete"))?
    {
        if chunks.send(data).await.is_err() {
            break;
        }
    }
    drop(chunks);
    let written = writing
        .await
        .unwrap_or_else(|panicked| Err(io::Error::other(panicked)));
    if !written.and_then(Verifier::finish).map_err(unwritten)? {
        return Err(Failure::error(
            "the snapshot is damaged, since it doesn't match its hash: save it again",
        ));
    }
    Ok(download.version)
}

/// Connects to the first endpoint that has all acknowledged writes, since a member that is cut off would
/// silently send an old backup. A single endpoint is used without this check.
async fn choose_member(session: &Session) -> Result<Client> {
    if session.endpoints.len() <= 1 {
        return Ok(session.connect().await?);
    }

    for endpoint in &session.endpoints {
        match connect_if_current(session, endpoint).await {
            Ok(client) => {
                eprintln!("Saving the snapshot of {endpoint}");
                return Ok(client);
            }
            // All members would refuse this user.
            Err(
                error @ Error::Etcd(
                    EtcdError::AuthFailed | EtcdError::UserEmpty | EtcdError::PermissionDenied,
                ),
            ) => return Err(error.into()),
            Err(error) => eprintln!("Skipping {endpoint}: {}", text(&error)),
        }
    }
    Err(Failure::error(
        "no endpoint has confirmed that its data is current. To save what a member has, even if that is old, \
         name only that one in --endpoints",
    ))
}

/// Connects to a member, and lets it catch up by a linearizable read.
async fn connect_if_current(session: &Session, endpoint: &str) -> Result<Client, Error> {
    let client = session.connect_once(&[endpoint.to_owned()]).await?;
    let read = RangeRequest {
        key: "health".into(),
        count_only: true,
        ..Default::default()
    };
    client.call(read).await?;
    Ok(client)
}

/// A snapshot that is being received, with a progress bar.
struct Download {
    /// Missing if `first` is the whole snapshot.
    stream: Option<Responses<SnapshotResponse>>,
    first: Option<SnapshotResponse>,
    version: String,
    bar: ProgressBar,
}

impl Download {
    /// The command timeout applies until the first data arrives.
    async fn start(session: &Session) -> Result<Download> {
        let client = choose_member(session).await?;
        let begun = tokio::time::timeout(session.command_timeout, async {
            let mut stream = client.snapshot().await?;
            let first = stream.next().await?;
            Ok::<_, Error>((stream, first))
        });
        let (stream, first) = match begun.await.map_err(|_| Error::DeadlineExceeded)? {
            Ok((stream, first)) => (Some(stream), first),
            Err(_) if kine::is_kine(&client, session).await => (
                None,
                Some(SnapshotResponse {
                    blob: kine::snapshot(&client, session).await?,
                    ..Default::default()
                }),
            ),
            Err(error) => return Err(error.into()),
        };
        Ok(Download {
            stream,
            first,
            version: String::new(),
            bar: bytes_bar("fetching"),
        })
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        let chunk = match (self.first.take(), &mut self.stream) {
            (None, Some(stream)) => stream.next().await?,
            (first, _) => first,
        };
        let Some(chunk) = chunk else { return Ok(None) };
        self.bar.inc(chunk.blob.len() as u64);
        self.bar
            .set_length(self.bar.position().saturating_add(chunk.remaining_bytes));
        if !chunk.version.is_empty() {
            self.version = chunk.version;
        }
        Ok(Some(chunk.blob))
    }
}

/// Hashes a snapshot that passes through, and holds back the hash at its end until it is known to match.
struct Verifier<W> {
    out: W,
    hash: Sha256,
    tail: Vec<u8>,
}

impl<W: Write> Verifier<W> {
    fn new(out: W) -> Verifier<W> {
        Verifier {
            out,
            hash: Sha256::new(),
            tail: Vec::new(),
        }
    }

    fn pass(&mut self, data: &[u8]) -> io::Result<()> {
        let (body, end) = data.split_at(data.len().saturating_sub(Sha256::output_size()));
        let surplus = (self.tail.len() + end.len()).saturating_sub(Sha256::output_size());
        for ready in [&self.tail[..surplus], body] {
            self.hash.update(ready);
            self.out.write_all(ready)?;
        }
        self.tail.drain(..surplus);
        self.tail.extend_from_slice(end);
        Ok(())
    }

    /// Writes the hash if the snapshot is intact, and returns whether it is.
    fn finish(mut self) -> io::Result<bool> {
        let is_intact = self.hash.finalize()[..] == self.tail[..];
        if is_intact {
            self.out.write_all(&self.tail)?;
        }
        Ok(is_intact)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_snapshot_gets_its_hash() {
        let snapshot = [&[7; 512][..], &Sha256::digest([7; 512])].concat();
        for chunk_bytes in [25, 32, 100, 544] {
            let pass = |data: &[u8]| {
                let mut written = Vec::new();
                let mut verifier = Verifier::new(&mut written);
                data.chunks(chunk_bytes)
                    .for_each(|chunk| verifier.pass(chunk).unwrap());
                (verifier.finish().unwrap(), written)
            };
            assert_eq!(pass(&snapshot), (true, snapshot.clone()));
            assert_eq!(pass(&snapshot[1..]), (false, snapshot[1..512].to_vec()));
            assert!(!pass(&snapshot[..512]).0 && !pass(&[]).0);
        }
    }
}
