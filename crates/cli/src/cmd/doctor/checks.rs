//! Evaluates what the members have reported. No advice may cost data or the majority, even if it is followed blindly.

use stentor_proto::EtcdError;
use stentor_proto::introspectionpb::{DiagnosticsResponse, WatchReach};

use super::survey::{Cluster, Server};
use super::{Check, Finding, Status};
use crate::print::size;

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// Time before the expiry of a certificate from which the server warns, too.
const EXPIRY_WARNING: u64 = 30 * DAY;
/// Maximum age of a compaction or a snapshot that a client has asked for: a daily job may be late, but not miss twice.
const RECENT: u64 = 2 * DAY;
/// Share of the quota, in percent, above which a write that doesn't fit raises the alarm.
pub(super) const FULL_PERCENT: i64 = 80;

/// Returns the findings of a check; at least one.
pub(super) fn run(check: Check, cluster: &Cluster) -> Vec<Finding> {
    let mut found = Findings::default();
    let only_relays = cluster.servers.iter().all(|server| server.is_relay);
    let summary = match check {
        Check::Voters | Check::Backups if only_relays => {
            return vec![Finding::new(
                Status::Skipped,
                "this concerns the source of a relay: run doctor there",
                "",
            )];
        }
        Check::Voters if cluster.has_journal() => {
            let journal = cluster
                .servers
                .iter()
                .find_map(|server| server.diagnostics.as_ref().ok());
            let journal = journal.map_or("a database", |report| &report.journal);
            return vec![Finding::new(
                Status::Skipped,
                format!("no majority is needed: the log is in {journal}"),
                "",
            )];
        }
        Check::Health => health(cluster, &mut found),
        Check::Voters => voters(cluster, &mut found),
        Check::Compaction => compaction(cluster, &mut found),
        Check::Watches => watches(cluster, &mut found),
        Check::Quota => quota(cluster, &mut found),
        Check::Certificates => certificates(cluster, &mut found),
        Check::Backups => backups(cluster, &mut found),
        Check::Access => access(cluster, &mut found),
        Check::Disk => disk(cluster, &mut found),
        Check::Clock => clock(cluster, &mut found),
    };
    // Without the member list, we may have missed members.
    if found.0.is_empty() && cluster.members.is_none() && !only_relays {
        found.add(Status::Unknown, None, NO_LIST, "");
    }
    if found.0.is_empty() {
        found.add(Status::Ok, None, summary, "");
    }
    if check == Check::Health && !cluster.out_of_reach.is_empty() {
        let why = "not examined by any check, since other members advertise the same URL; add them to --endpoints";
        found.0.push(Finding {
            members: cluster.out_of_reach.clone(),
            ..Finding::new(Status::Skipped, why, "")
        });
    }
    found.0
}

const NO_LIST: &str = "no endpoint has listed the members; name a voter in --endpoints";

const JOURNAL_ADVICE: &str = "Read its log, and check the database. Members resume by themselves when it is back.\n\
                              Don't delete their caches meanwhile: if the database has lost data, they still have it.";

/// Collects the problems and unknowns of one check.
#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    /// Adds a finding. The same one for several servers is listed once.
    fn add(
        &mut self,
        status: Status,
        server: Option<&Server>,
        message: impl Into<String>,
        advice: &'static str,
    ) {
        let new = Finding::new(status, message, advice);
        let name = server.map(|server| server.name.clone());
        match self
            .0
            .iter_mut()
            .find(|old| (old.status, &old.message) == (new.status, &new.message))
        {
            Some(old) => old.members.extend(name),
            None => self.0.push(Finding {
                members: Vec::from_iter(name),
                ..new
            }),
        }
    }

    fn problem(&mut self, server: &Server, message: impl Into<String>, advice: &'static str) {
        self.add(Status::Problem, Some(server), message, advice);
    }

    fn unknown(&mut self, server: &Server, why: &str) {
        self.add(Status::Unknown, Some(server), why, "");
    }

    /// Returns the servers that have reported their diagnostics, and notes the others as unknown.
    fn reports<'a>(&mut self, cluster: &'a Cluster) -> Vec<(&'a Server, &'a DiagnosticsResponse)> {
        let mut reports = Vec::new();
        for server in &cluster.servers {
            match &server.diagnostics {
                Ok(report) => reports.push((server, report)),
                Err(why) => self.unknown(server, why),
            }
        }
        reports
    }
}

