//! Slows down the members' disks and links, and checks that the members notice it.

use std::time::Duration;

use anyhow::{Result, ensure};
use stentor_harness::process::delay::{DelayProgram, SlowDisks, SlowLink};

use crate::chaos::testbed::{Metrics, Testbed};
use crate::report::Report;

/// A delay, and the histogram in which a member measures it.
pub(super) struct Delay {
    /// Name in the report.
    pub(super) name: &'static str,
    time: Duration,
    histogram: &'static str,
}

pub(super) const SYNC: Delay = Delay {
    name: "slow syncs",
    time: Duration::from_millis(5),
    histogram: "etcd_disk_wal_fsync_duration_seconds",
};

pub(super) const ROUND_TRIP: Delay = Delay {
    name: "slow round trips",
    time: Duration::from_millis(2),
    histogram: "etcd_network_peer_round_trip_time_seconds",
};

/// The disks and the link of a cluster, which must outlive it.
pub(super) struct SlowHardware {
    link: SlowLink,
    disks: SlowDisks,
}

impl SlowHardware {
    pub(super) fn new() -> Result<SlowHardware> {
        let program = DelayProgram::compile()?;
        let link = SlowLink::open(&program, ROUND_TRIP.time)?;
        let disks = SlowDisks::new(program)?;
        disks.set_delay(SYNC.time)?;
        Ok(SlowHardware { link, disks })
    }

    /// Gives the disks and the link to a cluster that hasn't started yet.
    pub(super) fn install(&self, mut testbed: Testbed) -> Result<Testbed> {
        testbed.processes = testbed.processes.with_slow_network(&self.link)?;
        for server in &mut testbed.processes.servers {
            server.wrapper.extend(self.disks.wrapper());
        }
        Ok(testbed)
    }
}

impl Delay {
    /// Reports how many times a member has measured since its start. It is an error if one of them lacks the delay.
    pub(super) fn check(&self, metrics: &Metrics, report: &mut Report) -> Result<()> {
        let Delay { name, time, .. } = self;
        for (seconds, count) in metrics.buckets(self.histogram) {
            ensure!(
                count == 0 || seconds >= time.as_secs_f64(),
                "{name} must take {time:?}, but {count} took at most {seconds} s"
            );
            if seconds.is_infinite() {
                report.add(name, count);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a histogram of nine round trips, and returns the number that is reported.
    fn check_round_trips(fast_count: usize) -> Result<u64> {
        let name = ROUND_TRIP.histogram;
        let metrics = Metrics(format!(
            "{name}_bucket{{le=\"0.0016\",To=\"ab\"}} {fast_count}\n\
             {name}_bucket{{le=\"0.0032\",To=\"ab\"}} 7\n\
             {name}_bucket{{le=\"+Inf\",To=\"ab\"}} 9\n"
        ));

        let mut report = Report::default();
        ROUND_TRIP.check(&metrics, &mut report)?;
        Ok(report.count(ROUND_TRIP.name))
    }

    #[test]
    fn a_single_time_without_the_delay_is_detected() {
        assert_eq!(check_round_trips(0).unwrap(), 9);
        assert!(check_round_trips(1).is_err());
    }
}
