//! Counts the situations that runs have reached. A simulation proves nothing about situations that it never reaches.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use stentor_checks::history::{ClientRequest, ClientResponse};
use stentor_client::ErrorKind;
use stentor_client::monitoring::{Counter, Metrics};

use crate::run::Mode;
use crate::watcher::{End, WatchRecord};

macro_rules! reached {
    ($($(#[doc = $doc:literal])* $name:ident),* $(,)?) => {
        /// Counters, summed over all runs.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub(crate) struct Reached { $($(#[doc = $doc])* pub(crate) $name: u64),* }

        impl Reached {
            pub(crate) fn add(&mut self, other: &Reached) {
                $(self.$name += other.$name;)*
            }

            pub(crate) fn count_of(&mut self, name: &str) -> Option<&mut u64> {
                match name {
                    $(stringify!($name) => Some(&mut self.$name),)*
                    _ => None,
                }
            }

            pub(crate) fn rows(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name)),*]
            }
        }
    };
}

reached! {
    partitions,
    holds,
    losses,
    slow_links,
    kills,
    /// Members that were stopped gracefully.
    ends,
    /// Stopped leaders that were succeeded by another member.
    hand_overs,
    disk_failures,
    /// Wall clocks that were set to a wrong time.
    wrong_clocks,
    clock_jumps,
    /// Partitions of the members into two groups.
    splits,
    asymmetric_splits,
    /// Phases in which a healed majority has served in time.
    liveness_phases,
    /// Phases that began while a member received a store, was being repaired, or was added, moved or removed.
    liveness_in_transfers,
    liveness_in_repairs,
    liveness_in_member_changes,
    /// Phases in which both lanes of a member's gate were full, and those in which it had no leader then.
    liveness_with_full_gates,
    liveness_in_elections_with_full_gates,
    /// Terms with a leader.
    terms,
    writes,
    reads,
    serializable_reads,
    /// Transactions that took the read branch.
    refused_txns,
    calls_failed,
    leases,
    renewals,
    revocations,
    /// Revisions caused by expired leases.
    expiries,
    compactions,
    additions,
    promotions,
    removals,
    /// Changes of peer URLs.
    moves,
    /// Comparisons of two members at the same revision.
    hashes_compared,
    /// Members that noticed their removal.
    removed_members,
    transfers,
    /// Jumps of the revision for which no lineage began.
    skips,
    stores_received,
    /// Received stores that could not be adopted before the member died.
    adoptions_failed,
    /// Received stores that were adopted at the next start.
    adopted_at_start,
    logs_flipped,
    logs_cut,
    logs_zeroed,
    logs_deleted,
    stores_damaged,
    stores_emptied,
    disks_lost,
    /// Directories that were emptied after the members had changed, under the flags of the first start.
    grown_directories_emptied,
    /// Members whose flags name only themselves, and which a call has led back to their cluster.
    grown_returns_after_calls,
    /// Clusters that such members have created by mistake, and which the real cluster has stopped.
    grown_rivals_stopped,
    /// Older copies of a store or a log.
    older_parts,
    older_directories,
    /// Stores or logs of another member.
    foreign_parts,
    foreign_directories,
    /// Backups that were restored on one member of a live cluster.
    lone_restores,
    /// Damaged members that returned while one lagged and the others were down.
    damaged_beside_lagging,
    /// Damage that a member found at its start.
    damage_at_start,
    /// Damage that a running member found.
    damage_while_running,
    /// Members that rejoined their cluster without data.
    repairs,
    /// Members without data that `auto` has admitted with a minimum vote position.
    joins_with_auto,
    rollbacks_without_survivors,
    rollbacks_with_survivors,
    rollbacks_of_all,
    rollbacks_of_all_unnoticed,
    rollbacks_beside_empty_disks,
    /// Times that most members couldn't read their logs for a while, in runs with rollbacks.
    rollback_read_errors,
    /// Times that all links between members were silent for a moment, in such runs.
    rollback_blackouts,
    /// Times that all members restarted, and then rebooted one after the other, in such runs.
    rollback_restarts,
    /// Watchers of such runs that were cancelled as compacted, although they work like those of etcd's libraries.
    rollback_cancellations,
    /// Watches of our client that found another history, in such runs.
    rollback_resets,
    /// Members that were killed while their cluster recovered from a rollback.
    rollback_crashes,
    rollback_reads,
    /// Restores of all members.
    restores,
    /// Restores of one member after another.
    rolling_restores,
    /// Restores of a backup from before an earlier restore or fork.
    restores_of_ended_lineages,
    /// Uses of `--force-new-cluster`.
    forced_clusters,
    /// Members that returned to their cluster after they had been forced out of it.
    forks_abandoned,
    /// Responses of a new lineage while the old one could be reached too.
    stray_responses,
    /// Corruption checks that covered all members.
    comparisons,
    /// Corruption checks that covered some members.
    comparisons_in_part,
    watches,
    events,
    /// Changes that members read for unsynced watchers, in each of the two ways.
    changes_looked_up,
    changes_scanned,
    /// Broken streams.
    breaks,
    resumes,
    /// Watches resumed on a member that was behind them.
    resumes_behind,
    /// Watches moved to another member because theirs had no leader.
    left_leaderless,
    torn_revisions,
    overflows,
    progress_notifications,
    silent_streams,
    stale_events,
    untrusted_notifications,
    /// Streams abandoned on a connection that pings had found dead.
    half_open,
    compacted,
    /// Watchers that continued below the compacted revision, in each of the three ways to get exactly their events.
    survived_quiet,
    survived_kept,
    survived_archive,
    /// Members that started with merged keys in their summary of deletes.
    merged_deletes,
    /// Members that started with the space of a compaction partly reclaimed.
    interrupted_compactions,
    /// Net changes that were received up to their end mark.
    gaps,
    gaps_interrupted,
    /// Gaps whose records a compaction discarded while they were sent.
    gaps_compacted,
    history_resets,
    unavailable,
    given_up,
    living,
    /// Relays that continued their copy after a restart.
    relay_restarts_with_copy,
    /// Copies that were replaced because the cluster had compacted changes that they lacked.
    relay_copies_compacted,
    /// Copies that were replaced after a restore of the cluster.
    relay_copies_replaced,
    /// Watchers that needed events from the source of their relay.
    relay_source_watches,
    /// Responses of relays that have only a prefix.
    relay_prefix_responses,
    /// Serializable reads at a relay through which the program had written before.
    relay_reads_after_writes,
    /// Periods in which rows were visible without being replicated, after cancelled waits for the standby.
    journal_cancelled_waits,
    journal_restarts_with_unreplicated_rows,
    journal_failovers,
    /// Positions that had different rows before and after a failover.
    journal_rows_replaced,
    /// Calls to a deposed primary while the new one had more rows.
    journal_calls_to_deposed,
    /// Periods in which the database was unreachable, read-only or full.
    journal_outages,
    journal_cuts,
    journal_flaky_links,
    journal_holds,
    /// Periods in which a member got no hints.
    journal_hints_lost,
    /// Calls that had their effect without a reply.
    journal_unknown_outcomes,
    /// Calls that arrived after they had failed.
    journal_late_calls,
    journal_snapshots,
    /// Runs at whose end the first rows had been deleted.
    journal_trimmed,
    journal_all_local_stores_deleted,
    journal_losses_while_running,
    journal_losses_found_at_start,
    journal_losses_without_local_stores,
    /// Local stores from a copy of the database with which a member has tried to start.
    journal_foreign_local_stores,
    /// Those of them for which the operator has accepted a loss, instead of declaring them foreign.
    journal_disagreements_accepted,
}

