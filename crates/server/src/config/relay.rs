//! Settings of `stentor relay`.

use std::path::PathBuf;
use std::time::Duration;

use stentor_conventions::layout;
use stentor_node::AutoCompaction;

use super::error::{ConfigError, refused, usage};
use super::flags::{self, Flag, Text};
use super::values::Values;
use super::{Config, InitialClusterState};

/// Time for which a relay keeps history by default. Older revisions are read from the source.
const DEFAULT_RETENTION: Duration = Duration::from_secs(600);

/// Subdirectory of the data directory with the copy of the source.
pub(crate) const COPY: &str = "relay-copy";

/// Whether a server holds its own data, or copies that of another cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ServerRole {
    Member,
    Relay,
}

/// Settings of a relay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayConfig {
    /// Endpoints of the source.
    pub source: Vec<String>,
    /// Prefix of the keys that are copied; empty for all.
    pub prefix: String,
    /// Certificate authorities that sign the source's certificates.
    pub trusted_ca_file: Option<PathBuf>,
    /// Client certificate for connections to the source, and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The user, and the file with its password.
    pub user: Option<(String, PathBuf)>,
    /// Directory given by `--data-dir`; `None` to keep the copy in memory.
    pub directory: Option<PathBuf>,
}

/// Checks the flags of a relay, and adapts the other settings to it. Returns `config` unchanged for a normal member.
pub(super) fn relay(
    values: &Values,
    role: ServerRole,
    mut config: Config,
) -> Result<Config, ConfigError> {
    if role == ServerRole::Member {
        refuse_relay_flags(values)?;
        return Ok(config);
    }

    let source = source_endpoints(values)?;
    refuse_member_settings(values, &config)?;

    let identity = both_or_neither(values, flags::SOURCE_CERT_FILE, flags::SOURCE_KEY_FILE)?;
    if identity.is_some() && !values.bool(flags::LEND_SOURCE_CERT) {
        ensure_clients_need_certificates(&config)?;
    }
    let user = both_or_neither(values, flags::SOURCE_USER, flags::SOURCE_PASSWORD_FILE)?;

    let relay = RelayConfig {
        source,
        prefix: values.text(flags::PREFIX).to_owned(),
        trusted_ca_file: values.path(flags::SOURCE_TRUSTED_CA_FILE),
        identity: identity.map(|(certificate, key)| (certificate.into(), key.into())),
        user: user.map(|(name, password_file)| (name.into(), password_file.into())),
        directory: values.path(flags::DATA_DIR),
    };
    adapt_to_relay(&mut config, values, relay);
    Ok(config)
}

fn refuse_relay_flags(values: &Values) -> Result<(), ConfigError> {
    for flag in [
        flags::SOURCE,
        flags::PREFIX,
        flags::SOURCE_TRUSTED_CA_FILE,
        flags::SOURCE_CERT_FILE,
        flags::SOURCE_KEY_FILE,
        flags::SOURCE_USER,
    ] {
        if values.has(flag) {
            return Err(usage!(
                "--{flag} needs the command `relay`: stentor relay --source URL"
            ));
        }
    }
    Ok(())
}

/// Returns the endpoints in `--source`, and checks that they fit the settings for TLS.
fn source_endpoints(values: &Values) -> Result<Vec<String>, ConfigError> {
    let source: Vec<_> = values.list(flags::SOURCE).map(str::to_owned).collect();
    if source.is_empty() {
        return Err(usage!(
            "`stentor relay` needs a source: set --source=https://HOST:2379"
        ));
    }

    let uses_tls = source
        .iter()
        .any(|endpoint| endpoint.starts_with("https://"));
    for flag in [flags::SOURCE_TRUSTED_CA_FILE, flags::SOURCE_CERT_FILE] {
        if !uses_tls && values.has(flag) {
            return Err(usage!(
                "--{flag} has no effect without TLS: use https:// URLs in --source"
            ));
        }
    }
    if uses_tls && !cfg!(feature = "tls") {
        return Err(usage!(
            "an https:// source needs the feature `tls` of stentor-server: enable it"
        ));
    }

    Ok(source)
}

/// Refuses the settings that only make sense for a member with its own data.
fn refuse_member_settings(values: &Values, config: &Config) -> Result<(), ConfigError> {
    if config.node.history_retention.is_some() {
        return Err(usage!(
            "a relay reads history from its source: set --history-retention there"
        ));
    }
    if config.snapshots.is_some() {
        return Err(usage!(
            "a relay's copy has no leases or users, so it is no backup: set --snapshot-dir at the source"
        ));
    }

    if config.root_password.is_some() {
        return Err(usage!(
            "a relay has no users of its own: set --initial-root-password-file at the source"
        ));
    }

    if values.is_given(flags::WAL_DIR) || config.node.force_new_cluster {
        return Err(usage!(
            "`stentor relay` doesn't support --wal-dir and --force-new-cluster: remove them"
        ));
    }
    if config.initial_cluster_state == InitialClusterState::Existing
        || config.node.initial_cluster.len() > 1
    {
        return Err(usage!(
            "a relay has no other members: remove --initial-cluster and --initial-cluster-state. For availability, run \
             several relays behind one name"
        ));
    }
    Ok(())
}

