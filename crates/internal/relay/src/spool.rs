//! A queue of events, ordered by revision, that spills to disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use stentor_node::Workers;
use stentor_proto::mvccpb::Event;
use stentor_proto::storagepb::Relayed;

use crate::list::{batches, revision_of};

/// Memory for new events, in bytes. When it is full, they are written to the file as one sorted run.
const RUN_BYTES: usize = 64 << 20;

/// Number of chunks in a run. While events are taken, one chunk of each run is in memory.
const CHUNKS_PER_RUN: usize = 256;

/// A queue that returns events sorted by revision. Events of one revision keep the order in which they were pushed.
///
/// The file has no name, so nothing is left of it after a crash. No method is cancel safe.
pub(crate) struct Spool {
    workers: Workers,
    /// Place for the file. Without one, all events stay in memory.
    directory: Option<PathBuf>,
    file: Option<Arc<File>>,
    file_bytes: u64,
    run_bytes: usize,
    /// Memory of the events that were pushed since the last run, in bytes.
    pushed_bytes: usize,
    /// Events in memory, by their revision and a serial number.
    in_memory: BTreeMap<(i64, u64), Event>,
    next_number: u64,
    /// Chunks that haven't been read, by their first revision and their offset in the file.
    chunks: BTreeMap<(i64, u64), SpilledChunk>,
}

/// Complete revisions of a run, in the file.
struct SpilledChunk {
    first_revision: i64,
    offset: u64,
    bytes: usize,
    checksum: u32,
}

impl SpilledChunk {
    /// Writes sorted events at an offset of the file. Blocks on the disk.
    fn write(file: &File, offset: u64, events: Vec<Event>) -> io::Result<SpilledChunk> {
        let first_revision = events.first().map_or(0, revision_of);
        let message = Relayed {
            events,
            ..Relayed::default()
        };
        let data = message.encode_to_vec();

        file.write_all_at(&data, offset)?;
        Ok(SpilledChunk {
            first_revision,
            offset,
            bytes: data.len(),
            checksum: crc32c::crc32c(&data),
        })
    }

    /// Reads the events. Blocks on the disk.
    fn read(&self, file: &File) -> io::Result<Vec<Event>> {
        let mut data = vec![0; self.bytes];
        file.read_exact_at(&mut data, self.offset)?;
        if crc32c::crc32c(&data) != self.checksum {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the disk has returned damaged data",
            ));
        }

        let message = Relayed::decode(Bytes::from(data)).map_err(io::Error::other)?;
        Ok(message.events)
    }
}

/// Writes batches of events as consecutive chunks, beginning at `offset`.
fn write_chunks(
    file: &File,
    mut offset: u64,
    batches: impl Iterator<Item = Vec<Event>>,
) -> io::Result<Vec<SpilledChunk>> {
    let mut chunks = Vec::new();
    for events in batches {
        let chunk = SpilledChunk::write(file, offset, events)?;
        offset += chunk.bytes as u64;
        chunks.push(chunk);
    }
    Ok(chunks)
}