/// Counters that only runs without relays need. Those with relays keep their members, and are too short for the
/// client's longest timeouts, for a relay's minute without its source, and for many incidents.
const WITHOUT_RELAYS: [&str; 30] = [
    "liveness_in_repairs",
    "liveness_in_member_changes",
    "joins_with_auto",
    "logs_zeroed",
    "logs_deleted",
    "older_parts",
    "older_directories",
    "foreign_parts",
    "foreign_directories",
    "damage_while_running",
    "restores_of_ended_lineages",
    "forced_clusters",
    "forks_abandoned",
    "stray_responses",
    "stores_damaged",
    "additions",
    "promotions",
    "removals",
    "moves",
    "hashes_compared",
    "removed_members",
    "transfers",
    "stores_received",
    "adoptions_failed",
    "adopted_at_start",
    "comparisons",
    "comparisons_in_part",
    "left_leaderless",
    "silent_streams",
    "half_open",
];

/// Counters that runs on a journal don't need: their members have no log and no links to each other, and are neither
/// added nor restored. The cluster keeps its id after a loss, so watches end as compacted. Damage is mostly found at a start.
/// Only about one in 300 runs resumes a watch on a member that is behind it, which is too rare to require.
const WITHOUT_JOURNAL: [&str; 30] = [
    "resumes_behind",
    "liveness_in_elections_with_full_gates",
    "liveness_in_member_changes",
    "joins_with_auto",
    "history_resets",
    "damage_while_running",
    "splits",
    "asymmetric_splits",
    "additions",
    "promotions",
    "removals",
    "moves",
    "removed_members",
    "adopted_at_start",
    "logs_flipped",
    "logs_cut",
    "logs_zeroed",
    "logs_deleted",
    "stores_emptied",
    "older_parts",
    "foreign_parts",
    "lone_restores",
    "damaged_beside_lagging",
    "damage_at_start",
    "repairs",
    "restores",
    "rolling_restores",
    "restores_of_ended_lineages",
    "forks_abandoned",
    "stray_responses",
];

