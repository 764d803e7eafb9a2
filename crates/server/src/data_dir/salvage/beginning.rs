//! Finds out from a damaged store whether its cluster began empty, if the file `identity` doesn't say.

use stentor_mvcc::Error;
use stentor_mvcc::internal::import::records;
use stentor_proto::Revision;
use stentor_state::StateStore;

use super::CandidateStore;
use crate::data_dir::member_file;

/// Returns whether the cluster began empty, or `None` if the stores don't show that. `mended` has the readable records
/// of the damaged store, and `rebuilt` is the result of replaying its log on an empty store.
pub(super) fn began_empty(
    mended: &CandidateStore,
    rebuilt: &StateStore,
) -> Result<Option<bool>, Error> {
    let recorded = member_file::began_empty(&mended.store.view());
    if recorded == Some(false) || has_other_history(&mended.store, rebuilt)? {
        return Ok(Some(false));
    }

    // A record that says otherwise may be among the lost ones.
    let has_all_records = mended
        .losses
        .as_ref()
        .is_some_and(|losses| !losses.has_lost_records);
    Ok(recorded.filter(|_| has_all_records))
}

/// Returns whether `mended` has changed a key in a revision in which `rebuilt` hasn't.
fn has_other_history(mended: &StateStore, rebuilt: &StateStore) -> Result<bool, Error> {
    // A salvage reclaims no space, so the index still has the changes that the log has compacted.
    let rebuilt = rebuilt.view();
    let engine = mended.engine();

    for record in records(&*engine, Revision::FIRST.into(), rebuilt.revision())? {
        let record = record?;
        let revision = record.id.revision;
        let change = rebuilt.index().change_at(record.key(), revision);
        if change.is_none_or(|change| change.id.revision != revision) {
            return Ok(true);
        }
    }
    Ok(false)
}
