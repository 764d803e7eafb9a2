//! Final checks, after all faults are repaired and writes have stopped.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use stentor_checks::history::{Checked, Keys, Pairs};
use stentor_checks::log::Log;
use stentor_checks::perform::{pairs, range};
use stentor_checks::workload::ROOT;
use stentor_harness::cluster::Cluster as _;
use stentor_proto::etcdserverpb::{HashKvRequest, RangeRequest};

use super::load::{Load, Shared};
use super::testbed::{TIMEOUT, Testbed};
use super::watches;
use crate::client::Client;
use crate::crash::Report;

/// Returns the counters of the load.
pub(super) fn load_effects(shared: &Shared) -> Vec<(&'static str, u64)> {
    let reached = &shared.reached;
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    vec![
        ("acknowledged writes", count(&reached.writes)),
        ("calls without a response", count(&reached.unanswered)),
        ("linearizable reads", count(&reached.reads)),
        ("serializable reads", count(&reached.serializable_reads)),
        ("transactions refused", count(&reached.refused_txns)),
        ("lease renewals", count(&reached.renewals)),
        ("revoked leases", count(&reached.revocations)),
        ("compactions", count(&reached.compactions)),
        ("resumed watch streams", count(&reached.resumed)),
        ("progress notifications", count(&reached.progress_notifications)),
    ]
}

/// Returns counters of effects other than faults.
fn count_effects(shared: &Shared, testbed: &Testbed) -> Result<Vec<(&'static str, u64)>> {
    let mut effects = load_effects(shared);
    effects.push(("leader changes", testbed.leaders.len().saturating_sub(1) as u64));
    effects.extend(match &testbed.database {
        None => [
            ("messages dropped or delayed by links", testbed.processes.network().disruptions()),
            ("snapshots received", testbed.logged("switched to the received store")?),
            ("handed over", testbed.logged("transferred leadership to")?),
        ],
        Some(_) => [
            ("sessions of lost members ended", testbed.logged("ended a session of PostgreSQL")?),
            ("snapshots written", testbed.logged("wrote a snapshot to the database")?),
            ("snapshots loaded", testbed.logged("loading a snapshot from the database")?),
        ],
    });
    Ok(effects)
}

/// Returns the expected situations that the run didn't reach.
pub(super) fn missing(shared: &Shared, testbed: &Testbed) -> Result<Vec<&'static str>> {
    let zero = count_effects(shared, testbed)?.into_iter().filter(|(_, count)| *count == 0);
    Ok(zero.map(|(name, _)| name).collect())
}

/// Stops the load and compares all responses with what the members have published and contain.
pub(super) async fn check(testbed: &Testbed, load: Load, mut report: Report) -> Result<Report> {
    let shared = load.finish().await?;
    ensure!(testbed.logged("internal error")? == 0, "a member has violated an invariant: see the logs");
    check_observations(&shared, &mut report)?;
    let mut hashes = Vec::new();
    for member in &testbed.members {
        check_content(&shared, &member.client, &mut report).await.context(member.name.clone())?;
        let request = HashKvRequest { revision: shared.lock().log.revision };
        let hash = member.client.maintenance.clone().hash_kv(request).await?.into_inner();
        hashes.push((hash.hash, hash.compact_revision));
    }
    ensure!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "HashKV differs: {hashes:?}");
    for (name, count) in count_effects(&shared, testbed)? {
        report.add(name, count as usize);
    }
    Ok(report)
}

/// Compares all responses and events with the published history.
pub(super) fn check_observations(shared: &Shared, report: &mut Report) -> Result<()> {
    let state = shared.lock();
    for record in &state.records {
        record.check(&state.log).context("a watch")?;
    }
    let Checked { wrong, expiries } = state.history.check(&state.log);
    ensure!(wrong.is_empty(), "the responses to clients are not linearizable:\n{}", wrong.join("\n"));
    ensure!(expiries > 0, "no lease has expired");
    report.add("expired leases", expiries as usize);
    report.add("operations", state.history.operations.len());
    report.add("revisions", usize::try_from(state.log.revision)?);
    report.add("watches", state.records.len());
    report.add("events received by watches", state.records.iter().map(watches::Record::events).sum());
    Ok(())
}

/// Compares the keys and the history of a server with the published history.
pub(super) async fn check_content(shared: &Shared, client: &Client, report: &mut Report) -> Result<()> {
    let held = read(client).await?;
    let begin = {
        let log = &shared.lock().log;
        compare_with_log(&held, log)?;
        log.compacted().max(log.base)
    };
    report.add("events replayed at the end", watches::replay(shared, client, begin + 1, TIMEOUT).await?);
    Ok(())
}

/// Returns a member's revision and pairs. The reads are serializable, so that no other member is involved.
async fn read(client: &Client) -> Result<(i64, Pairs)> {
    let (key, range_end) = range(Keys::Prefix(ROOT.to_owned()));
    let request = RangeRequest { key, range_end, serializable: true, ..RangeRequest::default() };
    let response = client.kv.clone().range(request).await?.into_inner();
    Ok((response.header.context("no header")?.revision, pairs(&response.kvs)?))
}

/// Returns whether a member's data equals the published log.
fn compare_with_log((revision, held): &(i64, Pairs), log: &Log) -> Result<()> {
    ensure!(*revision == log.revision, "the member is at revision {revision}, but {} was published", log.revision);
    let keys = held.keys().chain(log.pairs().keys());
    for key in keys {
        let found = held.get(key);
        let due = log.pairs().get(key);
        ensure!(found == due, "{key} is {found:?}, but according to the history it is {due:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use stentor_checks::log::{Pair, Published};

    use super::*;

    #[test]
    fn members_with_different_data_are_detected() {
        let pair = |value: &str| Pair { value: value.to_owned().into(), created: 2, modified: 2, version: 1, lease: 0 };
        let mut log = Log::new();
        let change = Published { revision: 2, key: "a".to_owned(), after: Some(pair("1.")) };
        log.publish(2, &[change], Duration::ZERO).unwrap();
        let held = |pairs: &[(&str, Pair)]| pairs.iter().map(|(key, pair)| ((*key).to_owned(), pair.clone())).collect();
        compare_with_log(&(2, held(&[("a", pair("1."))])), &log).unwrap();
        assert!(compare_with_log(&(1, held(&[("a", pair("1."))])), &log).is_err(), "behind");
        assert!(compare_with_log(&(2, held(&[])), &log).is_err(), "lost");
        assert!(compare_with_log(&(2, held(&[("a", pair("2."))])), &log).is_err(), "another value");
        assert!(compare_with_log(&(2, held(&[("a", pair("1.")), ("b", pair("1."))])), &log).is_err(), "additional key");
    }
}
