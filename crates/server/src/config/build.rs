//! Builds a validated [`Config`] from the given values.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use stentor_conventions::layout;
use stentor_conventions::parse_bool;
use stentor_mvcc::history::Retention;
use stentor_node::{AutoCompaction, Quota};
use stentor_transport::{Keepalive, Url};
use stentor_watch::engine::CompactedStart;

use super::bootstrap::is_same_address;
use super::error::{ConfigError, refused, usage};
use super::flags::{self, Effect, Flag, Text};
use super::gates::Gates;
use super::values::{Values, parse_duration};
use super::{
    Config, ConsoleConfig, DescriptorShare, InitialClusterState, LogConfig, MetricsLevel, access,
    audit, corruption, generation, memory, root_password, snapshots, tls, tokens, traces,
};

/// Quota if `--quota-backend-bytes` is unset or 0.
const DEFAULT_QUOTA_BYTES: u64 = 8 << 30;
/// Minimum interval of progress notifications. Sending them more often would cause noticeable load.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum election timeout in milliseconds. With a longer one, a failed member would go unnoticed.
const MAX_ELECTION_MILLIS: u64 = 50_000;
/// Minimum number of heartbeats per election timeout, so that a leader may miss some of them.
const MIN_HEARTBEATS_PER_ELECTION: u64 = 5;

/// The members of a new cluster by name, with their peer URLs.
type InitialCluster = BTreeMap<String, Vec<Url>>;

/// Validates the values, and returns the settings of a member that uses Raft.
pub(crate) fn build(values: &Values, warnings: &mut Vec<String>) -> Result<Config, ConfigError> {
    refuse_unsafe(values)?;
    add_general_warnings(values, warnings);

    let (data_dir, wal_dir) = directories(values);
    check_election_timeout(values)?;
    let initial_cluster = initial_cluster(values)?;

    let listen_peer_urls = listen_peer_urls(values)?;
    let listen_client_urls = listen_client_urls(values)?;
    let (client_tls, peer_tls) = tls::both(values, &data_dir, warnings)?;

    let snapshots = snapshots::snapshots(values, &data_dir, &wal_dir)?;
    let gates = Gates::read(values, warnings)?;
    let audit = audit::audit(values)?;
    let node = node_settings(values, initial_cluster, &gates, warnings)?;
    let mut peer_urls = node.initial_advertise_peer_urls.iter();
    let listens_for_its_cluster =
        peer_urls.any(|url| url.as_str() != flags::INITIAL_ADVERTISE_PEER_URLS.default);

    Ok(Config {
        node,
        data_dir,
        wal_dir,
        generation: generation::generation(values)?,
        listen_client_urls,
        listen_client_http_urls: values.listen_urls(flags::LISTEN_CLIENT_HTTP_URLS)?,
        listen_metrics_urls: values.listen_urls(flags::LISTEN_METRICS_URLS)?,
        browser_rules: access::browser_rules(values, client_tls.as_ref(), warnings)?,
        serves_json: values.bool(flags::ENABLE_GRPC_GATEWAY),
        console: values.bool(flags::UI).then(|| ConsoleConfig {
            is_writable: values.bool(flags::UI_WRITE),
        }),
        client_tls,
        peer_tls,
        listen_peer_urls,
        needs_peer_sockets: values.is_given(flags::LISTEN_PEER_URLS),
        compacted_start: match values.bool(flags::WATCH_SURVIVES_COMPACTION) {
            true => CompactedStart::Accept,
            false => CompactedStart::Cancel,
        },
        initial_cluster_state: initial_cluster_state(values)?,
        listens_for_its_cluster,
        root_password: root_password::root_password(values)?,
        wait_cluster_ready_timeout: values.duration(flags::EXPERIMENTAL_WAIT_CLUSTER_READY_TIMEOUT),
        descriptors: DescriptorShare::All,
        max_concurrent_streams: positive_number(values, flags::MAX_CONCURRENT_STREAMS)?,
        keepalive: keepalive(values),
        snapshots,
        prefix_metrics: values.non_empty(flags::PREFIX_METRICS).map(str::to_owned),
        watch_progress_notify_interval: progress_interval(values, warnings),
        slow_watcher_time: values.duration(flags::SLOW_WATCHER_TIME),
        warning_unary_request_duration: values.duration(flags::WARNING_UNARY_REQUEST_DURATION),
        traces: traces::traces(values, warnings)?,
        metrics: metrics_level(values)?,
        log: LogConfig::default(),
        audit,
        read_only_after_disk_failure: values.bool(flags::READ_ONLY_AFTER_DISK_FAILURE),
        db_backup: values.bool(flags::DB_BACKUP),
        auto_repair: values.bool(flags::AUTO_REPAIR),
        relay: None,
        journal: None,
    })
}