/// Returns the values of two flags that are needed together.
fn both_or_neither(
    values: &Values,
    one: Flag<Text>,
    other: Flag<Text>,
) -> Result<Option<(&str, &str)>, ConfigError> {
    match (values.non_empty(one), values.non_empty(other)) {
        (Some(first), Some(second)) => Ok(Some((first, second))),
        (None, None) => Ok(None),
        _ => Err(usage!("--{one} and --{other} are needed together")),
    }
}

fn adapt_to_relay(config: &mut Config, values: &Values, relay: RelayConfig) {
    config.listen_peer_urls.clear();
    if !values.is_given(flags::AUTO_COMPACTION_RETENTION) {
        config.node.auto_compaction = AutoCompaction::Periodic(DEFAULT_RETENTION);
    }

    match &relay.directory {
        Some(directory) => {
            config.data_dir = directory.join(layout::MEMBER).join(COPY);
            config.wal_dir = layout::default_log(&config.data_dir);
        }
        None => {
            config.keep_in_memory();
            config.node.snapshot_catchup_entries = 1;
        }
    }

    config.node.is_relay = true;
    config.relay = Some(relay);
}

/// Refuses a listener on which anyone could use the relay's certificate for the source. Loopback addresses and Unix
/// sockets count too, since other users of the machine may reach them without being able to read the key.
fn ensure_clients_need_certificates(config: &Config) -> Result<(), ConfigError> {
    let verifies_clients = config
        .client_tls
        .as_ref()
        .is_some_and(|tls| tls.trusted_ca.is_some());
    let mut listeners = config
        .listen_client_urls
        .iter()
        .chain(&config.listen_client_http_urls);

    match listeners.find(|url| !(url.is_secure() && verifies_clients)) {
        Some(url) => Err(refused!(
            "clients of {url} need no certificate, so any of them could reach the source with --source-cert-file: listen \
             only on https:// URLs, with --trusted-ca-file or --cert-dir. If this is intended, set --lend-source-cert"
        )),
        None => Ok(()),
    }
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
            error(&[
                "relay",
                "--source=a:1",
                "--initial-cluster=default=http://localhost:2380,b=http://b:2380"
            ])
            .to_string()
            .contains("--initial-cluster")
        );
        assert!(
            error(&["relay", "--source=a:1", "--snapshot-dir=/b"])
                .to_string()
                .contains("no backup")
        );
        assert!(
            error(&["relay", "--source=a:1", "--source-user=u"])
                .to_string()
                .contains("--source-password-file")
        );

        let config = ok(&["relay", "--source", "https://a:1, b:2"]);
        assert_eq!(config.relay.unwrap().source, ["https://a:1", "b:2"]);
        let (config, _) = run(
            &["relay"],
            &[("STENTOR_SOURCE", "c:3"), ("ETCD_SOURCE", "d:4")],
        )
        .unwrap();
        assert_eq!(config.relay.unwrap().source, ["c:3"]);
    }

    #[test]
    fn certificates_for_a_source_without_tls_are_refused() {
        for source in ["--source=a:1", "--source=http://a:1"] {
            for flag in [
                "--source-trusted-ca-file=ca.crt",
                "--source-cert-file=tls.crt",
            ] {
                assert!(
                    error(&["relay", source, flag])
                        .to_string()
                        .contains("https://")
                );
            }
        }
    }

    #[test]
    fn a_certificate_for_the_source_is_lent_only_on_request() {
        let relay = [
            "relay",
            "--source=https://a:1",
            "--source-cert-file=c",
            "--source-key-file=k",
        ];
        let tls = [
            "--cert-file=c",
            "--key-file=k",
            "--advertise-client-urls=https://b:1",
        ];
        let secure = "--listen-client-urls=https://0.0.0.0:1";
        let ca = "--trusted-ca-file=ca";
        ok(&[&relay[..], &tls, &[secure, ca]].concat());

        for open in [
            &[secure][..],
            &[ca, "--listen-client-urls=http://0.0.0.0:1"],
            &[
                ca,
                "--listen-client-urls=https://0.0.0.0:1,http://127.0.0.1:2",
            ],
            &[
                ca,
                "--listen-client-urls=https://0.0.0.0:1,unix:///run/relay",
            ],
            &[ca, secure, "--listen-client-http-urls=http://0.0.0.0:2"],
        ] {
            let refusal = error(&[&relay[..], &tls, open].concat()).to_string();
            assert!(
                refusal.contains("--lend-source-cert"),
                "{open:?}: {refusal}"
            );
            ok(&[&relay[..], &tls, open, &["--lend-source-cert"]].concat());
        }
    }

    #[test]
    fn a_relay_keeps_its_copy_in_memory_or_apart_from_other_data() {
        let config = ok(&["relay", "--source=a:1"]);
        assert!(config.node.is_in_memory);
        assert_eq!(
            config.node.auto_compaction,
            AutoCompaction::Periodic(DEFAULT_RETENTION)
        );

        let config = ok(&[
            "relay",
            "--source=a:1",
            "--data-dir=/d",
            "--auto-compaction-retention=1h",
        ]);
        assert_eq!(config.relay.unwrap().directory, Some("/d".into()));
        assert_eq!(
            (config.data_dir, config.wal_dir),
            (
                "/d/member/relay-copy".into(),
                "/d/member/relay-copy/member/log".into()
            )
        );
        assert_eq!(
            config.node.auto_compaction,
            AutoCompaction::Periodic(Duration::from_secs(3600))
        );
    }
}
