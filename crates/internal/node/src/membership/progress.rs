//! Reports how far the members are behind the leader.

use std::time::Duration;

use futures::future::{BoxFuture, join, join_all};
use stentor_proto::peerpb::ProgressResponse;
use stentor_proto::storagepb::MemberRecord;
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
            let lag = |id| {
                let ProgressResponse {
                    committed,
                    followers,
                } = progress.as_ref()?;
                let follower = followers.iter().find(|follower| follower.id == id);
                Some(follower.map_or(0, |follower| committed.saturating_sub(follower.matched)))
            };
            let state = |(member, is_reachable): (MemberRecord, bool)| MemberProgress {
                id: member.id,
                is_leader: leader == Some(member.id),
                is_learner: member.is_learner,
                is_reachable,
                lag_entries: lag(member.id),
                name: member.name,
            };
            members.into_iter().zip(reachable).map(state).collect()
        })
    }

    async fn is_reachable(&self, id: u64) -> bool {
        id == self.local.id()
            || matches!(
                timeout(RESPONSE_TIMEOUT, self.backend.members(id)).await,
                Ok(Ok(_))
            )
    }

    /// Returns the leader's commit index and the progress of its followers.
    async fn progress_at(&self, leader: Option<u64>) -> Option<ProgressResponse> {
        match leader? {
            own if own == self.local.id() => timeout(RESPONSE_TIMEOUT, self.backend.followers())
                .await
                .ok()?
                .ok(),
            other => timeout(RESPONSE_TIMEOUT, self.backend.progress(other))
                .await
                .ok()?
                .ok(),
        }
    }
}
