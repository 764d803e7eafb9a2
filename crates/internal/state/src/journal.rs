//! How far a store has applied a *journal*: a log in an external database, which takes the place of Raft. The record
//! changes atomically with the entries of each row, so the store can be compared with the journal after any crash.

use stentor_mvcc::Error;
use stentor_mvcc::engine::Engine;
use stentor_proto::storagepb::JournalCursor;

use crate::tables::{ApplyGroup, load_record};
use crate::{ApplyResponse, StateView};

/// Key of the record. Snapshots for members contain it, but backups don't.
pub(crate) const KEY: &[u8] = b"journal";

/// Returns the cursor of the store in an engine, if it has applied a row of a journal.
///
/// # Errors
/// Fails if the storage engine fails, or if the record can't be read.
pub fn journal_cursor(engine: &dyn Engine) -> Result<Option<JournalCursor>, Error> {
    load_record(engine, KEY)
}

impl StateView {
    /// Returns the cursor, if the store has applied a row of a journal.
    pub fn journal_cursor(&self) -> Option<JournalCursor> {
        self.tables().journal
    }
}

/// Records the end of a row.
pub(crate) fn advance(group: &mut ApplyGroup<'_>, cursor: JournalCursor) -> ApplyResponse {
    group.extension.journal = Some(cursor);
    group.put_record(KEY, prost::Message::encode_to_vec(&cursor));
    ApplyResponse::NoOp
}
