//! Collects the facts about a member that `stentorctl doctor` checks.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use stentor_journal::DatabaseError;
use stentor_node::{AutoCompaction, History, Leadership, LocalState, Node, Writes};
use stentor_proto::introspectionpb::{
    CertificateFile, DiagnosticsResponse, Listener, MemberDetails,
};
use stentor_transport::Url;
use stentor_transport::tls_config::TlsConfig;
use stentor_watch::engine::CompactedStart;

use crate::config::Config;
use crate::ops::metrics::{MemberMetrics, SnapshotMetrics};
use crate::ops::watchers::reach::reach;
use crate::version;

/// Duration above which a log sync counts as slow. This is the largest bucket bound of the sync histogram that is below
/// the default heartbeat interval.
const SLOW_SYNC: Duration = Duration::from_millis(64);

/// Source of the facts about a member.
pub(crate) struct Diagnostics {
    local: Arc<LocalState>,
    writes: Arc<Writes>,
    leadership: Arc<Leadership>,
    history: Arc<History>,
    compacted_start: CompactedStart,
    snapshots: SnapshotMetrics,
    /// Time at which a client last received a whole snapshot, or 0.
    pub(crate) snapshot_sent_unix_ms: Arc<AtomicU64>,
    tls: Vec<TlsConfig>,
    #[cfg(feature = "rocksdb")]
    data_dir: PathBuf,
    member_dir: Option<PathBuf>,
    /// The facts that only depend on the configuration.
    fixed: DiagnosticsResponse,
}

impl Diagnostics {
    pub(crate) fn new(node: &Node, config: &Config, metrics: &MemberMetrics) -> Diagnostics {
        let tls = config.client_tls.iter().chain(&config.peer_tls);
        Diagnostics {
            local: node.local.clone(),
            writes: node.writes.clone(),
            leadership: node.leadership.clone(),
            history: node.history.clone(),
            compacted_start: config.compacted_start,
            snapshots: metrics.snapshots.clone(),
            snapshot_sent_unix_ms: Arc::default(),
            tls: tls.cloned().collect(),
            #[cfg(feature = "rocksdb")]
            data_dir: config.data_dir.clone(),
            member_dir: config.member_dir(),
            fixed: fixed_facts(config),
        }
    }

