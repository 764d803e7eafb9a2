//! Interface through which the health endpoints query the server.

use stentor_node::Consistency;
use stentor_state::AlarmKind;

/// The state of the server that the health endpoints need.
#[tonic::async_trait]
pub trait Probe: Send + Sync + 'static {
    /// Checks whether the process itself works: it has started, its workers run, and it can write or could a short
    /// while ago. This must not depend on quorum, alarms or slow reads.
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

    /// Updates the gauges that are measured on demand. Called before /metrics is answered.
    fn measure(&self) {}
}
