//! Builds a validated [`Config`] from the given values.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use stentor_mvcc::history::Retention;
use stentor_node::{AutoCompaction, Quota};
use stentor_proto::layout;
use stentor_transport::{Keepalive, Url};
use stentor_watch::engine::CompactedStart;

use super::bootstrap::is_same_address;
use super::error::{ConfigError, refused, usage};
use super::flags::Effect;
use super::gates::Gates;
use super::values::{Values, list, parse_bool, parse_duration};
use super::{
    Config, ConsoleConfig, DescriptorShare, InitialClusterState, LogConfig, MetricsLevel, access,
    audit, corruption, memory, snapshots, tls, tokens, traces,
};

/// Quota unless another is set, or if it is set to 0.
const DEFAULT_QUOTA_BYTES: u64 = 8 << 30;
/// Minimum interval of progress notifications. Sending them more often would cause noticeable load.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum election timeout in milliseconds. With a longer one, a failed member would go unnoticed.
const MAX_ELECTION_MILLIS: u64 = 50_000;
/// Minimum number of heartbeats per election timeout, so that a leader may miss some of them.
const ELECTION_PER_HEARTBEAT: u64 = 5;

pub(crate) fn build(values: &Values, warnings: &mut Vec<String>) -> Result<Config, ConfigError> {
    refuse_unsafe(values)?;
    warn(values, warnings);
    let name = values.text("name").to_owned();
    let (data_dir, wal_dir) = directories(values);
    let election_timeout = election_timeout(values)?;
    let initial_cluster = initial_cluster(values, &name)?;
    // Unix sockets are refused, since other machines can't connect to them.
    values.peer_urls("listen-peer-urls")?;
    let listen_peer_urls = values.listen_urls("listen-peer-urls")?;
    let listen_client_urls = listen_client_urls(values)?;
    let (client_tls, peer_tls) = tls::both(values, &data_dir, warnings)?;
    let has_client_certificates = client_tls
        .as_ref()
        .is_some_and(|tls| tls.trusted_ca.is_some());
    let snapshots = snapshots::snapshots(values, &data_dir, &wal_dir)?;
    let gates = Gates::read(values, warnings)?;
    let audit = audit::audit(values)?;
    let node = stentor_node::Settings {
        is_in_memory: false,
        advertise_client_urls: values.urls("advertise-client-urls")?,
        initial_advertise_peer_urls: initial_cluster.get(&name).cloned().unwrap_or_default(),
        initial_cluster,
        initial_cluster_token: values.text("initial-cluster-token").to_owned(),
        cluster_id: id(values, "cluster-id")?,
        member_id: id(values, "member-id")?,
        force_new_cluster: values.bool("force-new-cluster"),
        supported_version: stentor_state::version::SUPPORTED,
        strict_reconfig_check: values.bool("strict-reconfig-check"),
        max_learners: u32::try_from(values.uint("max-learners")).unwrap_or(u32::MAX),
        election_timeout,
        heartbeat_interval: Duration::from_millis(values.uint("heartbeat-interval")),
        snapshot_count: values.uint("snapshot-count"),
        snapshot_catchup_entries: values.uint("snapshot-catchup-entries"),
        keeps_log: values.bool("keep-log"),
        quota: match values
            .text("quota-backend-bytes")
            .parse::<i64>()
            .unwrap_or(0)
        {
            0 => Quota::Bytes(DEFAULT_QUOTA_BYTES),
            bytes => u64::try_from(bytes).map_or(Quota::Unlimited, Quota::Bytes),
        },
        max_txn_ops: bounded(values, "max-txn-ops")?,
        max_request_bytes: bounded(values, "max-request-bytes")?,
        max_backpressure_wait: values.duration("max-backpressure-wait"),
        memory: memory::memory(values.uint("memory-bytes")),
        kept_tombstone_bytes: stentor_mvcc::Options::default().kept_tombstone_bytes,
        auto_compaction: auto_compaction(values)?,
        history_retention: history_retention(values)?,
        records_users: audit.is_some(),
        certificates_name_users: values.bool("client-cert-auth"),
        learner_serves: values.bool("learner-serves"),
        compaction_batch_limit: bounded(values, "compaction-batch-limit")?,
        compaction_sleep_interval: values.duration("compaction-sleep-interval"),
        corruption_checks: corruption::checks(values, &gates)?,
        lease_checkpoints: gates.lease_checkpoints(values, warnings)?,
        tokens: tokens::tokens(values, warnings)?,
        bcrypt_cost: tokens::bcrypt_cost(values)?,
        warning_apply_duration: values.duration("warning-apply-duration"),
        unsafe_no_fsync: values.bool("unsafe-no-fsync"),
        name,
    };
    Ok(Config {
        node,
        data_dir,
        wal_dir,
        listen_client_urls,
        listen_client_http_urls: values.listen_urls("listen-client-http-urls")?,
        listen_metrics_urls: values.listen_urls("listen-metrics-urls")?,
        browser_rules: access::browser_rules(values, has_client_certificates, warnings)?,
        serves_json: values.bool("enable-grpc-gateway"),
        console: values.bool("ui").then(|| ConsoleConfig {
            is_writable: values.bool("ui-write"),
        }),
        client_tls,
        peer_tls,
        listen_peer_urls,
        needs_peer_sockets: values.is_given("listen-peer-urls"),
        compacted_start: match values.bool("watch-survives-compaction") {
            true => CompactedStart::Accept,
            false => CompactedStart::Cancel,
        },
        initial_cluster_state: values.choice(
            "initial-cluster-state",
            &[
                ("new", InitialClusterState::New),
                ("existing", InitialClusterState::Existing),
                ("auto", InitialClusterState::Auto),
            ],
        )?,
        wait_cluster_ready_timeout: values.duration("experimental-wait-cluster-ready-timeout"),
        descriptors: DescriptorShare::All,
        max_concurrent_streams: bounded(values, "max-concurrent-streams")?,
        keepalive: keepalive(values),
        snapshots,
        prefix_metrics: Some(values.text("prefix-metrics").to_owned())
            .filter(|prefix| !prefix.is_empty()),
        watch_progress_notify_interval: progress_interval(values, warnings),
        slow_watcher_time: values.duration("slow-watcher-time"),
        warning_unary_request_duration: values.duration("warning-unary-request-duration"),
        traces: traces::traces(values, warnings)?,
        metrics: values.choice(
            "metrics",
            &[
                ("basic", MetricsLevel::Basic),
                ("extensive", MetricsLevel::Extensive),
            ],
        )?,
        log: LogConfig::default(),
        audit,
        read_only_after_disk_failure: values.bool("read-only-after-disk-failure"),
        auto_repair: values.bool("auto-repair"),
        relay: None,
        journal: None,
    })
}