impl Spool {
    pub(crate) fn new(workers: Workers, directory: Option<PathBuf>) -> Spool {
        Spool {
            workers,
            directory,
            file: None,
            file_bytes: 0,
            run_bytes: RUN_BYTES,
            pushed_bytes: 0,
            in_memory: BTreeMap::new(),
            next_number: 0,
            chunks: BTreeMap::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.in_memory.is_empty() && self.chunks.is_empty()
    }

    /// Adds events. They must be newer than every event taken so far.
    pub(crate) async fn push(&mut self, events: Vec<Event>) -> io::Result<()> {
        for event in &events {
            self.pushed_bytes += size_of::<Event>() + event.encoded_len();
        }
        self.insert(events);

        if let Some(directory) = &self.directory
            && self.pushed_bytes >= self.run_bytes
        {
            self.write_run(directory.clone()).await?;
        }
        Ok(())
    }

    /// Removes and returns the oldest events, in whole revisions, until they reach `target_bytes` or the queue is
    /// empty.
    pub(crate) async fn take(&mut self, target_bytes: usize) -> io::Result<Vec<Event>> {
        let mut events = Vec::new();
        let mut taken_bytes = 0;
        loop {
            while let Some(chunk) = self.take_due_chunk() {
                self.read_chunk(chunk).await?;
            }

            let continues_revision = self.oldest_in_memory() == events.last().map(revision_of);
            if taken_bytes >= target_bytes && !continues_revision {
                return Ok(events);
            }

            let Some((_, event)) = self.in_memory.pop_first() else {
                return Ok(events);
            };
            taken_bytes += event.encoded_len();
            events.push(event);
        }
    }

    fn oldest_in_memory(&self) -> Option<i64> {
        let (&(revision, _), _) = self.in_memory.first_key_value()?;
        Some(revision)
    }

    /// Removes and returns the first chunk on disk, unless an event in memory is older. Such a chunk must be read
    /// before the next event is taken.
    fn take_due_chunk(&mut self) -> Option<SpilledChunk> {
        let oldest = self.oldest_in_memory();
        let first = self.chunks.first_entry()?;
        match oldest {
            Some(oldest) if oldest < first.get().first_revision => None,
            _ => Some(first.remove()),
        }
    }

    fn insert(&mut self, events: Vec<Event>) {
        for event in events {
            self.in_memory
                .insert((revision_of(&event), self.next_number), event);
            self.next_number += 1;
        }
    }

    /// Moves all events from memory to the end of the file, which the first run creates in `directory`.
    async fn write_run(&mut self, directory: PathBuf) -> io::Result<()> {
        let file = self.file.clone();
        let offset = self.file_bytes;
        let events = std::mem::take(&mut self.in_memory).into_values();
        let batches = batches(events, self.run_bytes / CHUNKS_PER_RUN);

        let written = self.workers.blocking(move || {
            let file = match file {
                Some(file) => file,
                None => Arc::new(tempfile::tempfile_in(directory)?),
            };
            let chunks = write_chunks(&file, offset, batches)?;
            Ok::<_, io::Error>((file, chunks))
        });
        let (file, chunks) = written.await.map_err(io::Error::other)??;

        self.file = Some(file);
        self.pushed_bytes = 0;
        for chunk in chunks {
            self.file_bytes += chunk.bytes as u64;
            self.chunks
                .insert((chunk.first_revision, chunk.offset), chunk);
        }
        Ok(())
    }

    /// Brings the events of a chunk back into memory.
    async fn read_chunk(&mut self, chunk: SpilledChunk) -> io::Result<()> {
        let file = self.file.clone().ok_or(io::ErrorKind::NotFound)?;
        let read = self.workers.blocking(move || chunk.read(&file));
        let events = read.await.map_err(io::Error::other)??;

        self.insert(events);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom as _;
    use rand::{RngExt as _, SeedableRng as _};
    use stentor_proto::mvccpb::KeyValue;

    use super::*;

    fn spool(directory: &tempfile::TempDir) -> Spool {
        Spool {
            run_bytes: 64 << 10,
            ..Spool::new(Workers::Tasks, Some(directory.path().to_owned()))
        }
    }

    fn changes(mod_revision: i64, count: i64) -> Vec<Event> {
        (0..count)
            .map(|n| KeyValue {
                key: format!("{n}").into(),
                mod_revision,
                ..KeyValue::default()
            })
            .map(|pair| Event {
                kv: Some(pair),
                ..Event::default()
            })
            .collect()
    }

    #[tokio::test]
    async fn events_come_back_in_complete_revisions_from_bounded_memory() {
        let directory = tempfile::tempdir().unwrap();
        let random = &mut StdRng::seed_from_u64(1);
        let mut spool = spool(&directory);
        let revisions: Vec<_> = (1..=4_000)
            .map(|revision| changes(revision, random.random_range(1..6)))
            .collect();

        let mut listed = revisions[..2_000].to_vec();
        let mut later = revisions[2_000..].chunks(40);
        listed.shuffle(random);
        for events in listed {
            spool.push(events).await.unwrap();
        }

        let mut taken = Vec::new();
        while !spool.is_empty() {
            spool
                .push(later.next().unwrap_or_default().concat())
                .await
                .unwrap();

            let events = spool.take(500).await.unwrap();
            assert!(
                taken.last().map(revision_of) < events.first().map(revision_of),
                "a revision was split"
            );
            assert!(
                spool.in_memory.len() < 2_000,
                "{} events are in memory",
                spool.in_memory.len()
            );
            taken.extend(events);
        }

        assert!(taken == revisions.concat());
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    }

    #[tokio::test]
    async fn damage_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let mut spool = spool(&directory);
        spool.push(changes(7, 1_000)).await.unwrap();
        spool.file.as_ref().unwrap().write_all_at(b"x", 8).unwrap();
        assert_eq!(
            spool.take(1).await.unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
    }
}
