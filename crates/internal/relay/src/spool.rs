//! Sorts more events by their revisions than fit into memory.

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
/// It keeps them in a file without a name, so nothing is left of it after a crash. No future is cancel safe.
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
    chunks: BTreeMap<(i64, u64), Chunk>,
}

/// Complete revisions of a run.
struct Chunk {
    bytes: usize,
    checksum: u32,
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
        self.pushed_bytes += events
            .iter()
            .map(|event| size_of::<Event>() + event.encoded_len())
            .sum::<usize>();
        self.insert(events);
        match &self.directory {
            Some(directory) if self.pushed_bytes >= self.run_bytes => {
                self.write_run(directory.clone()).await
            }
            _ => Ok(()),
        }
    }

    /// Takes the oldest revisions completely, until they have `bytes` or none is left.
    pub(crate) async fn take(&mut self, bytes: usize) -> io::Result<Vec<Event>> {
        let mut events = Vec::new();
        let mut taken = 0;
        loop {
            let oldest = self
                .in_memory
                .first_key_value()
                .map(|(&(revision, _), _)| revision);
            let due = self
                .chunks
                .first_entry()
                .filter(|chunk| oldest.is_none_or(|oldest| chunk.key().0 <= oldest));
            if let Some(((_, offset), chunk)) = due.map(|chunk| chunk.remove_entry()) {
                self.read_chunk(offset, chunk).await?;
            } else if (taken < bytes || oldest == events.last().map(revision_of))
                && let Some((_, event)) = self.in_memory.pop_first()
            {
                taken += event.encoded_len();
                events.push(event);
            } else {
                return Ok(events);
            }
        }
    }

    fn insert(&mut self, events: Vec<Event>) {
        for event in events {
            self.in_memory
                .insert((revision_of(&event), self.next_number), event);
            self.next_number += 1;
        }
    }

    async fn write_run(&mut self, directory: PathBuf) -> io::Result<()> {
        let file = self.file.clone();
        let mut end = self.file_bytes;
        let events = std::mem::take(&mut self.in_memory);
        let chunk_bytes = self.run_bytes / CHUNKS_PER_RUN;
        let write = move || {
            let file = file.map_or_else(|| tempfile::tempfile_in(directory).map(Arc::new), Ok)?;
            let mut chunks = Vec::new();
            for events in batches(events.into_values(), chunk_bytes) {
                let first = events.first().map_or(0, revision_of);
                let data = Relayed {
                    events,
                    ..Relayed::default()
                }
                .encode_to_vec();
                file.write_all_at(&data, end)?;
                chunks.push((
                    (first, end),
                    Chunk {
                        bytes: data.len(),
                        checksum: crc32c::crc32c(&data),
                    },
                ));
                end += data.len() as u64;
            }
            Ok::<_, io::Error>((file, end, chunks))
        };
        let (file, end, chunks) = self
            .workers
            .blocking(write)
            .await
            .map_err(io::Error::other)??;
        self.file = Some(file);
        self.file_bytes = end;
        self.pushed_bytes = 0;
        self.chunks.extend(chunks);
        Ok(())
    }

    async fn read_chunk(&mut self, offset: u64, chunk: Chunk) -> io::Result<()> {
        let file = self.file.clone().ok_or(io::ErrorKind::NotFound)?;
        let read = move || {
            let mut data = vec![0; chunk.bytes];
            file.read_exact_at(&mut data, offset)?;
            if crc32c::crc32c(&data) != chunk.checksum {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the disk has returned damaged data",
                ));
            }
            Relayed::decode(Bytes::from(data)).map_err(io::Error::other)
        };
        let chunk = self
            .workers
            .blocking(read)
            .await
            .map_err(io::Error::other)??;
        self.insert(chunk.events);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom as _;
    use rand::{Rng as _, SeedableRng as _};
    use stentor_proto::mvccpb::KeyValue;

    use super::*;

    fn spool(directory: &tempfile::TempDir) -> Spool {
        Spool {
            run_bytes: 64 << 10,
            ..Spool::new(Workers::Tasks, Some(directory.path().to_owned()))
        }
    }

    fn changes(mod_revision: i64, count: i64) -> Vec<Event> {
        let pair = |n| KeyValue {
            key: format!("{n}").into(),
            mod_revision,
            ..KeyValue::default()
        };
        (0..count)
            .map(|n| Event {
                kv: Some(pair(n)),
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
