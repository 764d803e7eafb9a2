//! Counts the situations reached by the runs.

use std::collections::BTreeMap;

use stentor_raft::InvalidMessage;

/// Situations to reach.
const SITUATIONS: [&str; 60] = [
    "heartbeat answered during a write",
    "crash during a write",
    "change of leader during a write",
    "commit ahead of the leader's disk",
    "purge during a read",
    "election",
    "leader changed",
    "entry applied",
    "several entries committed at once",
    "conflicting entries truncated",
    "snapshot sent",
    "snapshot lost",
    "snapshot installed",
    "snapshot not needed",
    "received store adopted at a restart",
    "received store dropped at a restart",
    "process crash",
    "power loss",
    "crash after an output",
    "crash before a message",
    "crash before entries",
    "crash before a read response",
    "crash before a role change",
    "crash before an installation",
    "failed append lost",
    "failed append kept",
    "failed opening",
    "disk failure",
    "stalled log",
    "stalled log resumed",
    "restart replays entries",
    "purge",
    "pause",
    "split",
    "member receives nothing",
    "member sends nothing",
    "message lost",
    "message repeated",
    "message blocked",
    "proposal acknowledged",
    "proposal of a leader",
    "proposal forwarded",
    "proposal lost",
    "refused: no leader",
    "refused: too many entries",
    "learner added",
    "voter added",
    "learner promoted",
    "voter removed",
    "learner removed",
    "leader removed",
    "two changes proposed at once",
    "change without effect",
    "transfer",
    "read repeated",
    "read with a witness",
    "commit notice",
    "read served by a leader",
    "read served by a follower",
    "voter added to a sole one",
];

/// Counters by name.
#[derive(Debug, Default)]
pub(crate) struct Reached(BTreeMap<&'static str, u64>);

impl Reached {
    pub(crate) fn count(&mut self, what: &'static str) {
        self.add_many(what, 1);
    }

    pub(crate) fn add_many(&mut self, what: &'static str, times: u64) {
        assert!(
            SITUATIONS.contains(&what),
            "{what} is not listed in SITUATIONS"
        );
        if times > 0 {
            *self.0.entry(what).or_default() += times;
        }
    }

    pub(crate) fn count_if(&mut self, what: &'static str, is_so: bool) {
        if is_so {
            self.count(what);
        }
    }

    pub(crate) fn add(&mut self, other: &Reached) {
        other
            .0
            .iter()
            .for_each(|(what, times)| self.add_many(what, *times));
    }

    pub(crate) fn missed(&self) -> Vec<&'static str> {
        SITUATIONS
            .into_iter()
            .filter(|what| !self.0.contains_key(what))
            .collect()
    }
}

/// Counts of forged messages by outcome.
#[derive(Debug, Default)]
pub(crate) struct Attacks {
    /// Forged messages that are indistinguishable from valid ones.
    pub accepted: u64,
    pub rejected: BTreeMap<&'static str, u64>,
}

impl Attacks {
    /// Counts a forged message. Ignores messages to members that are not running.
    pub(crate) fn count(&mut self, result: Option<Result<(), InvalidMessage>>) {
        match result {
            Some(Ok(())) => self.accepted += 1,
            Some(Err(invalid)) => *self.rejected.entry(invalid.name()).or_default() += 1,
            None => {}
        }
    }

    pub(crate) fn add(&mut self, other: &Attacks) {
        self.accepted += other.accepted;
        for (reason, times) in &other.rejected {
            *self.rejected.entry(reason).or_default() += times;
        }
    }

    /// Panics unless some messages were accepted, and some were rejected for each of these reasons.
    pub(crate) fn assert_reached(&self, reasons: &[InvalidMessage]) {
        let missed: Vec<_> = reasons
            .iter()
            .filter(|reason| !self.rejected.contains_key(reason.name()))
            .collect();
        assert!(
            self.accepted > 0 && missed.is_empty(),
            "never rejected for {missed:?}: {self:?}"
        );
    }
}
