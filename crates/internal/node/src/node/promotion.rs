//! The replicated state of a relay's promotion. `stentor-relay` decides on its steps.

use std::sync::Arc;

use futures::future::{BoxFuture, join_all};
use stentor_proto::peerpb::ReachesSourceResponse;
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_proto::storagepb::promotion_step::Step;
use stentor_proto::storagepb::{PromotionRecord, PromotionStep, log_entry::Op};
use stentor_state::{Answer, Caller};
use tokio::time::timeout;

use super::local::Local;
use super::writes::Writes;
use crate::effects::{Effect, Signal};
use crate::proposals::ProposeError;
use crate::replication::Backend;

/// Reads and advances the promotion of a relay.
pub struct Promotion {
    pub(crate) local: Arc<Local>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) advanced: Arc<Signal>,
}

impl Promotion {
    /// Returns a signal for the effects that may change the state of the promotion.
    pub(crate) fn signal() -> Signal {
        Signal::new(|effect| matches!(effect, Effect::PromotionAdvanced | Effect::StoreReplaced))
    }

    /// Proposes a step of a promotion, and returns the state afterwards. A step that doesn't fit the state has no
    /// effect, so it is safe to repeat a call.
    ///
    /// # Errors
    /// Returns a [`ProposeError`] if the write fails or its result is unknown.
    pub fn advance(&self, step: Step) -> BoxFuture<'_, Result<PromotionRecord, ProposeError>> {
        Box::pin(async move {
            self.writes.check_entry_size(step.encoded_len())?;
            match self.writes.write(&Caller::Member, Op::Promotion(PromotionStep { step: Some(step) })).await? {
                Answer::Promotion(state) => Ok(state),
                answer => Err(ProposeError::unexpected(&answer)),
            }
        })
    }

    /// Returns the state of the promotion on this member, which may lag behind the cluster.
    pub fn state(&self) -> PromotionRecord {
        self.local.store.promotion()
    }

    /// Returns whether this member has taken over from its source.
    pub fn is_promoted(&self) -> bool {
        self.state().phase() == Phase::Promoted
    }

    /// Waits until the state of the promotion satisfies a condition, and returns it. Cancel safe.
    pub async fn wait_for(&self, condition: impl Fn(PromotionRecord) -> bool) -> PromotionRecord {
        let mut changes = self.advanced.subscribe();
        loop {
            let state = self.state();
            if condition(state) {
                return state;
            }
            // The sender lives as long as `self`.
            let _ = changes.changed().await;
        }
    }

    /// Waits until this member has taken over from its source. Cancel safe.
    pub async fn promoted(&self) {
        self.wait_for(|state| state.phase() == Phase::Promoted).await;
    }

    /// Asks the other members about their use of the source, and returns their names and answers. Members that don't
    /// answer within an election timeout are left out. Cancel safe.
    pub fn ask_other_members(&self) -> BoxFuture<'_, Vec<(String, ReachesSourceResponse)>> {
        Box::pin(async move {
            let view = self.local.view();
            let others = view.members().iter().filter(|member| member.id != self.local.identity.member_id);
            let answers = others.map(|member| async move {
                let answer =
                    timeout(self.local.settings.election_timeout, self.backend.reaches_source(member.id)).await;
                Some((member.name.clone(), answer.ok()?.ok()?))
            });
            join_all(answers).await.into_iter().flatten().collect()
        })
    }
}
