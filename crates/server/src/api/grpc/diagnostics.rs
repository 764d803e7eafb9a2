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
use crate::ops::metrics::{Metrics, SnapshotMetrics};
use crate::ops::watchers::reach::reach;
use crate::version;

/// Duration above which a sync of the log is slow: the largest bound of its histogram below the default heartbeat.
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
    pub(crate) fn new(node: &Node, config: &Config, metrics: &Metrics) -> Diagnostics {
        let clients = config
            .listen_client_urls
            .iter()
            .chain(&config.listen_client_http_urls);
        let fixed = DiagnosticsResponse {
            client_listeners: clients
                .map(|url| listener(url, config.client_tls.as_ref()))
                .collect(),
            peer_listeners: config
                .listen_peer_urls
                .iter()
                .map(|url| listener(url, config.peer_tls.as_ref()))
                .collect(),
            slow_log_sync_ms: SLOW_SYNC.as_millis() as u64,
            skips_syncs: config.node.unsafe_no_fsync,
            journal: config
                .journal
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            ..DiagnosticsResponse::default()
        };
        Diagnostics {
            local: node.local.clone(),
            writes: node.writes.clone(),
            leadership: node.leadership.clone(),
            history: node.history.clone(),
            compacted_start: config.compacted_start,
            snapshots: metrics.snapshots.clone(),
            snapshot_sent_unix_ms: Arc::default(),
            tls: config
                .client_tls
                .iter()
                .chain(&config.peer_tls)
                .cloned()
                .collect(),
            #[cfg(feature = "rocksdb")]
            data_dir: config.data_dir.clone(),
            member_dir: config.member_dir(),
            fixed,
        }
    }

    /// Returns what every user may know about the member. Blocks while it asks the file system.
    pub(crate) fn details(&self) -> MemberDetails {
        let disk = self
            .member_dir
            .as_ref()
            .and_then(|path| rustix::fs::statvfs(path).ok());
        let view = self.local.view();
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
        }
    }

    /// Returns why the member can't write, or an empty text. The cause of a database's error may name hosts and roles.
    fn write_error(&self, describe: fn(&DatabaseError) -> String) -> String {
        let blocker = self.writes.blocker().map(|blocker| blocker.to_string());
        blocker
            .or_else(|| self.leadership.database_error().as_ref().map(describe))
            .unwrap_or_default()
    }

    /// Returns the current facts. `certificate` is the common name of the caller's. Blocks while it reads files.
    pub(crate) fn collect(&self, certificate: Option<Arc<str>>) -> DiagnosticsResponse {
        let names_user = self.local.settings.certificates_name_users && !self.local.has_source();
        let milliseconds = |seconds: &Gauge| {
            u64::try_from(seconds.get())
                .unwrap_or(0)
                .saturating_mul(1_000)
        };
        let syncs = match self.fixed.journal.is_empty() {
            true => &self.local.metrics.disk.wal_fsync_duration,
            false => self.local.metrics.journal_append_duration(),
        };
        let disagreements = self.leadership.disagreements();
        DiagnosticsResponse {
            header: Some(self.local.current_header()),
            certificates: certificates(&self.tls),
            now_unix_ms: (self.local.environment.wall_unix_ms)(),
            auth_enabled: self.local.view().auth().is_enabled(),
            certificate_user: certificate
                .filter(|_| names_user)
                .as_deref()
                .unwrap_or_default()
                .to_owned(),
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
            slow_log_syncs: syncs.count_above(SLOW_SYNC),
            log_syncs: syncs.count_above(Duration::ZERO),
            write_error: self.write_error(DatabaseError::to_string),
            journal_warning: self.leadership.database_warning().unwrap_or_default(),
            journal_disagreements: disagreements.iter().map(ToString::to_string).collect(),
            #[cfg(feature = "rocksdb")]
            lost_writes: lost_writes(&self.data_dir),
            ..self.fixed.clone()
        }
    }
}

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
    let file = |(path, expires): (PathBuf, Option<std::time::SystemTime>)| CertificateFile {
        path: path.display().to_string(),
        expires_unix_ms: expires
            .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok())
            .map_or(0, |since| since.as_millis() as u64),
    };
    stentor_transport::tls::read_expiries(configs)
        .into_iter()
        .map(file)
        .collect()
}

#[cfg(not(feature = "tls"))]
fn certificates(_: &[TlsConfig]) -> Vec<CertificateFile> {
    Vec::new()
}
