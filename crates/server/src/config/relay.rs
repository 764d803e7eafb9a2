//! Settings of `stentor relay`.

use std::path::PathBuf;
use std::time::Duration;

use stentor_node::AutoCompaction;

use super::error::{ConfigError, usage};
use super::values::{Values, list};
use super::{Config, InitialClusterState};

/// Time for which a relay keeps history by default. Older revisions are read from the source.
const HISTORY: Duration = Duration::from_secs(600);

/// Default size of the cache for a copy in memory, where it saves no disk access.
const CACHE_BYTES_IN_MEMORY: usize = 8 << 20;

/// Subdirectory of the data directory with the copy of the source. It is removed when a new copy is needed,
/// and keeps the member's data after a promotion.
pub(crate) const COPY: &str = "node";

/// Settings of a relay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayConfig {
    /// Endpoints of the source.
    pub source: Vec<String>,
    /// Prefix of the keys that are copied; empty for all.
    pub prefix: String,
    /// Certificate authorities that sign the certificates of its members.
    pub trusted_ca_file: Option<PathBuf>,
    /// Certificate for connections to it, and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The user, and the file with its password.
    pub user: Option<(String, PathBuf)>,
    /// Directory given by `--data-dir`; `None` to keep the copy in memory.
    pub directory: Option<PathBuf>,
    /// Keep the copy and exit if the source was restored or replaced.
    pub keeps_diverged_copy: bool,
}

/// Checks the flags of a relay, and adapts the other settings to it. Returns `config` unchanged for a normal member.
pub(crate) fn relay(values: &Values, is_relay: bool, mut config: Config) -> Result<Config, ConfigError> {
    let source: Vec<_> = list(values.text("source")).map(str::to_owned).collect();
    if !is_relay {
        let given =
            ["source", "prefix", "source-trusted-ca-file", "source-cert-file", "source-key-file", "source-user"];
        return match given.iter().find(|flag| values.has(flag)) {
            Some(flag) => Err(usage!("--{flag} needs the command `relay`: stentor relay --source URL")),
            None => Ok(config),
        };
    }
    if source.is_empty() {
        return Err(usage!("`stentor relay` needs a source: set --source=https://HOST:2379"));
    }
    let uses_tls = source.iter().any(|endpoint| endpoint.starts_with("https://"));
    if !uses_tls && let Some(flag) = ["source-trusted-ca-file", "source-cert-file"].iter().find(|flag| values.has(flag))
    {
        return Err(usage!("--{flag} has no effect without TLS: use https:// URLs in --source"));
    }
    if uses_tls && !cfg!(feature = "tls") {
        return Err(usage!("an https:// source needs the feature `tls` of stentor-server: enable it"));
    }
    if config.node.history_retention.is_some() {
        return Err(usage!("a relay reads history from its source: set --history-retention there"));
    }
    if values.is_given("wal-dir") || config.node.force_new_cluster {
        return Err(usage!("`stentor relay` doesn't support --wal-dir and --force-new-cluster: remove them"));
    }
    if config.initial_cluster_state != InitialClusterState::New {
        return Err(usage!(
            "`stentor relay` can't join a cluster: remove --initial-cluster-state, or, after a promotion, `relay` and \
             the --source flags"
        ));
    }
    let is_cluster = config.node.initial_cluster.len() > 1;
    if is_cluster && (!values.has("data-dir") || values.has("prefix")) {
        return Err(usage!("a relay with several members in --initial-cluster needs --data-dir and no --prefix"));
    }
    let pair = |one: &str, other: &str| match (values.path(one), values.path(other)) {
        (Some(first), Some(second)) => Ok(Some((first, second))),
        (None, None) => Ok(None),
        _ => Err(usage!("--{one} and --{other} are needed together")),
    };
    let identity = pair("source-cert-file", "source-key-file")?;
    let user = pair("source-user", "source-password-file")?.map(|_| values.text("source-user").to_owned());
    let directory = values.path("data-dir");
    let relay = RelayConfig {
        source,
        prefix: values.text("prefix").to_owned(),
        trusted_ca_file: values.path("source-trusted-ca-file"),
        identity,
        user: user.zip(values.path("source-password-file")),
        keeps_diverged_copy: directory.is_some() && !values.bool("discard-diverged-copy"),
        directory,
    };
    if !is_cluster && !config.listens_for_peers {
        config.listen_peer_urls.clear();
    }
    if !values.is_given("auto-compaction-retention") {
        config.node.auto_compaction = AutoCompaction::UntilPromoted(HISTORY);
    }
    match &relay.directory {
        Some(directory) => {
            config.data_dir = directory.join(COPY);
            config.wal_dir = config.data_dir.join("log");
        }
        None => {
            config.keep_in_memory();
            config.node.snapshot_catchup_entries = 1;
            if values.uint("cache-bytes") == 0 {
                config.node.cache_bytes = config.node.cache_bytes.min(CACHE_BYTES_IN_MEMORY);
            }
        }
    }
    Ok(Config { relay: Some(relay), ..config })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{error, ok, run};
    use super::*;

    #[test]
    fn a_relay_needs_a_source() {
        assert!(error(&["relay"]).to_string().contains("--source"));
        assert!(error(&["--source=a:1"]).to_string().contains("relay"));
        assert!(
            error(&["relay", "--source=a:1", "--initial-cluster=default=http://localhost:2380,b=http://b:2380"])
                .to_string()
                .contains("--initial-cluster")
        );
        assert!(error(&["relay", "--source=a:1", "--source-user=u"]).to_string().contains("--source-password-file"));
        let config = ok(&["relay", "--source", "https://a:1, b:2"]);
        assert_eq!(config.relay.unwrap().source, ["https://a:1", "b:2"]);
        let (config, _) = run(&["relay"], &[("STENTOR_SOURCE", "c:3"), ("ETCD_SOURCE", "d:4")]).unwrap();
        assert_eq!(config.relay.unwrap().source, ["c:3"]);
    }

    #[test]
    fn certificates_for_a_source_without_tls_are_refused() {
        for source in ["--source=a:1", "--source=http://a:1"] {
            for flag in ["--source-trusted-ca-file=ca.crt", "--source-cert-file=tls.crt"] {
                assert!(error(&["relay", source, flag]).to_string().contains("https://"));
            }
        }
    }

    #[test]
    fn only_a_copy_on_disk_is_kept_when_the_source_diverges() {
        let keeps =
            |flags: &[&str]| ok(&[&["relay", "--source=a:1"], flags].concat()).relay.unwrap().keeps_diverged_copy;
        assert!(keeps(&["--data-dir=/d"]) && !keeps(&[]) && !keeps(&["--data-dir=/d", "--discard-diverged-copy"]));
    }

    #[test]
    fn a_relay_keeps_its_copy_in_memory_or_apart_from_other_data() {
        let config = ok(&["relay", "--source=a:1"]);
        assert!(config.node.is_in_memory);
        assert_eq!(config.node.auto_compaction, AutoCompaction::UntilPromoted(HISTORY));
        let config = ok(&["relay", "--source=a:1", "--data-dir=/d", "--auto-compaction-retention=1h"]);
        assert_eq!(config.relay.unwrap().directory, Some("/d".into()));
        assert_eq!((config.data_dir, config.wal_dir), ("/d/node".into(), "/d/node/log".into()));
        assert_eq!(config.node.auto_compaction, AutoCompaction::Periodic(Duration::from_secs(3600)));
    }
}
