//! Compares a restarted server with what its clients have observed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::{Context, Error, Result, ensure};
use stentor_checks::history::{Checked, History, Pairs};
use stentor_checks::keys::Keys;
use stentor_checks::ledger::revision_of;
use stentor_checks::log::Log;
use stentor_proto::etcdserverpb::{HashKvRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest};
use tonic::Code;

use super::load::Observations;
use crate::client::Client;
use crate::report::Report;
use crate::watch;

/// Completes the log from the server's history, checks the round that began at revision `base`, and begins the next.
pub(super) async fn round(
    client: &mut Client,
    observed: &mut Observations,
    base: i64,
    report: &mut Report,
) -> Result<()> {
    let log = &mut observed.log;
    let revision = client.revision().await?;
    ensure!(
        revision >= log.revision.max(observed.history.known),
        "the store has gone back to revision {revision}"
    );
    report.add(
        "revisions seen before the kill",
        (log.revision - base) as usize,
    );

    let compacted = replay_history(client, log, revision, report).await?;
    for at in [compacted.max(1), revision] {
        let (_, pairs) = client.read(&Keys::All, at).await?;
        log.check_pairs(at, &pairs)
            .map_err(Error::msg)
            .context("the index doesn't match the history")?;
    }

    let history = std::mem::take(&mut observed.history);
    observed.history.known = revision;
    responses(&history, &log.since(base), report)?;

    hashes(client, &mut observed.hashes, compacted, report).await?;
    let found = leases(client, &observed.leases, log.pairs()).await?;
    report.add("leases found", found);
    Ok(())
}

/// Compares the server's history up to `revision` with the log, and adds the events that the log lacks. Returns the
/// compacted revision.
async fn replay_history(
    client: &Client,
    log: &mut Log,
    revision: i64,
    report: &mut Report,
) -> Result<i64> {
    // A compaction may have happened just before the kill, so only the server knows its revision.
    let mut replay = watch::replay(client, 1, revision).await?;
    let compacted = replay
        .all()
        .find_map(|seen| seen.cancel.as_ref())
        .map_or(0, |cancel| cancel.compact_revision);
    ensure!(
        compacted >= log.compacted(),
        "compacted {compacted} after {}",
        log.compacted()
    );

    if compacted > 0 {
        replay = watch::replay(client, compacted + 1, revision).await?;
        ensure!(
            replay.live().count() == 1,
            "a watch above the compacted revision was cancelled"
        );
    }

    let events = replay.all().flat_map(|seen| &seen.events);
    let unseen: Vec<_> = events
        .filter(|event| revision_of(event) > log.revision)
        .cloned()
        .collect();
    log.publish_events(&unseen)
        .map_err(Error::msg)
        .context("history")?;

    replay
        .check(log, true)
        .map_err(Error::msg)
        .context("the history differs from the events before the kill")?;
    report.add("events of history checked", replay.events());
    Ok(compacted)
}

/// Checks the responses of a round against the changes of that round.
fn responses(history: &History, log: &Log, report: &mut Report) -> Result<()> {
    let Checked { wrong, expiries } = history.check(log);
    ensure!(
        wrong.is_empty(),
        "the responses don't match the history:\n{}",
        wrong.join("\n")
    );
    ensure!(
        expiries == 0,
        "the keys of a lease were deleted, although no client has revoked it"
    );

    for operation in &history.operations {
        if operation.request.is_read() {
            continue;
        }
        match operation.response {
            Some(_) => report.add("acknowledged writes", 1),
            None => report.add("unacknowledged writes", 1),
        }
    }
    Ok(())
}

/// Checks that the server still computes the hashes that it returned before the kill, and forgets them.
async fn hashes(
    client: &mut Client,
    before: &mut VecDeque<(i64, u32)>,
    compacted: i64,
    report: &mut Report,
) -> Result<()> {
    for (revision, hash) in before.drain(..) {
        let response = match client.maintenance.hash_kv(HashKvRequest { revision }).await {
            Err(status) if revision <= compacted && status.code() == Code::OutOfRange => continue,
            response => response.with_context(|| format!("HashKV at {revision}"))?,
        };
        ensure!(
            response.get_ref().hash == hash,
            "HashKV at {revision} was {hash}, but is now {response:?}"
        );
        report.add("hashes compared", 1);
    }
    Ok(())
}

/// Checks that the `granted` leases exist, and that all leases agree with their keys. Returns their number.
async fn leases(client: &mut Client, granted: &BTreeSet<i64>, pairs: &Pairs) -> Result<usize> {
    let response = client
        .lease
        .lease_leases(LeaseLeasesRequest {})
        .await?
        .into_inner();
    let found: BTreeSet<i64> = response.leases.iter().map(|lease| lease.id).collect();
    let lost = granted.difference(&found).next();
    ensure!(lost.is_none(), "lease {lost:?} was lost");

    let mut keys: BTreeMap<i64, BTreeSet<&[u8]>> = BTreeMap::new();
    for (key, pair) in pairs.iter().filter(|(_, pair)| pair.lease != 0) {
        keys.entry(pair.lease).or_default().insert(key.as_bytes());
    }

    for (id, keys) in keys {
        let lease = client
            .lease
            .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true })
            .await?
            .into_inner();
        let listed: BTreeSet<_> = lease.keys.iter().map(|key| &key[..]).collect();
        ensure!(
            listed == keys,
            "lease {id} lists the keys {listed:?}, but is attached to {keys:?}"
        );
    }
    Ok(found.len())
}
