//! Records of the store outside of history.

use bytes::Bytes;
use prost::Message;
use stentor_proto::Revision;
use stentor_proto::storagepb::{Compaction, Progress};

use crate::checksum::Sums;
use crate::engine::{Engine, Family, Read};
use crate::{Error, LogPosition};

pub(crate) const PROGRESS: &[u8] = b"progress";
pub(crate) const COMPACTION: &[u8] = b"compaction";
/// Present while a snapshot is being restored. Until it is removed, the engine contains no valid store.
pub(crate) const RESTORING: &[u8] = b"restoring";
/// Present while history may have records beyond the store's revision; see [`crate::store::unfinished`].
pub(crate) const UNFINISHED: &[u8] = b"unfinished";
/// The two records of [`crate::discarded::Discarded`].
pub(crate) const DISCARDED: &[u8] = b"discarded";
pub(crate) const DISCARDED_DELETES: &[u8] = b"discarded/deletes";
/// Start of the keys under which a snapshot has [files of tombstones](crate::discarded::transfer).
pub(crate) const DISCARDED_FILE_PREFIX: &[u8] = b"discarded/file/";

/// The keys of all records that belong to the store, and not to an extension.
pub(crate) const OWN: [&[u8]; 6] = [
    PROGRESS,
    COMPACTION,
    RESTORING,
    UNFINISHED,
    DISCARDED,
    DISCARDED_DELETES,
];

/// Returns whether a record in [`Family::Meta`] belongs to the store, and not to an extension.
pub fn is_own(key: &[u8]) -> bool {
    OWN.contains(&key) || key.starts_with(DISCARDED_FILE_PREFIX)
}

fn decode<M: Message + Default>(bytes: Option<Bytes>, key: &[u8]) -> Result<Option<M>, Error> {
    bytes
        .map(M::decode)
        .transpose()
        .map_err(|e| Error::inconsistent(format!("record {}: {e}", key.escape_ascii())))
}

pub(crate) fn progress(engine: &dyn Engine) -> Result<Option<Progress>, Error> {
    decode(engine.get(Family::Meta, PROGRESS)?, PROGRESS)
}

/// Returns the progress as it would be after a crash.
pub(crate) fn persisted_progress(engine: &dyn Engine) -> Result<Option<Progress>, Error> {
    decode(engine.get_persisted(Family::Meta, PROGRESS)?, PROGRESS)
}

pub(crate) fn compaction(engine: &dyn Read) -> Result<Option<Compaction>, Error> {
    decode(engine.get(Family::Meta, COMPACTION)?, COMPACTION)
}

pub(crate) fn applied(progress: Progress) -> LogPosition {
    LogPosition {
        term: progress.applied_term,
        index: progress.applied_index,
    }
}

pub(crate) fn encode_progress(
    revision: Revision,
    logical_bytes: u64,
    applied: LogPosition,
    latest_unix_ms: u64,
    sums: Sums,
) -> Vec<u8> {
    let LogPosition { term, index } = applied;
    Progress {
        applied_index: index,
        applied_term: term,
        revision: revision.get(),
        logical_bytes,
        latest_unix_ms,
        history_sum: sums.history,
        extension_sum: sums.extension,
    }
    .encode_to_vec()
}

pub(crate) fn encode_compaction(
    revision: Revision,
    finished: Revision,
    begun: Revision,
) -> Vec<u8> {
    Compaction {
        revision: revision.get(),
        finished: finished.get(),
        begun: begun.get(),
    }
    .encode_to_vec()
}
