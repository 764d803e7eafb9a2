//! The health checks behind /health, /livez and /readyz.

use std::fmt::Write as _;
use std::time::Duration;

use stentor_node::Consistency;
use stentor_state::AlarmKind;

use super::probe::Probe;

/// Timeout for the read of a health check. A slower read counts as failed, since the caller would have given up.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Health check. The names are the ones that etcd uses.
#[derive(Clone, Copy)]
pub(super) enum HealthCheck {
    /// Checks only whether the process works, although it has the name of etcd's read check. Restarting a member
    /// because of a slow read would make an outage worse.
    Alive,
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

/// Checks of /livez.
pub(super) const LIVE: &[HealthCheck] = &[HealthCheck::Alive];
/// Checks of /readyz.
pub(super) const READY: &[HealthCheck] = &[
    HealthCheck::DataCorruption,
    HealthCheck::SerializableRead,
    HealthCheck::LinearizableRead,
    HealthCheck::NonLearner,
];

impl HealthCheck {
    pub(super) fn name(self) -> &'static str {
        match self {
            HealthCheck::Alive | HealthCheck::SerializableRead => "serializable_read",
            HealthCheck::DataCorruption => "data_corruption",
            HealthCheck::LinearizableRead => "linearizable_read",
            HealthCheck::NonLearner => "non_learner",
        }
    }

    async fn run(self, probe: &dyn Probe) -> Result<(), String> {
        match self {
            HealthCheck::Alive => probe.alive(),
            HealthCheck::DataCorruption if probe.alarms().contains(&AlarmKind::Corrupt) => {
                Err("alarm activated: CORRUPT".into())
            }
            HealthCheck::NonLearner if probe.is_learner() => Err("the member is a learner".into()),
            HealthCheck::DataCorruption | HealthCheck::NonLearner => Ok(()),
            HealthCheck::SerializableRead => read(probe, Consistency::Serializable).await,
            HealthCheck::LinearizableRead => read(probe, Consistency::Linearizable).await,
        }
    }
}

/// Runs the checks. Returns whether all of them passed, and a report with one line for each.
pub(super) async fn run(probe: &dyn Probe, checks: &[HealthCheck]) -> (bool, String) {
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
    for alarm in probe.alarms() {
        let name = alarm.to_wire().as_str_name();
        if !exclude.contains(&name) {
            return Err(format!("ALARM {name}"));
        }
    }

    if consistency == Consistency::Linearizable && !probe.has_leader() {
        return Err("RAFT NO LEADER".into());
    }

    read(probe, consistency)
        .await
        .map_err(|why| format!("RANGE ERROR:{why}"))
}

async fn read(probe: &dyn Probe, consistency: Consistency) -> Result<(), String> {
    match tokio::time::timeout(READ_TIMEOUT, probe.read(consistency)).await {
        Ok(result) => result,
        Err(_) => Err(format!("no response within {} s", READ_TIMEOUT.as_secs())),
    }
}
