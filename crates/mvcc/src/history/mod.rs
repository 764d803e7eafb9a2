//! The changes of a store in order: reads them by time, keeps compacted ones, and shows what fills the store.
//!
//! - A [`Timeline`] reads history: it finds the revision of a time, the versions of a key, differences, and texts.
//! - An [`Archive`] copies compacted history to an engine of its own, so that timelines reach further back.
//! - [`usage()`] measures prefixes.
//!
//! None of this runs during a write. Methods block while they read from disk, and the current time is an argument.
//!
//! ```
//! use stentor_mvcc::history::Timeline;
//! use stentor_mvcc::{Responses, Store, engine::memory::MemoryEngine};
//! use stentor_proto::KeyInterval;
//! use stentor_proto::etcdserverpb::PutRequest;
//!
//! let store = Store::open(MemoryEngine::default(), Default::default())?;
//! for (unix_ms, value) in [(1_000, "good"), (9_000, "broken")] {
//!     store.write(|group| {
//!         group.begin(unix_ms, Responses::Dropped);
//!         group.put(&PutRequest { key: "/app/config".into(), value: value.into(), ..Default::default() })
//!     })?;
//! }
//! let view = store.view();
//! let timeline = Timeline::new(&view);
//! let before = timeline.revision_at(5_000, &[])?.revision;
//! let page = timeline.range(&KeyInterval::prefix("/app/"), before, 100)?;
//! assert_eq!(page.items[0].pair()?.value, "good");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod archive;
mod archive_format;
mod error;
mod page;
mod stamp;
mod timeline;
mod tree;
mod usage;

pub use archive::{
    Archive, ArchiveDisk, ArchiveError, ArchiveStep, ArchiveView, Archived, MemoryDisk, Retention,
    SetAsideReason, Space,
};
pub use error::Error;
pub use page::{PAGE_BYTES, Page};
pub use stamp::Stamp;
pub use stentor_proto::storagepb::ClockJump;
pub use timeline::{
    CLOCK_TOLERANCE_MS, Difference, Match, Resolved, Search, Searched, Timeline, TimelineChange,
    TreeEntry,
};
pub use usage::{Breakdown, Figure, KeyspaceUsage, Precision, usage, watched};
