//! Keeps members of different lineages apart, and tells a member that the others refuse it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::Lineage;
use stentor_proto::storagepb::{ForkedMember, Rivals};
use stentor_state::StateView;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tracing::{error, warn};

use super::rivals;
use crate::local_state::{LineageStatus, LocalState};
use crate::replication::calls::describe_lineage;

/// Message for a member of another lineage.
const FOREIGN: &str = "stentor: the members belong to different lineages";

/// Message for a member that was left behind by `--force-new-cluster` or a salvage.
const SUPERSEDED: &str = "stentor: the receiver has begun a new lineage without this member";

/// Minimum interval between two log lines about the same member.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Advice for the operator, since a member can't know which data is wanted.
const HELP: &str = "a member was restored from a backup, started with --force-new-cluster, or has the data directory of \
    another cluster; or members without their data have begun a new, empty cluster. No data was changed. Delete no data \
    directory, and first find out which members have the data that you want. If most do, stop each of the others, move \
    its data directory away, and start it with all members in --initial-cluster: it then copies the data, unless it was \
    removed. If only a minority does, stop ALL members, start one of that minority once with --force-new-cluster, move \
    the data directories of the others away, and add them again (`stentorctl member add`). To go back to a backup, stop \
    ALL members and restore the same file on each";

/// Checks that the lineage which member `from` has sent is compatible with that of the store `view`.
///
/// # Errors
/// Returns the status with which it is refused.
pub(crate) fn check(
    view: &StateView,
    from: u64,
    their_lineage: Option<Lineage>,
) -> Result<(), Status> {
    if is_shared(
        describe_lineage(view, from),
        their_lineage.unwrap_or_default(),
    ) {
        return Ok(());
    }

    let reason = if view.members().is_removed(from) {
        SUPERSEDED
    } else {
        FOREIGN
    };
    Err(Status::failed_precondition(reason))
}

/// Returns whether two lineages are equal, or one directly continues the other. Id 0 means that a member has
/// none yet.
fn is_shared(a: Lineage, b: Lineage) -> bool {
    match (a.id, b.id) {
        (0, 0) => true,
        (0, _) => may_follow(a, b),
        (_, 0) => may_follow(b, a),
        _ => a.id == b.id || a.parent == b.id || b.parent == a.id,
    }
}

/// Returns whether a `new` member, which hasn't applied its first entry yet, may join the lineage of an `old` one.
///
/// It may, unless it is a restored member that its peer already knows. A member stores its lineage before it announces
/// itself, so such a member was restored a second time, with the same ids as before.
fn may_follow(new: Lineage, old: Lineage) -> bool {
    !(new.is_restored && old.knows_receiver)
}

/// Returns the record of a rival, if `status` says that the member `peer` continues without this one.
pub(super) fn forked_member(local: &LocalState, peer: u64, status: &Status) -> Option<Rivals> {
    let forked = ForkedMember {
        member_id: peer,
        index: local.progress.committed().max(local.view().applied().index),
    };
    (status.message() == SUPERSEDED).then_some(Rivals {
        forked: Some(forked),
        earlier: None,
    })
}

/// The peers that refuse this member, and the [rivals] of its cluster. Only responses on outgoing connections count as
/// refusals, since anybody can connect to this member.
pub(super) struct Refusals {
    /// A refusal lasts until the other member accepts this one, even if it becomes unreachable. The refusal of a forked
    /// member also ends when the log shows that the member has rejoined.
    by_member: Mutex<BTreeMap<u64, LineageRefusal>>,
    /// Includes records that no longer apply.
    rivals: watch::Sender<Rivals>,
}

struct LineageRefusal {
    /// Set if the member continues without this one.
    forked: Option<Rivals>,
    logged_at: Instant,
}

impl Refusals {
    /// Begins with the rivals that an earlier run has stored.
    pub(super) fn new(local: &LocalState) -> Refusals {
        let refusals = Refusals {
            by_member: Mutex::default(),
            rivals: watch::Sender::new(local.identity.rivals.unwrap_or_default()),
        };
        refusals.log_rivals(local);
        refusals
    }

    /// Returns the rivals that keep this member from serving, if there are any.
    pub(super) fn rivals(&self, local: &LocalState) -> Option<Rivals> {
        let known = *self.rivals.borrow();
        Some(rivals::in_force(known, local.id(), local.view().members()))
            .filter(|rivals| *rivals != Rivals::default())
    }

