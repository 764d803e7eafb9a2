//! Waits until the content of a copy meets a condition.

use crate::{Reflector, Result, Snapshot};

impl<V> Reflector<V> {
    /// Waits until a condition holds for the content of the copy, and returns that content. The condition is checked when
    /// the copy is complete, and again after changes. Several changes in quick succession may lead to a single check.
    ///
    /// Each check creates a [`snapshot`](Self::snapshot), which takes time in proportion to the number of keys.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    /// use stentor_client::KeyRange;
    ///
    /// let workers = client.reflect(KeyRange::prefix("/workers/")).start();
    /// let enough = workers.wait_until(|workers| workers.len() >= 3);
    /// let workers = tokio::time::timeout(Duration::from_secs(60), enough).await??;
    /// println!("{} workers have started", workers.len());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`ready`](Self::ready).
    ///
    /// # Cancel safety
    /// The future is cancel safe.
    pub async fn wait_until(
        &self,
        mut condition: impl FnMut(&Snapshot<V>) -> bool,
    ) -> Result<Snapshot<V>> {
        let shared = self.shared();
        self.ready().await?;

        loop {
            // Read the state first, since it is published after the content. A change in between then causes another check.
            let checked_version = shared.with_state(|state| (state.revision, state.lists));
            let content = self.snapshot();

            // No lock is held here, so the condition may use the copy.
            if condition(&content) {
                return Ok(content);
            }

            shared
                .wait_until_true(|state, _| (state.revision, state.lists) != checked_version)
                .await?;
        }
    }
}
