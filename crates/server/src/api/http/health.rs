//! The health checks behind /health, /livez and /readyz.

use std::fmt::Write as _;
use std::time::Duration;

use stentor_node::Consistency;
use stentor_state::AlarmKind;

use super::probe::Probe;

/// Maximum time for the read of a health check. A slower one counts as failed, since the caller would have given up.
const READ_TIME: Duration = Duration::from_secs(5);

/// Health check. The names are the ones that etcd uses.
#[derive(Clone, Copy)]
pub(super) enum Check {
    /// Checks only whether the process works, although it has the name of etcd's read check. Restarting a member
    /// because of a slow read would make an outage worse.
    Alive,
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

/// Checks of /livez.
pub(super) const LIVE: &[Check] = &[Check::Alive];
/// Checks of /readyz.
pub(super) const READY: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
];

impl Check {
    pub(super) fn name(self) -> &'static str {
        match self {
            Check::Alive | Check::SerializableRead => "serializable_read",
            Check::DataCorruption => "data_corruption",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, probe: &dyn Probe) -> Result<(), String> {
        match self {
            Check::Alive => probe.alive(),
            Check::DataCorruption if probe.alarms().contains(&AlarmKind::Corrupt) => {
                Err("alarm activated: CORRUPT".into())
            }
            Check::NonLearner if probe.is_learner() => Err("the member is a learner".into()),
            Check::DataCorruption | Check::NonLearner => Ok(()),
            Check::SerializableRead => read(probe, Consistency::Serializable).await,
            Check::LinearizableRead => read(probe, Consistency::Linearizable).await,
        }
    }
}

/// Runs the checks. Returns whether all of them passed, and a report with one line for each.
pub(super) async fn run(probe: &dyn Probe, checks: &[Check]) -> (bool, String) {
    let mut passed = true;
    let mut lines = String::new();
    for check in checks {
        let name = check.name();
        let _ = match check.run(probe).await {
            Ok(()) => writeln!(lines, "[+]{name} ok"),
            Err(why) => {
                passed = false;
                writeln!(lines, "[-]{name} failed: {}", why.replace('\n', " "))
            }
        };
    }
    (passed, lines)
}

/// Runs the checks of /health: no active alarms except for the excluded ones, a known leader, and a read. A
/// serializable read needs only this member, so no leader is required.
pub(super) async fn health(
    probe: &dyn Probe,
    exclude: &[&str],
    consistency: Consistency,
) -> Result<(), String> {
    let mut alarms = probe
        .alarms()
        .into_iter()
        .map(|alarm| alarm.to_wire().as_str_name());
    if let Some(alarm) = alarms.find(|alarm| !exclude.contains(alarm)) {
        return Err(format!("ALARM {alarm}"));
    }
    if consistency == Consistency::Linearizable && !probe.has_leader() {
        return Err("RAFT NO LEADER".into());
    }
    read(probe, consistency)
        .await
        .map_err(|why| format!("RANGE ERROR:{why}"))
}

async fn read(probe: &dyn Probe, consistency: Consistency) -> Result<(), String> {
    match tokio::time::timeout(READ_TIME, probe.read(consistency)).await {
        Ok(result) => result,
        Err(_) => Err(format!("no response within {} s", READ_TIME.as_secs())),
    }
}