    /// Returns the details that every user may see. Blocks while it queries the file system.
    pub(crate) fn details(&self) -> MemberDetails {
        let disk = self
            .member_dir
            .as_ref()
            .and_then(|path| rustix::fs::statvfs(path).ok());
        let view = self.local.view();
        let history_start = self
            .history
            .with_timeline(&view, |timeline| timeline.oldest())
            .ok();
        let retention = self.local.settings.history_retention;

        MemberDetails {
            version: version::STENTOR_VERSION.to_owned(),
            revision: view.revision().get(),
            used_bytes: view.used_bytes(),
            quota_bytes: self.writes.quota_bytes(),
            disk_bytes: disk
                .as_ref()
                .map_or(0, |disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
            disk_free_bytes: disk
                .as_ref()
                .map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
            write_error: self.write_error(|error| error.kind.to_string()),
            history_start_revision: history_start.map_or(0, |start| start.revision.get()),
            history_start_unix_ms: history_start.map_or(0, |start| start.unix_ms),
            history_retention_ms: retention.map_or(0, |retention| retention.age.as_millis() as u64),
        }
    }

    /// Returns why the member can't write, or an empty string if it can. `describe` chooses how much to reveal of an
    /// error of the journal's database, whose full text may name hosts and roles.
    fn write_error(&self, describe: fn(&DatabaseError) -> String) -> String {
        if let Some(blocker) = self.writes.blocker() {
            return blocker.to_string();
        }

        match self.leadership.database_error() {
            Some(error) => describe(&error),
            None => String::new(),
        }
    }

    /// Returns the current facts. `certificate` is the common name of the caller's certificate. Blocks while it reads files.
    pub(crate) fn collect(&self, certificate: Option<Arc<str>>) -> DiagnosticsResponse {
        let certificates_name_users =
            self.local.settings.certificates_name_users && !self.local.has_source();
        let certificate_user = match certificate {
            Some(name) if certificates_name_users => name.to_string(),
            _ => String::new(),
        };

        let sync_durations = if self.fixed.journal.is_empty() {
            &self.local.metrics.disk.wal_fsync_duration
        } else {
            self.local.metrics.journal_append_duration()
        };
        let disagreements = self.leadership.disagreements();

        DiagnosticsResponse {
            header: Some(self.local.current_header()),
            certificates: certificates(&self.tls),
            now_unix_ms: (self.local.environment.wall_unix_ms)(),
            auth_enabled: self.local.view().auth().is_enabled(),
            certificate_user,
            compacts_automatically: self.local.settings.auto_compaction != AutoCompaction::Off,
            compacted_unix_ms: self.local.compacted_unix_ms(),
            watch_reach: Some(reach(
                &self.local.view(),
                &self.history,
                self.compacted_start,
            )),
            snapshot_interval_ms: milliseconds(&self.snapshots.interval),
            scheduled_snapshot_unix_ms: milliseconds(&self.snapshots.last_success),
            sent_snapshot_unix_ms: self.snapshot_sent_unix_ms.load(Ordering::Relaxed),
            slow_log_syncs: sync_durations.count_above(SLOW_SYNC),
            log_syncs: sync_durations.count_above(Duration::ZERO),
            write_error: self.write_error(DatabaseError::to_string),
            journal_warning: self.leadership.database_warning().unwrap_or_default(),
            journal_disagreements: disagreements.iter().map(ToString::to_string).collect(),
            #[cfg(feature = "rocksdb")]
            lost_writes: lost_writes(&self.data_dir),
            ..self.fixed.clone()
        }
    }
}

/// Returns the facts that depend only on the configuration.
fn fixed_facts(config: &Config) -> DiagnosticsResponse {
    let client_listeners = config
        .listen_client_urls
        .iter()
        .chain(&config.listen_client_http_urls)
        .map(|url| listener(url, config.client_tls.as_ref()))
        .collect();
    let peer_listeners = config
        .listen_peer_urls
        .iter()
        .map(|url| listener(url, config.peer_tls.as_ref()))
        .collect();
    let journal = config.journal.as_ref().map(ToString::to_string);

    DiagnosticsResponse {
        client_listeners,
        peer_listeners,
        slow_log_sync_ms: SLOW_SYNC.as_millis() as u64,
        skips_syncs: config.node.unsafe_no_fsync,
        journal: journal.unwrap_or_default(),
        ..DiagnosticsResponse::default()
    }
}

fn milliseconds(seconds: &Gauge) -> u64 {
    u64::try_from(seconds.get())
        .unwrap_or(0)
        .saturating_mul(1_000)
}

/// Returns the folders of the set-aside stores that contain lost writes.
#[cfg(feature = "rocksdb")]
fn lost_writes(data_dir: &std::path::Path) -> Vec<String> {
    let folders = crate::data_dir::lost_writes(data_dir).unwrap_or_default();
    folders
        .iter()
        .map(|folder| folder.display().to_string())
        .collect()
}

fn listener(url: &Url, tls: Option<&TlsConfig>) -> Listener {
    Listener {
        url: url.as_str().to_owned(),
        is_local: url.is_loopback() || url.socket().is_some(),
        is_encrypted: url.is_secure(),
        requires_certificate: url.is_secure() && tls.is_some_and(|tls| tls.trusted_ca.is_some()),
    }
}

#[cfg(feature = "tls")]
fn certificates(configs: &[TlsConfig]) -> Vec<CertificateFile> {
    let mut files = Vec::new();
    for (path, expiry) in stentor_transport::tls::read_expiries(configs) {
        let since_epoch = expiry.and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
        files.push(CertificateFile {
            path: path.display().to_string(),
            expires_unix_ms: since_epoch.unwrap_or_default().as_millis() as u64,
        });
    }
    files
}

#[cfg(not(feature = "tls"))]
fn certificates(_: &[TlsConfig]) -> Vec<CertificateFile> {
    Vec::new()
}