fn node_settings(
    values: &Values,
    initial_cluster: InitialCluster,
    gates: &Gates<'_>,
    warnings: &mut Vec<String>,
) -> Result<stentor_node::NodeSettings, ConfigError> {
    let name = values.text(flags::NAME);

    Ok(stentor_node::NodeSettings {
        name: name.to_owned(),
        is_in_memory: false,
        advertise_client_urls: values.urls(flags::ADVERTISE_CLIENT_URLS)?,
        initial_advertise_peer_urls: initial_cluster.get(name).cloned().unwrap_or_default(),
        initial_cluster,
        initial_cluster_token: values.text(flags::INITIAL_CLUSTER_TOKEN).to_owned(),
        cluster_id: id(values, flags::CLUSTER_ID)?,
        member_id: id(values, flags::MEMBER_ID)?,
        force_new_cluster: values.bool(flags::FORCE_NEW_CLUSTER),
        starts_afresh: false,
        is_relay: false,
        supported_version: stentor_state::version::SUPPORTED,
        strict_reconfig_check: values.bool(flags::STRICT_RECONFIG_CHECK),
        max_learners: u32::try_from(values.uint(flags::MAX_LEARNERS)).unwrap_or(u32::MAX),

        election_timeout: Duration::from_millis(values.uint(flags::ELECTION_TIMEOUT)),
        initial_election_tick_advance: values.bool(flags::INITIAL_ELECTION_TICK_ADVANCE),
        heartbeat_interval: Duration::from_millis(values.uint(flags::HEARTBEAT_INTERVAL)),
        snapshot_count: values.uint(flags::SNAPSHOT_COUNT),
        snapshot_catchup_entries: values.uint(flags::SNAPSHOT_CATCHUP_ENTRIES),
        keeps_log: values.bool(flags::KEEP_LOG),
        unsafe_no_fsync: values.bool(flags::UNSAFE_NO_FSYNC),
        learner_serves: values.bool(flags::LEARNER_SERVES),

        quota: quota(values),
        max_txn_ops: positive_number(values, flags::MAX_TXN_OPS)?,
        max_request_bytes: positive_number(values, flags::MAX_REQUEST_BYTES)?,
        applier_gate_divisor: 1,
        max_backpressure_wait: values.duration(flags::MAX_BACKPRESSURE_WAIT),
        memory: memory::memory(values.uint(flags::MEMORY_BYTES)),
        warning_apply_duration: values.duration(flags::WARNING_APPLY_DURATION),

        kept_tombstone_bytes: stentor_mvcc::Options::default().kept_tombstone_bytes,
        auto_compaction: auto_compaction(values)?,
        history_retention: history_retention(values)?,
        compaction_batch_limit: positive_number(values, flags::COMPACTION_BATCH_LIMIT)?,
        compaction_sleep_interval: values.duration(flags::COMPACTION_SLEEP_INTERVAL),
        corruption_checks: corruption::checks(values, gates)?,
        lease_checkpoints: gates.lease_checkpoints(values, warnings)?,

        records_users: values.has(flags::AUDIT_LOG),
        certificates_name_users: values.bool(flags::CLIENT_CERT_AUTH),
        requires_login: values.is_given(flags::INITIAL_ROOT_PASSWORD_FILE),
        tokens: tokens::tokens(values, warnings)?,
        bcrypt_cost: tokens::bcrypt_cost(values)?,
    })
}

