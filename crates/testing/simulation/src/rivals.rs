//! Checks that two clusters don't serve for one.
//!
//! The first member of a grown cluster has flags that name only itself. If it loses its disk while no other member
//! reaches it, it can't help creating a second cluster, a *rival*. The rival must stop serving once they do.

use std::time::Duration;

use crate::world::{SimulatedHost, WorldState};

/// Time without faults after which the real cluster must have stopped a rival. A connection that has lost a packet stays
/// silent for 8 s, and the rest is for an election.
const STOP_TIME: Duration = Duration::from_secs(15);

/// Fails a run in which a rival serves beside the real cluster for longer than the faults explain.
#[derive(Default)]
pub(crate) struct RivalChecker {
    both_serve_since: Option<Duration>,
}

impl RivalChecker {
    /// Call this after each step.
    ///
    /// # Errors
    /// Description of the violation.
    pub(crate) fn check(
        &mut self,
        state: &WorldState,
        has_faults: bool,
        now: Duration,
    ) -> Result<(), String> {
        let rival = state
            .hosts
            .iter()
            .position(SimulatedHost::has_serving_rival);
        let Some(rival) = rival.filter(|_| !has_faults && state.leader().is_some()) else {
            self.both_serve_since = None;
            return Ok(());
        };

        let since = *self.both_serve_since.get_or_insert(now);
        if now - since > STOP_TIME {
            return Err(format!(
                "two clusters serve for one: m{rival} has served an empty store beside the real one since {since:?}"
            ));
        }
        Ok(())
    }
}

impl SimulatedHost {
    fn has_serving_rival(&self) -> bool {
        let rival = self.rival.upgrade();
        rival.is_some_and(|rival| rival.leadership.watch().has_current_lineage())
    }

    pub(crate) fn has_stopped_rival(&self) -> bool {
        self.rival.strong_count() > 0 && !self.has_serving_rival()
    }
}
