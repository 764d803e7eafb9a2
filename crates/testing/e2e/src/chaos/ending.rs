//! Final checks, after all faults are repaired and writes have stopped.

use std::sync::atomic::Ordering;

use anyhow::{Context, Error, Result, ensure};
use stentor_checks::history::{Checked, Pairs};
use stentor_checks::keys::Keys;
use stentor_checks::log::Log;
use stentor_checks::workload::ROOT;
use stentor_harness::cluster::Cluster as _;
use stentor_proto::etcdserverpb::HashKvRequest;

use super::load::{ChaosLoad, Shared};
use super::testbed::Testbed;
use crate::client::Client;
use crate::report::Report;
use crate::watch;

/// Effects that a cluster with Raft must reach, each with the log message that shows it.
const LOGGED_WITH_RAFT: &[(&str, &str)] = &[
    ("snapshots received", "switched to the received store"),
    ("handed over", "transferred leadership to"),
];

/// Like [`LOGGED_WITH_RAFT`], for a cluster on PostgreSQL.
const LOGGED_WITH_JOURNAL: &[(&str, &str)] = &[
    (
        "sessions of lost members ended",
        "ended a session of PostgreSQL",
    ),
    ("snapshots written", "wrote a snapshot to the database"),
    ("snapshots loaded", "loading a snapshot from the database"),
];

/// Returns the counters of the load.
pub(super) fn load_effects(shared: &Shared) -> Vec<(&'static str, u64)> {
    let reached = &shared.reached;
    let counters = [
        ("acknowledged writes", &reached.writes),
        ("calls without a response", &reached.failed_calls),
        ("linearizable reads", &reached.reads),
        ("serializable reads", &reached.serializable_reads),
        ("transactions refused", &reached.refused_txns),
        ("lease renewals", &reached.renewals),
        ("revoked leases", &reached.revocations),
        ("compactions", &reached.compactions),
        ("resumed watch streams", &reached.resumed),
        ("progress notifications", &reached.progress_notifications),
    ];
    counters
        .map(|(name, counter)| (name, counter.load(Ordering::Relaxed)))
        .into()
}

/// Adds the counters of the load to a report.
pub(super) fn report_load_effects(shared: &Shared, report: &mut Report) {
    for (name, count) in load_effects(shared) {
        report.add(name, count as usize);
    }
}

/// Returns counters of effects other than faults.
fn count_effects(shared: &Shared, testbed: &Testbed) -> Result<Vec<(&'static str, u64)>> {
    let mut effects = load_effects(shared);
    let leader_changes = testbed.leaders.len().saturating_sub(1) as u64;
    effects.push(("leader changes", leader_changes));

    let logged = if testbed.database.is_some() {
        LOGGED_WITH_JOURNAL
    } else {
        let disruptions = testbed.processes.network().disruptions();
        effects.push(("messages dropped or delayed by links", disruptions));
        LOGGED_WITH_RAFT
    };
    for (name, message) in logged {
        effects.push((name, testbed.logged(message)?));
    }
    Ok(effects)
}

/// Returns the expected situations that the run didn't reach.
pub(super) fn missing(shared: &Shared, testbed: &Testbed) -> Result<Vec<&'static str>> {
    let zero = count_effects(shared, testbed)?
        .into_iter()
        .filter(|(_, count)| *count == 0);
    Ok(zero.map(|(name, _)| name).collect())
}

/// Stops the load and compares all responses with what the members have published and contain.
pub(super) async fn check(
    testbed: &Testbed,
    load: ChaosLoad,
    mut report: Report,
) -> Result<Report> {
    let shared = load.finish().await?;
    ensure!(
        testbed.logged("internal error")? == 0,
        "a member has violated an invariant: see the logs"
    );
    check_observations(&shared, &mut report)?;

    let mut hashes = Vec::new();
    for member in &testbed.members {
        check_content(&shared, &member.client, &mut report)
            .await
            .context(member.name.clone())?;

        let request = HashKvRequest {
            revision: shared.lock().log.revision,
        };
        let mut maintenance = member.client.maintenance.clone();
        let hash = maintenance.hash_kv(request).await?.into_inner();
        hashes.push((hash.hash, hash.compact_revision));
    }
    ensure!(
        hashes.windows(2).all(|pair| pair[0] == pair[1]),
        "HashKV differs: {hashes:?}"
    );

    for (name, count) in count_effects(&shared, testbed)? {
        report.add(name, count as usize);
    }
    Ok(report)
}

/// Compares all responses and events with the published history.
pub(super) fn check_observations(shared: &Shared, report: &mut Report) -> Result<()> {
    let state = shared.lock();
    for record in &state.records {
        record
            .ledger
            .check(&state.log, !record.is_dropped)
            .map_err(Error::msg)
            .context("a watch")?;
    }

    let Checked { wrong, expiries } = state.history.check(&state.log);
    ensure!(
        wrong.is_empty(),
        "the responses to clients are not linearizable:\n{}",
        wrong.join("\n")
    );
    ensure!(expiries > 0, "no lease has expired");

    let revisions = usize::try_from(state.log.revision - state.log.base)?;
    let events = state.records.iter().map(|record| record.ledger.events());
    report.add("expired leases", expiries as usize);
    report.add("operations", state.history.operations.len());
    report.add("revisions", revisions);
    report.add("watches", state.records.len());
    report.add("events received by watches", events.sum());
    Ok(())
}

/// Compares the keys and the history of a server with the published history.
pub(super) async fn check_content(
    shared: &Shared,
    client: &Client,
    report: &mut Report,
) -> Result<()> {
    let (revision, pairs) = client.read(&Keys::Prefix(ROOT.to_owned()), 0).await?;
    let begin = {
        let log = &shared.lock().log;
        compare_with_log(revision, &pairs, log)?;
        log.compacted().max(log.base)
    };

    let replay = watch::replay(client, begin + 1, revision).await?;
    ensure!(
        replay.live().count() == 1,
        "the replay of history was cancelled"
    );
    replay
        .check(&shared.lock().log, true)
        .map_err(Error::msg)
        .context("the replay of history")?;

    report.add("events replayed at the end", replay.events());
    Ok(())
}

/// Checks that a server with these pairs at this revision has exactly what was published.
fn compare_with_log(revision: i64, pairs: &Pairs, log: &Log) -> Result<()> {
    ensure!(
        revision == log.revision,
        "the server is at revision {revision}, but {} was published",
        log.revision
    );
    log.check_pairs(revision, pairs).map_err(Error::msg)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_are_behind_are_detected() {
        compare_with_log(2, &Pairs::new(), &Log::after(2)).unwrap();
        assert!(compare_with_log(1, &Pairs::new(), &Log::after(2)).is_err());
    }
}