fn quota(values: &Values) -> Quota {
    match values.int(flags::QUOTA_BACKEND_BYTES) {
        ..0 => Quota::Unlimited,
        0 => Quota::Bytes(DEFAULT_QUOTA_BYTES),
        bytes => Quota::Bytes(bytes.unsigned_abs()),
    }
}

fn initial_cluster_state(values: &Values) -> Result<InitialClusterState, ConfigError> {
    let states = [
        ("new", InitialClusterState::New),
        ("existing", InitialClusterState::Existing),
        ("auto", InitialClusterState::Auto),
    ];
    values.choice(flags::INITIAL_CLUSTER_STATE, &states)
}

fn metrics_level(values: &Values) -> Result<MetricsLevel, ConfigError> {
    let levels = [
        ("basic", MetricsLevel::Basic),
        ("extensive", MetricsLevel::Extensive),
    ];
    values.choice(flags::METRICS, &levels)
}

/// Returns the data directory, and the directory of the log.
pub(super) fn directories(values: &Values) -> (PathBuf, PathBuf) {
    let data_dir = values
        .path(flags::DATA_DIR)
        .unwrap_or_else(|| format!("{}.etcd", values.text(flags::NAME)).into());
    let wal_dir = values
        .path(flags::WAL_DIR)
        .unwrap_or_else(|| layout::default_log(&data_dir));
    (data_dir, wal_dir)
}

fn history_retention(values: &Values) -> Result<Option<Retention>, ConfigError> {
    let age = values.duration(flags::HISTORY_RETENTION);
    let quota_bytes = values.uint(flags::HISTORY_QUOTA_BYTES);

    if age.is_zero() {
        return Ok(None);
    }
    if quota_bytes == 0 {
        return Err(usage!("--history-quota-bytes must be above 0"));
    }
    Ok(Some(Retention { age, quota_bytes }))
}

/// Fails if a flag enables an unsupported feature that would be unsafe to ignore.
fn refuse_unsafe(values: &Values) -> Result<(), ConfigError> {
    for (flag, text) in values.given_with(Effect::Unsafe) {
        // YAML reads `proxy: off` as false.
        let is_enabled =
            !text.is_empty() && text != flag.default && parse_bool(text) != Some(false);
        if is_enabled {
            return Err(refused!(
                "--{} is not supported, and ignoring it would be unsafe: remove it to start without this feature",
                flag.name
            ));
        }
    }
    Ok(())
}

/// Adds warnings about settings that have no effect, or put data or the quorum at risk.
fn add_general_warnings(values: &Values, warnings: &mut Vec<String>) {
    for (flag, _) in values.given_with(Effect::Ignored) {
        warnings.push(format!("--{flag} has no effect in this version"));
    }

    if values.bool(flags::UNSAFE_NO_FSYNC) {
        warnings
            .push("--unsafe-no-fsync: acknowledged writes are lost if the machine fails".into());
    }
    if !values.bool(flags::STRICT_RECONFIG_CHECK) {
        warnings.push(
            "--strict-reconfig-check=false: members are added and removed even if that costs the cluster its quorum"
                .into(),
        );
    }
}

