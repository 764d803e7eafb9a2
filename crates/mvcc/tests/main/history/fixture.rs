//! A store with an archive and a clock that tests control.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{Engine, EngineError};
use stentor_mvcc::history::{
    Archive, ArchiveDisk, ArchiveError, ArchiveStep, Error, MemoryDisk, Page, Retention, Space,
    Timeline,
};
use stentor_mvcc::{Responses, Store};
use stentor_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use stentor_proto::{KeyInterval, Revision};

pub(crate) const UNLIMITED: Retention = Retention {
    age: Duration::MAX,
    quota_bytes: u64::MAX,
};

pub(crate) struct Fixture {
    pub(crate) store: Store,
    pub(crate) archive: Archive,
    pub(crate) archive_disk: TestDisk,
    pub(crate) now_ms: u64,
    /// The time at which the archive was created.
    opened_ms: u64,
    store_id: u64,
    store_disk: Disk,
    retention: Retention,
}

impl Fixture {
    pub(crate) fn new(retention: Retention) -> Fixture {
        let fixture = Fixture::before_first_step(retention);
        fixture.settle().unwrap();
        fixture
    }

    pub(crate) fn before_first_step(retention: Retention) -> Fixture {
        Fixture::open(Disk::new(), TestDisk::default(), retention, 1, 1_000_000)
    }

    fn open(
        store_disk: Disk,
        archive_disk: TestDisk,
        retention: Retention,
        store_id: u64,
        now_ms: u64,
    ) -> Fixture {
        let store =
            Store::open(MemoryEngine::open(&store_disk).unwrap(), Default::default()).unwrap();
        let archive = Archive::new(&store, Arc::new(archive_disk.clone()), retention).unwrap();
        Fixture {
            store,
            archive,
            archive_disk,
            now_ms,
            opened_ms: now_ms,
            store_id,
            store_disk,
            retention,
        }
    }

    /// Loses the archive's unsynced data, but none of the store's.
    pub(crate) fn crash_as(self, store_id: u64) -> Fixture {
        self.store.flush().unwrap();
        self.store_disk.crash();
        self.archive_disk.disk().crash();
        Fixture::open(
            self.store_disk,
            self.archive_disk,
            self.retention,
            store_id,
            self.now_ms,
        )
    }

    /// Starts again with this archive and the store of another fixture, which has the same id.
    pub(crate) fn with_store_of(self, other: Fixture) -> Fixture {
        Fixture {
            store: other.store,
            store_disk: other.store_disk,
            ..self
        }
        .crash_as(1)
    }

    pub(crate) fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Revision {
        let (key, value) = (
            Bytes::copy_from_slice(key.as_ref()),
            Bytes::copy_from_slice(value.as_ref()),
        );
        let put = PutRequest {
            key,
            value,
            ..Default::default()
        };
        self.write(|group| group.put(&put).map(drop))
    }

    pub(crate) fn delete(&self, range: &KeyInterval) -> Revision {
        let (key, range_end) = range.to_wire();
        self.write(|group| {
            group
                .delete_range(&DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv: false,
                })
                .map(drop)
        })
    }

    fn write(
        &self,
        write: impl FnOnce(&mut stentor_mvcc::Group<'_>) -> Result<(), stentor_mvcc::Error>,
    ) -> Revision {
        let written = self.store.write(|group| {
            group.begin(self.now_ms, Responses::Dropped);
            write(group).map(|()| group.revision())
        });
        written.unwrap()
    }

    pub(crate) fn step(&self) -> Result<ArchiveStep, ArchiveError> {
        self.archive.step(
            &self.store,
            self.store_id,
            Duration::from_millis(self.now_ms - self.opened_ms),
        )
    }

    /// Runs the archive until it is idle. Returns its size.
    pub(crate) fn settle(&self) -> Result<u64, ArchiveError> {
        loop {
            if let ArchiveStep::Idle { bytes, .. } = self.step()? {
                return Ok(bytes);
            }
        }
    }

    /// Lets time pass while the archive runs. Returns its size.
    pub(crate) fn pass(&mut self, ms: u64) -> u64 {
        self.settle().unwrap();
        self.now_ms += ms;
        self.settle().unwrap()
    }

    /// Compacts all history, archives it, and reclaims its space. Returns the size of the archive.
    pub(crate) fn compact(&self) -> u64 {
        self.store.compact(self.store.view().revision()).unwrap();
        let bytes = self.settle().unwrap();
        self.store.finish_compactions().unwrap();
        bytes
    }

    pub(crate) fn read<T>(
        &self,
        read: impl FnMut(&Timeline<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.archive.read(&self.store.view(), read)
    }

    pub(crate) fn oldest(&self) -> Revision {
        self.read(|timeline| timeline.oldest()).unwrap().revision
    }
}

pub(crate) fn revision(number: i64) -> Revision {
    Revision::new(number).unwrap()
}

/// Returns the items of all pages.
pub(crate) fn all<T, P>(
    first: P,
    page: impl Fn(P) -> Result<Page<T, P>, Error>,
) -> Result<Vec<T>, Error> {
    let mut items = Vec::new();
    let mut next = Some(first);
    while let Some(start) = next {
        let page = page(start)?;
        items.extend(page.items);
        next = page.next;
    }
    Ok(items)
}

/// A disk in memory whose free space can be set, and which counts the engines that are set aside.
#[derive(Clone, Default)]
pub(crate) struct TestDisk {
    memory: MemoryDisk,
    set_aside: Arc<Mutex<usize>>,
    space: Arc<Mutex<Space>>,
}

impl TestDisk {
    pub(crate) fn disk(&self) -> Disk {
        self.memory.disk()
    }

    pub(crate) fn count_set_aside(&self) -> usize {
        *self.set_aside.lock().unwrap()
    }

    pub(crate) fn set_space(&self, space: Space) {
        *self.space.lock().unwrap() = space;
    }
}

impl ArchiveDisk for TestDisk {
    fn open(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.memory.open()
    }

    fn exists(&self) -> bool {
        self.memory.exists()
    }

    fn set_aside(&self) -> Result<(), EngineError> {
        *self.set_aside.lock().unwrap() += 1;
        self.memory.set_aside()
    }

    fn remove_set_aside(&self) -> Result<(), EngineError> {
        *self.set_aside.lock().unwrap() = 0;
        self.memory.remove_set_aside()
    }

    fn remove(&self) -> Result<(), EngineError> {
        self.memory.remove()
    }

    fn space(&self) -> Space {
        *self.space.lock().unwrap()
    }
}
