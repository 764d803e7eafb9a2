//! Begins the lineage of a member that was restored, forced to continue alone, or salvaged.

use stentor_proto::storagepb::{BeginLineage, log_entry::Op};
use stentor_state::{Store, View};
use tracing::warn;

use crate::effects::{Effect, Subscriber};
use crate::environment::Environment;

/// Returns the operation that begins the lineage which a store [awaits](View::awaits_lineage), if any.
pub(crate) fn awaited_lineage(view: &View, environment: &Environment) -> Option<Op> {
    view.awaits_lineage().then(|| {
        let fork = view.fork();
        let needs_bump = view.lineage().needs_bump || fork.is_some_and(|fork| fork.needs_bump);
        Op::BeginLineage(BeginLineage {
            id: fork.map_or_else(|| new_lineage_id(environment), |fork| fork.id),
            bump_unix_ms: needs_bump.then(|| (environment.wall_unix_ms)()),
            is_fork: fork.is_some(),
            parent: 0,
        })
    })
}

/// Logs whether authentication is on after a recovery, since lost writes may have changed it.
pub(crate) struct AccessNotice;

impl Subscriber for AccessNotice {
    fn notify(&self, effect: Effect<'_>, store: &Store) {
        if matches!(effect, Effect::LineageBegun) {
            let state = if store.view().auth().is_enabled() {
                "on"
            } else {
                "OFF"
            };
            warn!(
                help = "if writes were lost, repeat the recent changes of users, passwords and permissions",
                "the cluster continues after a recovery, and authentication is {state}"
            );
        }
    }
}

/// Returns an id for a new lineage.
pub(crate) fn new_lineage_id(environment: &Environment) -> u64 {
    (environment.random)().max(1)
}