/// Counters that may remain zero. Stentor never repeats events, and its progress notifications are in order. A
/// fragmented revision is interrupted only in one of 400 runs, which is too rare to require.
const MAY_BE_ZERO: [&str; 3] = ["stale_events", "untrusted_notifications", "torn_revisions"];

/// Counters of all clients in a run. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientCounters(Arc<Mutex<HashMap<Counter, u64>>>);

impl ClientCounters {
    fn get(&self, counter: Counter) -> u64 {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&counter)
            .copied()
            .unwrap_or(0)
    }
}

impl Metrics for ClientCounters {
    fn add(&self, counter: Counter, by: u64) {
        *self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(counter)
            .or_default() += by;
    }
}

impl Reached {
    pub(crate) fn count_response(&mut self, request: &ClientRequest, response: &ClientResponse) {
        *match (request, response) {
            (
                ClientRequest::Read {
                    serializable: true, ..
                },
                _,
            ) => &mut self.serializable_reads,
            (ClientRequest::Read { .. }, _) => &mut self.reads,
            (_, ClientResponse::Txn(Err(_))) => &mut self.refused_txns,
            _ => &mut self.writes,
        } += 1;
    }

    pub(crate) fn count(&mut self, record: &WatchRecord) {
        self.watches += 1;
        self.events += record.events() as u64;
        *match &record.end {
            None => &mut self.living,
            Some((
                End::Error {
                    kind: ErrorKind::Compacted,
                    ..
                },
                _,
            )) => &mut self.compacted,
            Some((
                End::Error {
                    kind: ErrorKind::HistoryReset,
                    ..
                },
                _,
            )) => &mut self.history_resets,
            Some((End::Error { .. }, _)) => &mut self.unavailable,
            Some(_) => &mut self.given_up,
        } += 1;
    }

    pub(crate) fn count_clients(&mut self, client_counters: &ClientCounters) {
        self.breaks += client_counters.get(Counter::Breaks);
        self.resumes += client_counters.get(Counter::Resumes);
        self.torn_revisions += client_counters.get(Counter::TornRevisions);
        self.overflows += client_counters.get(Counter::Overflows);
        self.progress_notifications += client_counters.get(Counter::ProgressNotifications);
        self.silent_streams += client_counters.get(Counter::SilentStreams);
        self.stale_events += client_counters.get(Counter::StaleEvents);
        self.untrusted_notifications += client_counters.get(Counter::UntrustedNotifications);
    }

    /// Returns the counters that apply to a mode.
    pub(crate) fn rows_of(&self, mode: Mode) -> impl Iterator<Item = (&'static str, u64)> {
        self.rows().into_iter().filter(move |(name, _)| match mode {
            Mode::Cluster => !name.starts_with("relay_") && !name.starts_with("journal_"),
            _ if name.starts_with("rollback") => mode == Mode::Rollbacks,
            _ if name.starts_with("grown_") => false,
            Mode::Rollbacks => *name == "repairs",
            Mode::Relays => !name.starts_with("journal_") && !WITHOUT_RELAYS.contains(name),
            Mode::Journal(_) => !name.starts_with("relay_") && !WITHOUT_JOURNAL.contains(name),
        })
    }

    /// Returns the situations that should have been reached, but were not.
    pub(crate) fn missed(&self, mode: Mode) -> Vec<&'static str> {
        let zero = self
            .rows_of(mode)
            .filter(|(name, count)| *count == 0 && !MAY_BE_ZERO.contains(name));
        zero.map(|(name, _)| name).collect()
    }
}