/// Returns the data directory, and the directory of the log.
pub(super) fn directories(values: &Values) -> (PathBuf, PathBuf) {
    let data_dir = values
        .path("data-dir")
        .unwrap_or_else(|| format!("{}.etcd", values.text("name")).into());
    let wal_dir = values
        .path("wal-dir")
        .unwrap_or_else(|| layout::default_log(&data_dir));
    (data_dir, wal_dir)
}

fn history_retention(values: &Values) -> Result<Option<Retention>, ConfigError> {
    let age = values.duration("history-retention");
    let quota_bytes = values.uint("history-quota-bytes");
    if !age.is_zero() && quota_bytes == 0 {
        return Err(usage!("--history-quota-bytes must be above 0"));
    }
    Ok((!age.is_zero()).then_some(Retention { age, quota_bytes }))
}

fn refuse_unsafe(values: &Values) -> Result<(), ConfigError> {
    for (flag, text) in values.given_with(Effect::Unsafe) {
        // YAML reads `proxy: off` as false.
        let asks = !text.is_empty() && text != flag.default && parse_bool(text) != Some(false);
        if asks {
            return Err(refused!(
                "--{} is not supported, and ignoring it would be unsafe: remove it to start without this feature",
                flag.name
            ));
        }
    }
    Ok(())
}

/// Adds warnings about settings that have no effect, or put data or the quorum at risk.
fn warn(values: &Values, warnings: &mut Vec<String>) {
    let ignored = values.given_with(Effect::Ignored);
    warnings
        .extend(ignored.map(|(flag, _)| format!("--{} has no effect in this version", flag.name)));
    if values.bool("unsafe-no-fsync") {
        warnings
            .push("--unsafe-no-fsync: acknowledged writes are lost if the machine fails".into());
    }
    if !values.bool("strict-reconfig-check") {
        warnings.push(
            "--strict-reconfig-check=false: members are added and removed even if that costs the cluster its quorum"
                .into(),
        );
    }
}

fn election_timeout(values: &Values) -> Result<Duration, ConfigError> {
    let heartbeat = values.uint("heartbeat-interval");
    let election = values.uint("election-timeout");
    if heartbeat == 0 || election == 0 {
        return Err(usage!(
            "--heartbeat-interval and --election-timeout must be greater than 0"
        ));
    }
    if heartbeat.saturating_mul(ELECTION_PER_HEARTBEAT) > election {
        return Err(usage!(
            "--election-timeout ({election} ms) must be at least {ELECTION_PER_HEARTBEAT} times --heartbeat-interval \
             ({heartbeat} ms)"
        ));
    }
    if election > MAX_ELECTION_MILLIS {
        return Err(usage!(
            "--election-timeout ({election} ms) must be at most {MAX_ELECTION_MILLIS} ms"
        ));
    }
    Ok(Duration::from_millis(election))
}

fn listen_client_urls(values: &Values) -> Result<Vec<Url>, ConfigError> {
    if values.is_given("listen-client-urls") && !values.is_given("advertise-client-urls") {
        return Err(usage!(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly"
        ));
    }
    let urls = values.listen_urls("listen-client-urls")?;
    if urls.is_empty() && !values.is_embedded {
        return Err(usage!(
            "--listen-client-urls is empty: set it to a URL such as http://0.0.0.0:2379"
        ));
    }
    if values.urls("advertise-client-urls")?.is_empty() {
        return Err(usage!(
            "--advertise-client-urls is empty: set it to a URL such as http://HOST:2379"
        ));
    }
    Ok(urls)
}

