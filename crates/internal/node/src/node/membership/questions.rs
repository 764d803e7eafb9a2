//! Carries questions and answers between members. Only the server knows what they mean.

use bytes::Bytes;
use futures::future::BoxFuture;
use stentor_proto::bug;
use tonic::Status;

use super::Membership;

/// Maximum size of a question, and of an answer.
pub const MAX_ASK_BYTES: usize = 256 << 10;

/// Answers the question of another member.
pub type Answerer = Box<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, Status>> + Send + Sync>;

impl Membership {
    /// Asks another member, once and without a time limit. Cancel safe.
    ///
    /// # Errors
    /// Returns the error of its [`Answerer`], or an error if it can't be reached or the question is too large.
    pub fn ask(&self, member: u64, question: Bytes) -> BoxFuture<'_, Result<Bytes, Status>> {
        Box::pin(async move {
            if question.len() > MAX_ASK_BYTES {
                return Err(Status::invalid_argument("the question is too large"));
            }
            self.backend.ask(member, question).await
        })
    }

    /// Sets what answers the questions of other members. Call it at most once.
    pub fn answer_with(&self, answerer: Answerer) {
        if self.answerer.set(answerer).is_err() {
            bug!("a member was given a second answerer");
        }
    }

    /// Answers the question of another member.
    pub(crate) async fn answer(&self, question: Bytes) -> Result<Bytes, Status> {
        let answerer = self.answerer.get().ok_or_else(|| Status::unavailable("the member is starting"))?;
        answerer(question).await
    }
}
