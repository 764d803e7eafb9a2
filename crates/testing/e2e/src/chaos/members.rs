//! Collects the events published by each member, by watching all keys over any number of streams. The first member that
//! reports a revision defines it, and the others must report the same.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use tokio::time::sleep;

use super::digest;
use super::load::{Compaction, Shared, count};
use crate::watch::{self, WithoutLeader};

/// Watches everything on a member, starting with the first revision.
pub(super) async fn watch(shared: Arc<Shared>, member: usize) -> Result<()> {
    loop {
        watch_once(&shared, member)
            .await
            .with_context(|| format!("the watcher of member {member}"))?;
        count(&shared.reached.resumed);
        sleep(Duration::from_millis(50)).await;
    }
}

async fn watch_once(shared: &Shared, member: usize) -> Result<()> {
    let next = &shared.next[member];
    let create = watch::all_keys(next.load(Ordering::SeqCst));
    let client = &shared.members[member];
    let Ok(mut stream) = watch::open(client, create, WithoutLeader::Wait).await else {
        return Ok(());
    };

    while let Ok(Some(mut response)) = stream.message().await {
        if response.compact_revision != 0
            && matches!(shared.settings.compaction, Compaction::ByClock(_))
        {
            // The member was away for longer than the retention. The others have published what it skips.
            shared.record_compaction(response.compact_revision)?;
            next.store(response.compact_revision, Ordering::SeqCst);
            return Ok(());
        }
        if response.canceled {
            ensure!(
                response.compact_revision == 0,
                "a revision that the watcher needs was compacted: {response:?}"
            );
            return Ok(());
        }

        digest::events(&mut response.events);
        let now = shared.now();
        let mut state = shared.lock();
        let after = state
            .log
            .publish_from(next.load(Ordering::SeqCst), &response.events, now)
            .map_err(Error::msg)?;
        next.store(after, Ordering::SeqCst);
        state.history.record_revision(after - 1);
    }
    Ok(())
}