fn check_election_timeout(values: &Values) -> Result<(), ConfigError> {
    let heartbeat = values.uint(flags::HEARTBEAT_INTERVAL);
    let election = values.uint(flags::ELECTION_TIMEOUT);

    if heartbeat == 0 || election == 0 {
        return Err(usage!(
            "--heartbeat-interval and --election-timeout must be greater than 0"
        ));
    }
    if heartbeat.saturating_mul(MIN_HEARTBEATS_PER_ELECTION) > election {
        return Err(usage!(
            "--election-timeout ({election} ms) must be at least {MIN_HEARTBEATS_PER_ELECTION} times \
             --heartbeat-interval ({heartbeat} ms)"
        ));
    }
    if election > MAX_ELECTION_MILLIS {
        return Err(usage!(
            "--election-timeout ({election} ms) must be at most {MAX_ELECTION_MILLIS} ms"
        ));
    }
    Ok(())
}

fn listen_peer_urls(values: &Values) -> Result<Vec<Url>, ConfigError> {
    // Parsing them as peer URLs rejects Unix sockets, which other machines can't connect to.
    values.peer_urls(flags::LISTEN_PEER_URLS)?;
    values.listen_urls(flags::LISTEN_PEER_URLS)
}

fn listen_client_urls(values: &Values) -> Result<Vec<Url>, ConfigError> {
    if values.is_given(flags::LISTEN_CLIENT_URLS) && !values.is_given(flags::ADVERTISE_CLIENT_URLS)
    {
        return Err(usage!(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly"
        ));
    }

    let urls = values.listen_urls(flags::LISTEN_CLIENT_URLS)?;
    if urls.is_empty() && !values.is_embedded {
        return Err(usage!(
            "--listen-client-urls is empty: set it to a URL such as http://0.0.0.0:2379"
        ));
    }

    if values.urls(flags::ADVERTISE_CLIENT_URLS)?.is_empty() {
        return Err(usage!(
            "--advertise-client-urls is empty: set it to a URL such as http://HOST:2379"
        ));
    }
    Ok(urls)
}

/// Returns the members in `--initial-cluster` by name. Without this flag, this member is the only one.
fn initial_cluster(values: &Values) -> Result<InitialCluster, ConfigError> {
    let name = values.text(flags::NAME);
    let members = parse_members(values)?;

    let advertised = values.peer_urls(flags::INITIAL_ADVERTISE_PEER_URLS)?;
    if members.is_empty() {
        return Ok([(name.to_owned(), advertised)].into());
    }

    let Some(own_urls) = members.get(name) else {
        return Err(usage!(
            "--initial-cluster does not name this member: add {name}=URL, or correct --name"
        ));
    };
    if values.is_given(flags::INITIAL_ADVERTISE_PEER_URLS)
        && !(covers(own_urls, &advertised) && covers(&advertised, own_urls))
    {
        return Err(usage!(
            "--initial-cluster has {} for {name}, --initial-advertise-peer-urls has {}: they must be the same, or \
             resolve to the same addresses",
            own_urls
                .iter()
                .map(Url::as_str)
                .collect::<Vec<_>>()
                .join(","),
            values.unparsed(flags::INITIAL_ADVERTISE_PEER_URLS)
        ));
    }

    let mut seen = BTreeSet::new();
    for url in members.values().flatten() {
        if !seen.insert(url.as_str()) {
            return Err(usage!("--initial-cluster contains {url} twice"));
        }
    }
    Ok(members)
}

fn parse_members(values: &Values) -> Result<InitialCluster, ConfigError> {
    let mut members = InitialCluster::new();
    for item in values.list(flags::INITIAL_CLUSTER) {
        let Some((member, url)) = item.split_once('=') else {
            return Err(usage!(
                "--initial-cluster: {item:?} is not in the form NAME=URL"
            ));
        };

        let url = Url::parse_peer(url).map_err(|why| usage!("--initial-cluster: {url} {why}"))?;
        members.entry(member.to_owned()).or_default().push(url);
    }
    Ok(members)
}

