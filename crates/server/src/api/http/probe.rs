//! Interface through which the health endpoints query the server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use stentor_node::{Consistency, Integrity, Node};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_state::AlarmKind;
use stentor_watch::engine::{CompactedStart, Hub};

use crate::ops::metrics::MemberMetrics;
use crate::ops::watchers::reach::reach;

/// How long the member may be unable to write before /livez fails, so that a supervisor restarts it.
const UNABLE_TO_WRITE_TIME: Duration = Duration::from_secs(60);

/// The state of the server that the health endpoints need.
#[tonic::async_trait]
pub(crate) trait Probe: Send + Sync + 'static {
    /// Checks whether the process itself works: it has started, its workers are running, and it hasn't been unable to
    /// write for long. This must not depend on quorum, alarms or slow reads.
    ///
    /// # Errors
    /// Returns a description of what has stopped working.
    fn alive(&self) -> Result<(), String>;

    /// Returns the active alarms.
    fn alarms(&self) -> Vec<AlarmKind>;

    /// Returns whether a leader is known.
    fn has_leader(&self) -> bool;

    /// Returns whether this member is a learner.
    fn is_learner(&self) -> bool;

    /// Reads the state of this member. The error describes the failure in a few words.
    async fn read(&self, consistency: Consistency) -> Result<(), String>;

    /// Updates the gauges that are measured on demand. Called before /metrics is served.
    fn measure(&self) {}
}

/// The probe of a running member.
pub(crate) struct MemberProbe {
    pub(crate) node: Arc<Node>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) metrics: MemberMetrics,
    /// True while the server keeps the client port closed, because the member hasn't caught up.
    pub(crate) is_starting: AtomicBool,
    pub(crate) is_stopping: AtomicBool,
    pub(crate) compacted_start: CompactedStart,
    /// If true, /livez doesn't fail when the member can't write.
    pub(crate) stays_read_only: bool,
}

impl MemberProbe {
    /// Fails if this member's data may differ from that of the other members.
    fn check_agreement(&self) -> Result<(), String> {
        if self.node.integrity.is_disputed() {
            return Err(Integrity::DISPUTE.1.to_owned());
        }
        if !self.node.leadership.watch().has_current_lineage() {
            return Err("the member doesn't share a lineage with its cluster".to_owned());
        }
        Ok(())
    }

    /// Fails while the member is starting, and says what it waits for. Only the port for metrics responds then.
    /// Also fails if the member has stopped serving clients because authentication was disabled.
    fn check_started(&self) -> Result<(), String> {
        let is_starting = self.is_starting.load(Ordering::Relaxed);
        if !is_starting && self.node.local.lacks_authentication() {
            return Err("the member requires a login, but authentication is off".to_owned());
        }
        // A dispute is reported by the next check, and says more.
        if !is_starting || self.node.integrity.is_disputed() {
            return Ok(());
        }

        self.check_writable()?;
        Err(self.node.leadership.describe_start())
    }

    /// Fails if this member can't take writes.
    fn check_writable(&self) -> Result<(), String> {
        if let Some(cause) = self.node.writes.blocker() {
            return Err(cause.to_string());
        }
        if let Some(error) = self.node.leadership.database_error() {
            // Health endpoints need no login, so reveal only the kind of error. The details are in the log.
            return Err(error.kind.to_string());
        }
        if self.node.local.source_error().is_some() {
            return Err(EtcdError::NoLeader.to_string());
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Probe for MemberProbe {
    fn alive(&self) -> Result<(), String> {
        // This must not depend on other members: restarting a member for lack of a majority would make the outage
        // worse.
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err("stopping".to_owned());
        }

        let outage = self.node.writes.unable_to_write_for();
        let is_long_outage = outage.is_some_and(|time| time >= UNABLE_TO_WRITE_TIME);
        match self.node.writes.blocker() {
            Some(cause) if is_long_outage && !self.stays_read_only => Err(cause.to_string()),
            _ => Ok(()),
        }
    }

    fn alarms(&self) -> Vec<AlarmKind> {
        self.node
            .view()
            .all_alarms()
            .map(|alarm| alarm.kind)
            .collect()
    }

    fn has_leader(&self) -> bool {
        self.node.leadership.leader().is_some() && self.node.local.source_error().is_none()
    }

    fn is_learner(&self) -> bool {
        self.node.local.is_learner()
    }

    async fn read(&self, consistency: Consistency) -> Result<(), String> {
        if consistency == Consistency::Linearizable {
            self.check_started()?;
        }
        self.check_agreement()?;
        if consistency == Consistency::Linearizable {
            // Clients should use another member if this one can't write, even if it can still read.
            self.check_writable()?;
        }

        let view = self.node.reads.read(consistency).await;
        let view = view.map_err(|error| error.to_string())?;

        // The key normally doesn't exist. Only the read itself must succeed.
        let request = RangeRequest {
            key: "health".into(),
            limit: 1,
            ..RangeRequest::default()
        };
        view.range(&request).map(drop).map_err(|e| e.to_string())
    }

    fn measure(&self) {
        self.node.measure();

        let watch = self.hub.gauges();
        self.metrics.set_watchers(&watch);
        self.metrics.measure_memory(&self.node, &watch);
        self.metrics.count_watching(&self.hub);

        let view = self.node.view();
        let reach = reach(&view, &self.node.history, self.compacted_start);
        self.metrics.set_reach(&reach, view.kept_tombstone_bytes());
    }
}
