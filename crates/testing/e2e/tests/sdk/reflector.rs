//! Compares a reflector's copy with the store after restarts and compaction.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, ensure};
use stentor_client::{KeyRange, KeyValue, Reflector, Revision, Snapshot, Subscription};
use tokio::task::JoinHandle;

use super::fixture::{Fixture, at, within};

type Pairs = BTreeMap<Vec<u8>, (Vec<u8>, Revision)>;

/// Applies all changes to the initial content until the put of a revision.
fn apply_changes(snapshot: &Snapshot, mut changes: Subscription, until: i64) -> JoinHandle<Result<Pairs>> {
    let mut pairs: Pairs = snapshot.iter().map(|pair| entry(pair)).collect();
    tokio::spawn(async move {
        while pairs.values().all(|(_, revision)| *revision < at(until)) {
            for (key, pair) in changes.changed().await? {
                pairs.remove(&key[..]);
                pairs.extend(pair.as_deref().map(entry));
            }
        }
        Ok(pairs)
    })
}

fn entry(pair: &KeyValue) -> (Vec<u8>, (Vec<u8>, Revision)) {
    (pair.key().to_vec(), (pair.value().to_vec(), pair.mod_revision()))
}

/// Returns the pairs in the store.
async fn listed(fixture: &Fixture) -> Result<Pairs> {
    let list = within("a list", async { fixture.client.list(KeyRange::prefix("/r/")).await }).await??;
    Ok(list.pairs().iter().map(entry).collect())
}

async fn wait_for(copy: &Reflector, revision: i64) -> Result<()> {
    Ok(within("the copy", copy.wait_for(at(revision))).await??)
}

async fn reflectors_match_the_store(binary: &Path) -> Result<()> {
    let mut fixture = Fixture::start(binary).await?;
    for number in 0..50 {
        fixture.put(&format!("/r/{number}"), "0").await?;
    }
    let copy = fixture.client.reflect(KeyRange::prefix("/r/")).start();
    within("the list", copy.ready()).await??;
    let (snapshot, changes) = copy.subscribe();
    ensure!(snapshot.len() == 50, "{snapshot:?}");
    let seen = fixture.put("/r/0", "1").await?;
    let end_of_gap = seen + 200;
    let reader = apply_changes(&snapshot, changes, end_of_gap);
    wait_for(&copy, seen).await?;

    // The reflector resumes its watch after a restart.
    fixture.kill_and_restart().await?;
    fixture.delete("/r/1").await?;
    let mut last = fixture.put("/r/new", "1").await?;
    wait_for(&copy, last).await?;
    ensure!(copy.status().lists == 1, "unnecessary list: {:?}", copy.status());

    // The reflector lists the keys again after a compaction beyond its position, and reports the differences.
    fixture
        .cut_off(async |fixture| {
            fixture.delete("/r/2").await?;
            fixture.put("/r/3", "2").await?;
            fixture.put("/r/newer", "1").await?;
            while last < end_of_gap {
                last = fixture.put("/r/4", "3").await?;
            }
            fixture.compact(last).await
        })
        .await?;
    let pairs = within("the changes", reader).await???;
    // Subscribers are notified before the status changes.
    wait_for(&copy, end_of_gap).await?;
    ensure!(copy.status().lists == 2, "{:?}", copy.status());
    let stored = listed(&fixture).await?;
    ensure!(pairs == stored, "the changes lead to {pairs:?} instead of {stored:?}");
    // A late subscriber gets the same content and the following changes.
    let (snapshot, late) = copy.subscribe();
    ensure!(snapshot.iter().map(|pair| entry(pair)).collect::<Pairs>() == stored, "{snapshot:?}");
    let end = fixture.put("/r/0", "end").await?;
    let pairs = within("a change", apply_changes(&snapshot, late, end)).await???;
    ensure!(pairs == listed(&fixture).await?, "after the last change");
    Ok(())
}

with_each_server!(reflectors_match_the_store);
