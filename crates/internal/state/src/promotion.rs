//! Promotion of a relay, after which it continues the history of the source by itself.
//!
//! Each step is a log entry, so the log decides between members that complete, abort or discard at the same time. A
//! step that doesn't fit the current phase has no effect.
//!
//! | step | from | to |
//! |---|---|---|
//! | `Begin` | `Relaying` | `Promoting` |
//! | `Complete` | `Promoting`; if forced, `Relaying` or `Aborting` | `Promoted` |
//! | `Abort` | `Promoting` | `Aborting` |
//! | `Resume` | `Aborting` | `Relaying` |
//! | `Discard` | `Relaying` | `Outdated` |
//!
//! The fenced source still renews leases, so these are *inherited*: they don't expire until the step `Release` or
//! `Detach`.

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message as _;
use stentor_mvcc::engine::Engine;
use stentor_mvcc::{Error, LeaseId};
use stentor_proto::Revision;
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_proto::storagepb::promotion_step::Step;
use stentor_proto::storagepb::{LeaseRecord, PromotionRecord, PromotionStep, Takeover};

use crate::tables::{Group, load_record};
use crate::{Answer, Auth, lease, lineage, relayed};

/// Key of the record. It is missing until the first step.
pub(crate) const KEY: &[u8] = b"promotion";

pub(crate) fn load(engine: &dyn Engine) -> Result<PromotionRecord, Error> {
    Ok(load_record(engine, KEY)?.unwrap_or_default())
}

/// Returns whether the store in an engine has taken over from another cluster, and no longer needs it for its leases.
///
/// # Errors
/// Fails if the storage engine fails, or if a record can't be read.
pub fn is_detached(engine: &dyn Engine) -> Result<bool, Error> {
    Ok(load(engine)?.phase() == Phase::Promoted && lease::load(engine)?.inherited().len() == 0)
}

/// Applies a step. The answer has the state afterwards.
pub(crate) fn apply(group: &mut Group<'_>, step: &PromotionStep) -> Result<Answer, Error> {
    match &step.step {
        Some(Step::Release(leases)) => lease::release(group, &leases.ids),
        Some(Step::Detach(_)) => lease::detach(group),
        Some(step) if group.extension.is_relay => {
            if let Some(next) = advance(group, step)? {
                group.extension.promotion = next;
                group.put_record(KEY, next.encode_to_vec());
            }
        }
        _ => {}
    }
    Ok(Answer::Promotion(group.extension.promotion))
}

/// Returns the next state, or `None` if the step has no effect.
fn advance(group: &mut Group<'_>, step: &Step) -> Result<Option<PromotionRecord>, Error> {
    let current = group.extension.promotion;
    let enter = |phase: Phase, fence_id| Some(PromotionRecord { phase: phase.into(), fence_id, ..current });
    Ok(match (current.phase(), step) {
        (Phase::Relaying, &Step::Begin(id)) if id != 0 && id != current.fence_id => enter(Phase::Promoting, id),
        (Phase::Promoting, &Step::Abort(id)) if id == current.fence_id => enter(Phase::Aborting, id),
        (Phase::Aborting, &Step::Resume(id)) if id == current.fence_id => enter(Phase::Relaying, id),
        (Phase::Relaying, Step::Discard(_)) => enter(Phase::Outdated, current.fence_id),
        (Phase::Promoting, Step::Complete(takeover))
            if takeover.fence_id == current.fence_id && takeover.revision == group.revision().get() =>
        {
            complete(group, takeover)?
        }
        (Phase::Relaying | Phase::Aborting, Step::Complete(takeover)) if takeover.fence_id == 0 => {
            complete(group, takeover)?
        }
        _ => None,
    })
}

/// Imports leases, users and roles. Returns `None` if the copy is incomplete, or a user or role is invalid.
fn complete(group: &mut Group<'_>, takeover: &Takeover) -> Result<Option<PromotionRecord>, Error> {
    let (Some(floor), Some(auth)) = (group.compacted(), Auth::imported(takeover)) else { return Ok(None) };
    let last = group.revision();
    let is_forced = takeover.fence_id == 0;
    if is_forced {
        // Clients may have seen revisions of the source that were not copied.
        lineage::begin_next(group, takeover.lineage_id, takeover.unix_ms)?;
    } else if floor > Revision::FIRST {
        // The oldest revision may come from a list, which lacks deletions. Watchers must not start there. If it is the
        // newest one as well, this adds an empty revision.
        group.copy_changes(&[], floor.next())?;
        group.compact(floor.next().get())?;
    }
    for (key, value) in auth.records() {
        group.put_record(key, value);
    }
    group.extension.auth = Arc::new(auth);
    for record in &takeover.leases {
        lease::import(group, record, !is_forced);
    }
    // From now on, the lease of each key must exist.
    let attached = group.attachments().iter().map(|(_, id)| id);
    let unknown: BTreeSet<_> =
        attached.filter(|id| group.extension.leases.get(*id).is_none()).map(LeaseId::get).collect();
    for id in unknown {
        let record = LeaseRecord { id, ttl_seconds: takeover.unknown_ttl_seconds, ..LeaseRecord::default() };
        lease::import(group, &record, false);
    }
    group.extension.is_relay = false;
    group.delete_record(relayed::KEY);
    Ok(Some(PromotionRecord {
        phase: Phase::Promoted.into(),
        fence_id: takeover.fence_id,
        revision: last.get(),
        source_term: takeover.source_term,
        lineage_revision: if is_forced { group.revision().get() } else { 0 },
    }))
}
