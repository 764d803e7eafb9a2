//! Metrics of data comparisons between members, and of the resulting alarms.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use stentor_state::Alarm;

use super::Register as _;

type AlarmLabels = [(&'static str, String); 2];

/// Comparisons of the members by result, and active alarms.
#[derive(Debug)]
pub struct CorruptionMetrics {
    /// Comparisons in which all members were equal.
    pub equal: Counter,
    /// Comparisons in which some members could not be compared and the others were equal.
    pub incomplete: Counter,
    /// Comparisons that found a difference.
    pub different: Counter,
    /// Comparisons that failed on this member.
    pub failed: Counter,
    /// 1 if the data of this member is damaged.
    pub damaged: Gauge,
    /// 1 if this member differs from another one, and no majority agrees.
    pub disputed: Gauge,
    /// Time of the last repair of this member in seconds since 1970, or 0.
    pub last_repair: Gauge,
    /// Number of folders with writes that the cluster has lost.
    pub lost_writes: Gauge,
    alarms: Family<AlarmLabels, Gauge>,
}

impl CorruptionMetrics {
    pub(super) fn new(registry: &mut Registry) -> CorruptionMetrics {
        let damaged = registry.add(
            "stentor_data_damaged",
            "Whether this member has found its data damaged or outdated. May return to 0 before a repair ends",
        );
        let disputed = registry.add(
            "stentor_data_disputed",
            "Whether this member serves no keys because its data differs from that of another, and no majority agrees",
        );
        let last_repair = registry.add(
            "stentor_last_repair_timestamp_seconds",
            "Time at which this member last began to recover lost or damaged data from the others, or 0",
        );
        let checks: Family<_, _> = registry.add(
            "stentor_corruption_checks",
            "Number of periodic corruption checks as the leader, by result, plus mismatches of running checksums",
        );

        CorruptionMetrics {
            equal: checks.get_or_create_owned(&[("result", "equal")]),
            incomplete: checks.get_or_create_owned(&[("result", "incomplete")]),
            different: checks.get_or_create_owned(&[("result", "different")]),
            failed: checks.get_or_create_owned(&[("result", "failed")]),
            damaged,
            disputed,
            last_repair,
            lost_writes: registry.add(
                "stentor_lost_writes_folders",
                "Number of folders in the data directory with writes that the cluster has continued without",
            ),
            alarms: registry.add("etcd_debugging_server_alarms", "Active alarms by affected member and type"),
        }
    }

    /// Publishes these alarms as the only active ones.
    pub fn set_alarms(&self, alarms: impl Iterator<Item = Alarm>) {
        self.alarms.clear();
        for alarm in alarms {
            let kind = alarm.kind.to_wire().as_str_name().to_owned();
            let labels = [
                ("server_id", format!("{:x}", alarm.member_id)),
                ("alarm_type", kind),
            ];
            self.alarms.get_or_create(&labels).set(1);
        }
    }
}