/// Returns whether each of the `wanted` URLs resolves to the address of one of `urls`.
///
/// A host name that can't be resolved yet counts as a match. That is safe, since the member only uses the URLs in
/// `--initial-cluster`.
fn covers(urls: &[Url], wanted: &[Url]) -> bool {
    wanted.iter().all(|wanted| {
        urls.contains(wanted)
            || urls
                .iter()
                .any(|url| is_same_address(url, wanted).unwrap_or(true))
    })
}

fn keepalive(values: &Values) -> Keepalive {
    let interval = values.duration(flags::GRPC_KEEPALIVE_INTERVAL);
    let timeout = values.duration(flags::GRPC_KEEPALIVE_TIMEOUT);

    Keepalive {
        min_time: values.duration(flags::GRPC_KEEPALIVE_MIN_TIME),
        // etcd disables keepalive pings if either value is 0.
        interval: (!interval.is_zero() && !timeout.is_zero()).then_some(interval),
        timeout,
    }
}

fn auto_compaction(values: &Values) -> Result<AutoCompaction, ConfigError> {
    let text = match values.text(flags::AUTO_COMPACTION_RETENTION) {
        // An empty value means 0, as in etcd, for the benefit of flags generated from templates.
        "" => "0",
        text => text,
    };

    match values.text(flags::AUTO_COMPACTION_MODE) {
        "revision" => compaction_by_revisions(text),
        "periodic" | "" => compaction_by_age(text),
        other => Err(usage!(
            "--auto-compaction-mode: {other:?} is neither periodic nor revision"
        )),
    }
}

fn compaction_by_revisions(text: &str) -> Result<AutoCompaction, ConfigError> {
    match text.parse::<i64>() {
        Ok(0) => Ok(AutoCompaction::Off),
        Ok(count @ 1..) => Ok(AutoCompaction::Revisions(count as u64)),
        _ => Err(usage!(
            "--auto-compaction-retention: {text:?} is not a number of revisions"
        )),
    }
}

fn compaction_by_age(text: &str) -> Result<AutoCompaction, ConfigError> {
    let age = match text.parse::<u64>() {
        Ok(hours) => hours.checked_mul(3600).map(Duration::from_secs),
        Err(_) => parse_duration(text),
    };

    match age {
        Some(Duration::ZERO) => Ok(AutoCompaction::Off),
        Some(age) => Ok(AutoCompaction::Periodic(age)),
        None => Err(usage!(
            "--auto-compaction-retention: {text:?} is not a duration such as 5m, or a number of hours"
        )),
    }
}

fn progress_interval(values: &Values, warnings: &mut Vec<String>) -> Duration {
    let requested = values.duration(flags::WATCH_PROGRESS_NOTIFY_INTERVAL);
    if requested.is_zero() {
        return Values::default().duration(flags::WATCH_PROGRESS_NOTIFY_INTERVAL);
    }

    if requested < MIN_PROGRESS_INTERVAL {
        warnings.push(
            "--watch-progress-notify-interval is too short: using the minimum of 100ms".into(),
        );
    }
    requested.max(MIN_PROGRESS_INTERVAL)
}

/// Parses a number that is at least 1 and fits into its type.
fn positive_number<T: TryFrom<u64>>(values: &Values, flag: Flag<u64>) -> Result<T, ConfigError> {
    let number = values.uint(flag);
    match T::try_from(number) {
        Ok(fits) if number > 0 => Ok(fits),
        _ => Err(usage!("--{flag}: {number} is out of range")),
    }
}

/// Parses an id, which is decimal, or hexadecimal after `0x`. 0 is refused, since it stands for "none" in the protocol.
fn id(values: &Values, flag: Flag<Text>) -> Result<Option<u64>, ConfigError> {
    let Some(text) = values.non_empty(flag) else {
        return Ok(None);
    };

    let parsed = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    match parsed {
        Ok(id) if id != 0 => Ok(Some(id)),
        _ => Err(usage!(
            "--{flag}: {text:?} is not a valid ID: use a decimal number, or 0x and hexadecimal digits, greater than 0"
        )),
    }
}
