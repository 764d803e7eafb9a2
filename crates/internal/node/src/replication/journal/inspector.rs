//! Access to a journal for commands, and for members that haven't started.

use std::time::Duration;

use stentor_journal::{Database, DatabaseError, Exchange, Response, Row};
use tokio::time::sleep;

use super::outage::with_timeout;
use crate::environment::Environment;

/// Maximum number of rows in a page, as for a member.
const PAGE_ROWS: u32 = 1_024;

/// Number of bytes after which a page gets no further row. A member reads as much at once on a slow network.
const PAGE_BYTES: u32 = 256 << 10;

/// Reads a journal without being a member. All attempts use the same id, so failed ones leave at most one heartbeat
/// behind.
pub(super) struct Inspector<'a> {
    pub(super) database: &'a dyn Database,
    /// Timeout of each call.
    pub(super) limit: Duration,
    member: u64,
    sequence: u64,
}

impl<'a> Inspector<'a> {
    pub(super) fn new(
        database: &'a dyn Database,
        environment: &Environment,
        limit: Duration,
    ) -> Inspector<'a> {
        Inspector {
            database,
            limit,
            member: (environment.random)(),
            sequence: 0,
        }
    }

    /// Reads the head, the heartbeats and the row after a position. Like any exchange, this fails on a deposed primary.
    pub(super) async fn read(&mut self, after: u64) -> Result<Response, DatabaseError> {
        self.exchange(after, 1).await
    }

    /// Reads a page of the stored rows after a position.
    pub(super) async fn read_rows(&mut self, after: u64) -> Result<Vec<Row>, DatabaseError> {
        Ok(self.exchange(after, PAGE_ROWS).await?.rows)
    }

    async fn exchange(&mut self, after: u64, max_rows: u32) -> Result<Response, DatabaseError> {
        self.sequence += 1;
        let exchange = Exchange {
            member: self.member,
            sequence: self.sequence,
            after,
            max_rows,
            max_bytes: PAGE_BYTES,
            lists_members: true,
            ..Exchange::default()
        };
        let mut response = with_timeout(self.limit, self.database.exchange(exchange)).await?;

        // The exchange has left a heartbeat. If removing it fails, the leader does so later.
        let _ = with_timeout(self.limit, self.database.forget(self.member)).await;

        // Ignore other inspectors, whose status is empty.
        response
            .heartbeats
            .retain(|heartbeat| !heartbeat.status.is_empty());
        Ok(response)
    }

    /// Returns whether any heartbeat changes within two election timeouts.
    pub(super) async fn are_members_running(
        &mut self,
        election_timeout: Duration,
    ) -> Result<bool, DatabaseError> {
        let before = self.read(0).await?.heartbeats;
        if before.is_empty() {
            return Ok(false);
        }

        sleep(2 * election_timeout).await;
        let after = self.read(0).await?.heartbeats;
        Ok(after.iter().any(|heartbeat| !before.contains(heartbeat)))
    }
}