// Each of the checks returns the summary that is shown if it finds nothing.

fn health(cluster: &Cluster, found: &mut Findings) -> String {
    for server in &cluster.servers {
        // A member that refuses this client may well be healthy.
        let refusals = [
            EtcdError::PermissionDenied,
            EtcdError::UserEmpty,
            EtcdError::AuthFailed,
        ];
        let is_refusal =
            |why: &&String| refusals.iter().any(|refusal| why.contains(refusal.text()));
        if let Some(refusal) = server.health_error.as_ref().filter(is_refusal) {
            found.unknown(server, refusal);
        } else if let Some(health_error) = &server.health_error {
            let advice = if server.is_relay {
                "Run doctor at its source, which `stentorctl relay status` names. If that is healthy, read the relay's log."
            } else if health_error.contains("CORRUPT") {
                "Read the members' logs to find the cause. Don't disarm this alarm before you know it."
            } else if health_error.contains("NOSPACE") {
                "Free space as the check of the quota says. The alarm then clears by itself."
            } else if cluster.has_journal() {
                JOURNAL_ADVICE
            } else {
                "Check that it runs and can be reached, and read its log. If data is lost, see docs/guides/recovery.md.\n\
                 Don't stop other members or delete a data directory meanwhile."
            };
            found.problem(server, health_error, advice);
        }
        for disagreement in server
            .diagnostics
            .iter()
            .flat_map(|report| &report.journal_disagreements)
        {
            let advice = "Keep that cache: unless it has run on a copy of the database, it has writes that were lost.\n\
                          See \"A cache disagrees\" in docs/guides/postgresql.md.";
            found.problem(server, disagreement, advice);
        }
        for folder in server
            .diagnostics
            .iter()
            .flat_map(|report| &report.lost_writes)
        {
            let advice = "Members went back to older copies of their data. Keep this folder: it may be the only copy.\n\
                          See \"Get lost writes back\" in docs/guides/recovery.md.";
            found.problem(
                server,
                format!("{folder} has writes that the cluster has lost"),
                advice,
            );
        }
        if let Some(report) = server
            .diagnostics
            .as_ref()
            .ok()
            .filter(|report| !report.write_error.is_empty())
        {
            let advice = match cluster.has_journal() {
                true => JOURNAL_ADVICE,
                false => {
                    "Check its disk for free space and errors. Don't delete files in its data directory."
                }
            };
            found.problem(
                server,
                format!("can't write: {}", report.write_error),
                advice,
            );
        }
    }
    format!(
        "healthy: {}",
        cluster
            .servers
            .iter()
            .map(|server| server.name.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    )
}

fn voters(cluster: &Cluster, found: &mut Findings) -> String {
    let Some(members) = &cluster.members else {
        return String::new();
    };
    let voters = members.iter().filter(|member| !member.is_learner).count();
    if voters % 2 == 0 {
        let message = format!(
            "{voters} voters survive no more failures than {}",
            voters.saturating_sub(1)
        );
        let advice = "When all members are healthy, add one with `member add --learner`, and then promote it.";
        found.add(Status::Problem, None, message, advice);
    }
    if voters == 1 {
        "1 voter, which must not fail".to_owned()
    } else {
        // Doesn't say how many may fail, since some may have failed already.
        format!(
            "{voters} voters, of which {} must be running",
            voters / 2 + 1
        )
    }
}

/// Reports the reach that all members have, since a watcher may resume on any of them.
fn watches(cluster: &Cluster, found: &mut Findings) -> String {
    let mut common = WatchReach::default();
    for (server, report) in found.reports(cluster) {
        let Some(reach) = report.watch_reach else {
            found.unknown(
                server,
                "this version doesn't report how far back watchers can start",
            );
            continue;
        };
        common.events = common.events.max(reach.events);
        common.net_changes = common.net_changes.max(reach.net_changes);
        common.far_from_deletes = common.far_from_deletes.max(reach.far_from_deletes);
    }

    format!(
        "all events from revision {}; quiet ranges and net changes from {}, or from {} if far from deleted keys",
        common.events, common.net_changes, common.far_from_deletes
    )
}

fn compaction(cluster: &Cluster, found: &mut Findings) -> String {
    let reports = found.reports(cluster);
    if reports
        .iter()
        .all(|(_, report)| report.compacts_automatically)
    {
        return "the history is compacted automatically".to_owned();
    }
    let advice = "Set auto-compaction-retention on all members, to 1h for example, and restart them one at a time.\n\
                  Not needed if a client compacts, as Kubernetes does every five minutes.";
    // If some members compact automatically, a recent compaction need not come from a client.
    let is_mixed = reports
        .iter()
        .any(|(server, report)| report.compacts_automatically && !server.is_relay);
    let members = reports.iter().filter(|(server, _)| !server.is_relay);
    let age = members
        .filter_map(|(_, report)| age(report, report.compacted_unix_ms))
        .min();
    let message = match age {
        _ if is_mixed => {
            "automatic compaction is off here, and stops whenever such a member leads".to_owned()
        }
        Some(age) if age <= RECENT => {
            return format!("a client compacted the history {} ago", span(age));
        }
        Some(age) => format!(
            "the last compaction was {} ago, so the history grows until the quota is full",
            span(age)
        ),
        None => {
            "no compaction since the start, so the history grows until the quota is full".to_owned()
        }
    };
    for (server, _) in reports
        .iter()
        .filter(|(_, report)| !report.compacts_automatically)
    {
        found.problem(server, &message, advice);
    }
    String::new()
}

fn quota(cluster: &Cluster, found: &mut Findings) -> String {
    let mut fullest = None;
    for server in &cluster.servers {
        if let (Ok(status), Some(free)) = (&server.status, server.free_bytes)
            && free < status.db_size.unsigned_abs()
        {
            let used = size(status.db_size.unsigned_abs());
            let message = format!(
                "its disk has {} free, which is less than the {used} of its store",
                size(free)
            );
            let advice = "A repair or a restore needs room for a second store, and the disk may be full before the quota.\n\
                          Compact the history, or enlarge the disk to three times the quota.";
            found.problem(server, message, advice);
        }
        let (used, quota) = match &server.status {
            Ok(status) if status.db_size_quota > 0 => (status.db_size, status.db_size_quota),
            // 0 means no quota for Stentor, but etcd before 3.6 always reports it.
            Ok(status) if status.db_size_quota < 0 || server.diagnostics.is_ok() => continue,
            other => {
                let why = other
                    .as_ref()
                    .err()
                    .map_or("it doesn't report its quota", String::as_str);
                found.unknown(server, why);
                continue;
            }
        };
        let percent = used.saturating_mul(100) / quota;
        let message = format!("{percent} % of {} is used", size(quota.unsigned_abs()));
        if percent >= FULL_PERCENT {
            let advice = "Writes stop at 100 %. `stentorctl top` shows what takes the space. Compact the history,\n\
                          or raise quota-backend-bytes on all members. Each needs three times as much disk,\n\
                          and 100 bytes of memory for each key: see docs/guides/sizing.md.";
            found.problem(server, &message, advice);
        }
        fullest = fullest.max(Some((percent, message)));
    }
    fullest.map_or_else(|| "there is no quota".to_owned(), |(_, message)| message)
}

fn certificates(cluster: &Cluster, found: &mut Findings) -> String {
    let advice = "Renew it with the same CA, and copy the new files over the old ones; no restart is needed.\n\
                  With a CA of stentorctl, run `stentorctl cert renew`, and add --ca if ca.crt expires.";
    let mut files = Vec::new();
    for (server, report) in found.reports(cluster) {
        files.extend(
            report
                .certificates
                .iter()
                .map(|file| (Some(server), file, report.now_unix_ms)),
        );
    }
    files.extend(
        cluster
            .own_certificate
            .iter()
            .map(|file| (None, file, cluster.now_unix_ms)),
    );
    for &(server, file, now) in &files {
        let what = match file.expires_unix_ms {
            0 => "can't be read as a certificate".to_owned(),
            end if end <= now => format!("expired {} ago", span(now - end)),
            end if end - now < EXPIRY_WARNING => format!("expires in {}", span(end - now)),
            _ => continue,
        };
        let owner = if server.is_none() {
            "this client's "
        } else {
            ""
        };
        found.add(
            Status::Problem,
            server,
            format!("{owner}{} {what}", file.path),
            advice,
        );
    }
    let first = files
        .iter()
        .map(|(_, file, now)| file.expires_unix_ms.saturating_sub(*now))
        .min();
    first.map_or_else(
        || "there are none to renew".to_owned(),
        |left| format!("the first expires in {}", span(left)),
    )
}

fn backups(cluster: &Cluster, found: &mut Findings) -> String {
    let mut newest = None;
    let mut is_covered = false;
    for (server, report) in found.reports(cluster) {
        let scheduled = age(report, report.scheduled_snapshot_unix_ms);
        let sent = age(report, report.sent_snapshot_unix_ms);
        newest = [newest, scheduled, sent].into_iter().flatten().min();
        is_covered |= report.snapshot_interval_ms > 0 || sent.is_some_and(|age| age <= RECENT);
        // A snapshot is due after one interval, and may take a while.
        let limit = report
            .snapshot_interval_ms
            .saturating_add((report.snapshot_interval_ms / 2).max(MINUTE));
        if report.snapshot_interval_ms > 0 && scheduled.is_none_or(|age| age > limit) {
            let message = scheduled.map_or_else(
                || "no scheduled snapshot has succeeded yet".to_owned(),
                |age| format!("the newest scheduled snapshot is {} old", span(age)),
            );
            let advice = "Its log says why. Check the space and the permissions of snapshot-dir.\n\
                          Until then, back up with `stentorctl snapshot save`.";
            found.problem(server, message, advice);
        }
    }
    let summary = newest.map(|age| format!("the newest snapshot is {} old", span(age)));
    // A member that didn't respond may be the one with the snapshots.
    if !is_covered && found.0.is_empty() && cluster.members.is_some() {
        let message = summary
            .as_deref()
            .unwrap_or("no snapshots are scheduled, and none was saved since the members started");
        let advice = match cluster.has_journal() {
            true => {
                "Run `stentorctl snapshot save` daily. If you back up the database instead, skip this check."
            }
            false => {
                "Set snapshot-dir, or run `stentorctl snapshot save` daily. Keep copies on another machine."
            }
        };
        found.add(Status::Problem, None, message, advice);
    }
    summary.unwrap_or_default()
}

fn access(cluster: &Cluster, found: &mut Findings) -> String {
    let reports = found.reports(cluster);
    for &(server, report) in &reports {
        for listener in report
            .client_listeners
            .iter()
            .filter(|listener| !listener.is_local)
        {
            if !report.auth_enabled && !listener.requires_certificate {
                let message = format!(
                    "anyone who reaches {} can read and change everything",
                    listener.url
                );
                let advice = "Give all clients certificates or users first. Then require them, with cert-dir\n\
                              or `stentorctl auth enable`. Until then, restrict the port with a firewall.";
                found.problem(server, message, advice);
            } else if !listener.is_encrypted {
                let message = format!("passwords and data are not encrypted at {}", listener.url);
                found.problem(
                    server,
                    message,
                    "Add an https URL, move all clients to it, and then remove this one.",
                );
            }
        }
        for listener in report
            .peer_listeners
            .iter()
            .filter(|it| !it.is_local && !it.requires_certificate)
        {
            let message = format!("anyone who reaches {} can act as a member", listener.url);
            let advice = "Let only the other members through the firewall to this port, or require peer certificates.\n\
                          To change to https, update one member at a time with `member update`.";
            found.problem(server, message, advice);
        }
    }
    let is_public = reports.iter().any(|(_, report)| {
        report
            .client_listeners
            .iter()
            .any(|listener| !listener.is_local)
    });
    let summary = match is_public {
        _ if reports.iter().all(|(_, report)| report.auth_enabled) => "authentication is enabled",
        true => {
            "clients need a certificate; without authentication, each of them may do everything"
        }
        false => "only local clients can connect",
    };
    summary.to_owned()
}

fn disk(cluster: &Cluster, found: &mut Findings) -> String {
    let mut limit = 0;
    for (server, report) in found.reports(cluster) {
        let slow = report.slow_log_syncs;
        let all = report.log_syncs;
        let is_slow = slow > (all / 100).max(2);
        limit = limit.max(report.slow_log_sync_ms);
        if !report.journal.is_empty() {
            if !report.journal_warning.is_empty() {
                let advice = "Writes get slower until it ends. End it in the database, unless it will finish soon.";
                found.problem(server, &report.journal_warning, advice);
            }
            if is_slow {
                let message =
                    format!("{slow} of {all} appends since its start took more than {limit} ms");
                let advice = "Check the load and the disks of the database and its standby, and the network to them.";
                found.problem(server, message, advice);
            }
        } else if report.skips_syncs {
            let advice = "Remove that setting, unless the data is disposable.";
            found.problem(
                server,
                "with unsafe-no-fsync, a power failure loses acknowledged writes",
                advice,
            );
        } else if all == 0 {
            found.unknown(server, "it has written nothing since its start");
        } else if is_slow {
            let message = format!(
                "{slow} of {all} syncs since its start took more than {} ms",
                report.slow_log_sync_ms
            );
            let advice = "Slow syncs delay writes and cause elections. Keep other work off its disk, or use an SSD.";
            found.problem(server, message, advice);
        }
    }
    let what = if cluster.has_journal() {
        "appends to the journal"
    } else {
        "syncs of the log"
    };
    format!("{what} rarely or never take more than {limit} ms")
}

fn clock(cluster: &Cluster, found: &mut Findings) -> String {
    let advice = "Check the time service (NTP) on both machines. Stentor needs no restart.";
    // The least and the most by which each clock can be ahead of this machine's.
    let mut clocks = Vec::new();
    for (server, report) in found.reports(cluster) {
        let ahead_of = |time: u64| i128::from(report.now_unix_ms) - i128::from(time);
        clocks.push((
            server,
            ahead_of(server.asked_unix_ms.1),
            ahead_of(server.asked_unix_ms.0),
        ));
    }
    clocks.sort_by_key(|&(_, least, most)| least + most);
    let Some(&(median, low, high)) = clocks.get(clocks.len().saturating_sub(1) / 2) else {
        return String::new();
    };
    let mut compare = |server: &Server, least: i128, most: i128, limit: u64, other: &str| {
        let (certain, side) = if least > 0 {
            (least, "ahead of")
        } else {
            (-most, "behind")
        };
        if certain > limit.into() {
            let message = format!(
                "its clock is {} {side} that of {other}",
                span(certain.try_into().unwrap_or(u64::MAX))
            );
            found.problem(server, message, advice);
        } else if most - least > (2 * limit).into() {
            found.unknown(server, "the responses were too slow to compare clocks");
        }
    };
    for &(server, least, most) in clocks
        .iter()
        .filter(|(server, ..)| !std::ptr::eq(*server, median))
    {
        compare(server, least - high, most - low, SECOND, &median.name);
    }
    // All members could be wrong in the same way.
    compare(median, low, high, MINUTE, "this machine");
    "no clock differs".to_owned()
}

/// Returns how long ago something happened on a server, in milliseconds, or `None` for the time 0.
fn age(report: &DiagnosticsResponse, unix_ms: u64) -> Option<u64> {
    (unix_ms > 0).then(|| report.now_unix_ms.saturating_sub(unix_ms))
}

/// Formats milliseconds roughly, rounded down.
fn span(ms: u64) -> String {
    let units = [(DAY, "d"), (HOUR, "h"), (MINUTE, "m")];
    let (size, unit) = units
        .into_iter()
        .find(|(size, _)| ms >= 2 * size)
        .unwrap_or((SECOND, "s"));
    format!("{}{unit}", ms / size)
}
