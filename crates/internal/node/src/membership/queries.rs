//! Queries from the services of one member to those of another. This crate only carries their bytes.

use bytes::Bytes;
use futures::future::BoxFuture;
use stentor_conventions::harmless_bug;
use tonic::Status;

use super::Membership;

/// Maximum size of a query or its response, in bytes.
pub const MAX_ASK_BYTES: usize = 256 << 10;
const _: () = assert!(MAX_ASK_BYTES < crate::settings::PEER_OVERHEAD_BYTES);

/// Handles another member's query.
pub type QueryHandler =
    Box<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, Status>> + Send + Sync>;

impl Membership {
    /// Sends a query to another member, without retries or a timeout. Cancel safe.
    ///
    /// # Errors
    /// Returns the error of its [`QueryHandler`], or an error if it can't be reached or the query is too large.
    pub fn ask(&self, member: u64, query: Bytes) -> BoxFuture<'_, Result<Bytes, Status>> {
        Box::pin(async move {
            if query.len() > MAX_ASK_BYTES {
                return Err(Status::invalid_argument("the query is too large"));
            }
            self.backend.ask(member, query).await
        })
    }

    /// Sets the handler for other members' queries. Call it at most once.
    pub fn set_query_handler(&self, handler: QueryHandler) {
        if self.query_handler.set(handler).is_err() {
            // The first handler goes on answering.
            harmless_bug!("a member was given a second query handler");
        }
    }

    /// Passes another member's query to the handler.
    pub(crate) async fn handle_query(&self, query: Bytes) -> Result<Bytes, Status> {
        let handler = self
            .query_handler
            .get()
            .ok_or_else(|| Status::unavailable("the member is starting"))?;
        handler(query).await
    }
}
