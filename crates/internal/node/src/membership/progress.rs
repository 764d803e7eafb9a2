//! Reports how far the members are behind the leader.

use std::time::Duration;

use futures::future::{BoxFuture, join, join_all};
use stentor_proto::peerpb::ProgressResponse;
use tokio::time::timeout;

use super::Membership;

/// Time after which a member that doesn't respond is shown as unreachable. It is fixed, since the result is only
/// displayed, and the caller has a short deadline of its own.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// State of a member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// Id of the member.
    pub id: u64,
    /// Name of the member; empty until it has started.
    pub name: String,
    /// True if it is the leader, as far as this member knows.
    pub is_leader: bool,
    /// True if it doesn't vote.
    pub is_learner: bool,
    /// True if it has responded to this member.
    pub is_reachable: bool,
    /// Number of committed log entries that it doesn't have; `None` if the leader hasn't responded.
    pub lag_entries: Option<u64>,
}

impl Membership {
    /// Asks the other members for their state. Takes at most a second. Cancel safe.
    pub fn progress(&self) -> BoxFuture<'_, Vec<MemberProgress>> {
        Box::pin(async move {
            let members: Vec<_> = self.local.view().members().iter().cloned().collect();
            let leader = self.leadership.leader();

            let reachable = join_all(members.iter().map(|member| self.is_reachable(member.id)));
            let (reachable, progress) = join(reachable, self.progress_at(leader)).await;

            members
                .into_iter()
                .zip(reachable)
                .map(|(member, is_reachable)| MemberProgress {
                    id: member.id,
                    is_leader: leader == Some(member.id),
                    is_learner: member.is_learner,
                    is_reachable,
                    lag_entries: progress
                        .as_ref()
                        .map(|progress| lag_of(member.id, progress)),
                    name: member.name,
                })
                .collect()
        })
    }

    async fn is_reachable(&self, id: u64) -> bool {
        if id == self.local.id() {
            return true;
        }

        let response = timeout(RESPONSE_TIMEOUT, self.backend.members(id)).await;
        matches!(response, Ok(Ok(_)))
    }

    /// Returns the leader's commit index and the progress of its followers.
    async fn progress_at(&self, leader: Option<u64>) -> Option<ProgressResponse> {
        let leader = leader?;
        if leader == self.local.id() {
            let response = timeout(RESPONSE_TIMEOUT, self.backend.followers()).await;
            response.ok()?.ok()
        } else {
            let response = timeout(RESPONSE_TIMEOUT, self.backend.progress(leader)).await;
            response.ok()?.ok()
        }
    }
}

/// Returns the number of committed entries that a member lacks. The leader is no follower, and lacks none.
fn lag_of(id: u64, progress: &ProgressResponse) -> u64 {
    match progress.followers.iter().find(|follower| follower.id == id) {
        Some(follower) => progress.committed.saturating_sub(follower.matched),
        None => 0,
    }
}