    /// Adds those of the `heard` rivals that apply to this member, and returns whether any is new.
    pub(super) fn add_rivals(&self, local: &LocalState, heard: Rivals) -> bool {
        let view = local.view();
        let in_force = |rivals| rivals::in_force(rivals, local.id(), view.members());
        let heard = in_force(heard);

        let is_news = self.rivals.send_if_modified(|known| {
            let old = in_force(*known);
            *known = Rivals {
                forked: old.forked.or(heard.forked),
                earlier: old.earlier.or(heard.earlier),
            };
            *known != old
        });
        if is_news {
            self.update(local);
        }
        is_news
    }

    /// Returns once a rival is added. Cancel safe.
    pub(super) async fn rivals_changed(&self) {
        // This can't fail, since `self` keeps the sender.
        let _ = self.rivals.subscribe().changed().await;
    }

    pub(super) fn log_rivals(&self, local: &LocalState) {
        let rivals = self.rivals(local).unwrap_or_default();
        if let Some((reason, help)) = rivals::explain(rivals, |id| local.name_of(id)) {
            error!(help, "not serving clients, because {reason}");
        }
    }

    /// Records that the link to a member has failed with `status`, which may be a refusal.
    pub(super) fn failed(&self, local: &LocalState, peer: u64, status: &Status) {
        let reason = status.message();
        if ![FOREIGN, SUPERSEDED, EtcdError::ClusterIDMismatch.text()].contains(&reason) {
            return;
        }

        let was_refused = local.lineage_status.borrow().is_refused;
        let is_log_due = self.record(peer, forked_member(local, peer, status));
        self.update(local);

        let name = local.name_of(peer);
        let is_refused = local.lineage_status.borrow().is_refused;
        if is_refused && (is_log_due || !was_refused) {
            error!(
                reason,
                help = HELP,
                "not serving clients, because {name} has the data of another lineage"
            );
        } else if is_log_due {
            warn!(
                reason,
                help = HELP,
                "continuing without {name}, which has the data of another lineage"
            );
        }
    }

    /// Records a refusal, and returns whether a log line about that member is due.
    fn record(&self, peer: u64, forked: Option<Rivals>) -> bool {
        let now = Instant::now();
        let mut by_member = self.by_member.lock();

        if let Some(last) = by_member.get_mut(&peer)
            && now < last.logged_at + LOG_INTERVAL
        {
            last.forked = forked;
            return false;
        }

        let refusal = LineageRefusal {
            forked,
            logged_at: now,
        };
        by_member.insert(peer, refusal);
        true
    }

    /// Records that a member has accepted this one.
    pub(super) fn accepted(&self, local: &LocalState, peer: u64) {
        self.by_member.lock().remove(&peer);
        self.update(local);
    }

    /// Recomputes and publishes whether this member may serve clients.
    pub(super) fn update(&self, local: &LocalState) {
        // The view is taken under the lock, so that an older state never overwrites a newer one.
        let by_member = self.by_member.lock();
        let view = local.view();

        let is_in_force = |forked| rivals::in_force(forked, local.id(), view.members()) == forked;
        let refuses = |id: &u64| {
            let refusal = by_member.get(id);
            refusal.is_some_and(|refusal| refusal.forked.is_none_or(is_in_force))
        };

        let voters = view.members().voters().count();
        let accepting = view.members().voters().filter(|id| !refuses(id)).count();
        // The first condition exempts an empty list of voters, where nobody refuses this member.
        let lacks_majority = accepting < voters && accepting <= voters / 2;
        let is_superseded = by_member
            .values()
            .any(|refusal| refusal.forked.is_some_and(is_in_force));

        let new_status = LineageStatus {
            has_begun: view.lineage().id != 0,
            is_awaited: view.awaits_lineage(),
            is_refused: is_superseded || lacks_majority || self.rivals(local).is_some(),
        };
        local
            .lineage_status
            .send_if_modified(|status| std::mem::replace(status, new_status) != new_status);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_that_lag_may_have_another_lineage() {
        let of = |id, parent| Lineage {
            id,
            parent,
            ..Lineage::default()
        };
        let restored = |id, knows_receiver| Lineage {
            id,
            parent: 0,
            is_restored: true,
            knows_receiver,
        };

        for (a, b, expected) in [
            (of(1, 0), of(1, 0), true),
            (of(1, 0), of(2, 0), false),
            (of(0, 0), of(2, 0), true),
            (of(1, 0), of(2, 1), true),
            (of(2, 1), of(3, 1), false),
            (restored(0, false), restored(0, false), true),
            (restored(0, false), restored(1, false), true),
            (restored(0, false), restored(1, true), false),
            // A member that is being repaired has no data.
            (of(0, 0), restored(1, true), true),
        ] {
            assert_eq!(
                [is_shared(a, b), is_shared(b, a)],
                [expected; 2],
                "{a:?}, {b:?}"
            );
        }
    }
}