/// Returns the members in `--initial-cluster` by name. Without this flag, this member is the only one.
fn initial_cluster(values: &Values, name: &str) -> Result<BTreeMap<String, Vec<Url>>, ConfigError> {
    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for item in list(values.text("initial-cluster")) {
        let Some((member, url)) = item.split_once('=') else {
            return Err(usage!(
                "--initial-cluster: {item:?} is not in the form NAME=URL"
            ));
        };
        let url = Url::parse_peer(url).map_err(|why| usage!("--initial-cluster: {url} {why}"))?;
        members.entry(member.to_owned()).or_default().push(url);
    }
    let peers = values.peer_urls("initial-advertise-peer-urls")?;
    if members.is_empty() {
        return Ok([(name.to_owned(), peers)].into());
    }
    let Some(own) = members.get(name) else {
        return Err(usage!(
            "--initial-cluster does not name this member: add {name}=URL, or correct --name"
        ));
    };
    // A name that can't be resolved yet is no reason to refuse, since only the URLs in --initial-cluster are used.
    let cover = |these: &[Url], those: &[Url]| {
        those.iter().all(|that| {
            these.contains(that)
                || these
                    .iter()
                    .any(|this| is_same_address(this, that).unwrap_or(true))
        })
    };
    if values.is_given("initial-advertise-peer-urls") && !(cover(own, &peers) && cover(&peers, own))
    {
        return Err(usage!(
            "--initial-cluster has {} for {name}, --initial-advertise-peer-urls has {}: they must be the same, or \
             resolve to the same addresses",
            own.iter().map(Url::as_str).collect::<Vec<_>>().join(","),
            values.text("initial-advertise-peer-urls")
        ));
    }
    let mut seen = BTreeSet::new();
    if let Some(url) = members
        .values()
        .flatten()
        .find(|url| !seen.insert(url.as_str()))
    {
        return Err(usage!("--initial-cluster contains {url} twice"));
    }
    Ok(members)
}

fn keepalive(values: &Values) -> Keepalive {
    let interval = values.duration("grpc-keepalive-interval");
    let timeout = values.duration("grpc-keepalive-timeout");
    Keepalive {
        min_time: values.duration("grpc-keepalive-min-time"),
        // etcd disables keepalive pings if either value is 0.
        interval: (!interval.is_zero() && !timeout.is_zero()).then_some(interval),
        timeout,
    }
}

fn auto_compaction(values: &Values) -> Result<AutoCompaction, ConfigError> {
    let text = match values.text("auto-compaction-retention") {
        // An empty value means 0, as in etcd, for the benefit of flags generated from templates.
        "" => "0",
        text => text,
    };
    let bad = |want: &str| usage!("--auto-compaction-retention: {text:?} is not {want}");
    match values.text("auto-compaction-mode") {
        "revision" => match text.parse::<i64>() {
            Ok(0) => Ok(AutoCompaction::Off),
            Ok(count @ 1..) => Ok(AutoCompaction::Revisions(count as u64)),
            _ => Err(bad("a number of revisions")),
        },
        "periodic" | "" => {
            let kept = match text.parse::<u64>() {
                Ok(hours) => hours.checked_mul(3600).map(Duration::from_secs),
                Err(_) => parse_duration(text),
            };
            match kept {
                Some(Duration::ZERO) => Ok(AutoCompaction::Off),
                Some(kept) => Ok(AutoCompaction::Periodic(kept)),
                None => Err(bad("a duration such as 5m, or a number of hours")),
            }
        }
        other => Err(usage!(
            "--auto-compaction-mode: {other:?} is neither periodic nor revision"
        )),
    }
}

fn progress_interval(values: &Values, warnings: &mut Vec<String>) -> Duration {
    let asked = values.duration("watch-progress-notify-interval");
    if asked.is_zero() {
        return Values::default().duration("watch-progress-notify-interval");
    }
    if asked < MIN_PROGRESS_INTERVAL {
        warnings.push(
            "--watch-progress-notify-interval is too short: using the minimum of 100ms".into(),
        );
    }
    asked.max(MIN_PROGRESS_INTERVAL)
}

/// Parses a number that is at least 1 and fits into its type.
fn bounded<T: TryFrom<u64>>(values: &Values, name: &str) -> Result<T, ConfigError> {
    let number = values.uint(name);
    match T::try_from(number) {
        Ok(fits) if number > 0 => Ok(fits),
        _ => Err(usage!("--{name}: {number} is out of range")),
    }
}

/// Parses an id, which is decimal, or hexadecimal after `0x`. 0 is refused, since it stands for "none" in the protocol.
fn id(values: &Values, name: &str) -> Result<Option<u64>, ConfigError> {
    let text = values.text(name);
    if text.is_empty() {
        return Ok(None);
    }
    let parsed = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    match parsed {
        Ok(id) if id != 0 => Ok(Some(id)),
        _ => Err(usage!(
            "--{name}: {text:?} is not a valid ID: use a decimal number, or 0x and hexadecimal digits, greater than 0"
        )),
    }
}
