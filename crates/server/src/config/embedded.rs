//! The configuration of a server inside another program.
//!
//! The same code builds it as for the binary. Flags that this code never reads, such as those of the logger, have no
//! effect, and are reported in a warning.

use std::fmt;
use std::net::SocketAddr;

use stentor_transport::Url;
use stentor_transport::tls_config::OwnCertificate;

use super::args::{RequestedAction, read_args};
use super::bootstrap::{self, KnowsMembers};
use super::error::{ConfigError, usage};
use super::flags::{self, Flag, Urls};
use super::relay::ServerRole;
use super::values::{Values, is_everywhere};
use super::{Config, DescriptorShare, build, cert_dir, file, journal, relay, secrets};

/// The client URL that a member without sockets advertises. Every member needs a client URL, since the other members
/// take it as the sign that the member has started before.
const PLACEHOLDER_CLIENT_URL: &str = "http://localhost:0";

/// The settings that the embedding program passed to the builder.
#[derive(Default)]
pub(crate) struct Embedding {
    /// Command lines, of which later ones take precedence.
    pub(crate) flags: Vec<Vec<String>>,
    pub(crate) is_in_memory: bool,
    pub(crate) descriptors: DescriptorShare,
}

/// Leaves out the flags, since `--journal` may have a password.
impl fmt::Debug for Embedding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Embedding")
            .field("is_in_memory", &self.is_in_memory)
            .finish_non_exhaustive()
    }
}

impl Embedding {
    /// Returns the configuration and any warnings. `peer_address` is the address of a peer socket that the embedding
    /// program has already bound.
    pub(crate) fn load(
        &self,
        peer_address: Option<SocketAddr>,
        knows_members: KnowsMembers,
    ) -> Result<(Config, Vec<String>), ConfigError> {
        let (config, warnings) = self
            .build(peer_address, knows_members)
            .map_err(ConfigError::without_secrets)?;
        Ok((config, secrets::hide_in_all(&warnings)))
    }

    fn build(
        &self,
        peer_address: Option<SocketAddr>,
        knows_members: KnowsMembers,
    ) -> Result<(Config, Vec<String>), ConfigError> {
        let mut values = Values::embedded();
        let mut warnings = self.read_values(&mut values)?;
        self.check_data_location(&values)?;

        let role = if values.has(flags::SOURCE) {
            ServerRole::Relay
        } else {
            ServerRole::Member
        };
        if let Some(address) = peer_address {
            use_peer_socket(&mut values, address)?;
        }
        journal::check_flags(&values, role)?;

        cert_dir::derive(&mut values)?;
        derive_client_urls(&mut values)?;
        derive_peer_urls(&mut values)?;
        if !self.is_in_memory {
            bootstrap::relax_if_done(&mut values, knows_members, &mut warnings);
        }

        let config = build::build(&values, &mut warnings)?;
        let config = relay::relay(&values, role, config)?;
        // An embedded server reads no environment variables.
        let mut config = journal::journal(&values, &|_| None, config)?;
        config.descriptors = self.descriptors;
        config.listens_for_its_cluster = false;
        if self.is_in_memory {
            config.keep_in_memory();
        }

        check_peer_ports(&config)?;
        self.check_certificates(&config, &mut warnings)?;
        for flag in values.unread() {
            warnings.push(format!("--{flag} has no effect in this server"));
        }
        Ok((config, warnings))
    }

    /// Refuses certificates that can't be stored, and warns about those that no socket uses.
    fn check_certificates(
        &self,
        config: &Config,
        warnings: &mut Vec<String>,
    ) -> Result<(), ConfigError> {
        let sides = [
            (
                &config.client_tls,
                config.client_listeners().any(Url::is_secure),
                "clients",
            ),
            (
                &config.peer_tls,
                config.listen_peer_urls.iter().any(Url::is_secure),
                "members",
            ),
        ];

        for (tls, is_used, side) in sides {
            let Some(tls) = tls else { continue };
            if self.is_in_memory && matches!(tls.certificate, OwnCertificate::SelfSigned { .. }) {
                return Err(usage!(
                    "--auto-tls and --peer-auto-tls keep their certificates on disk: use `data_dir`"
                ));
            }
            if !is_used {
                warnings.push(format!(
                    "the certificates for {side} have no effect without an https:// URL"
                ));
            }
        }
        Ok(())
    }

    /// Reads the flags and the configuration file into `values`. Returns the warnings.
    fn read_values(&self, values: &mut Values) -> Result<Vec<String>, ConfigError> {
        self.read_flags(values)?;
        let Some(path) = values.non_empty(flags::CONFIG_FILE).map(str::to_owned) else {
            return Ok(Vec::new());
        };

        // The flags are read again, since they take precedence over the file.
        let warnings = file::read_file(&path, values)?;
        self.read_flags(values)?;
        Ok(warnings)
    }

    fn read_flags(&self, values: &mut Values) -> Result<(), ConfigError> {
        for flags in &self.flags {
            if read_args(flags, values)? != RequestedAction::Run {
                return Err(usage!("{flags:?} don't start a server"));
            }
        }
        Ok(())
    }

    fn check_data_location(&self, values: &Values) -> Result<(), ConfigError> {
        match self.is_in_memory {
            true if values.has(flags::DATA_DIR) || values.has(flags::WAL_DIR) => Err(usage!(
                "a server in memory has no --data-dir and no --wal-dir: remove them"
            )),
            false if !values.has(flags::DATA_DIR) => Err(usage!(
                "the server needs a place for its data: call `data_dir` or `in_memory`"
            )),
            _ => Ok(()),
        }
    }
}

fn check_peer_ports(config: &Config) -> Result<(), ConfigError> {
    if config.initial_peer_urls().any(|url| url.port() == 0) {
        return Err(usage!(
            "other members can't connect to port 0: choose a port, or bind a socket and pass it to `peer_listener`"
        ));
    }
    Ok(())
}

/// Sets the default client URLs: listen on none, and advertise the URLs that the server listens on.
fn derive_client_urls(values: &mut Values) -> Result<(), ConfigError> {
    values.derive(flags::LISTEN_CLIENT_URLS, "");

    let urls = advertisable_urls(
        values,
        flags::LISTEN_CLIENT_URLS,
        flags::ADVERTISE_CLIENT_URLS,
    )?;
    let advertised = if urls.is_empty() {
        PLACEHOLDER_CLIENT_URL
    } else {
        &urls
    };
    values.derive(flags::ADVERTISE_CLIENT_URLS, advertised);
    Ok(())
}

/// Returns the peer URLs that were given for this member, if any.
fn own_peer_urls(values: &Values) -> String {
    if values.is_given(flags::INITIAL_ADVERTISE_PEER_URLS) {
        return values
            .unparsed(flags::INITIAL_ADVERTISE_PEER_URLS)
            .to_owned();
    }

    let name = values.text(flags::NAME);
    let own_urls = values
        .list(flags::INITIAL_CLUSTER)
        .filter_map(|item| item.strip_prefix(name)?.strip_prefix('='));
    own_urls.collect::<Vec<_>>().join(",")
}

fn use_peer_socket(values: &mut Values, address: SocketAddr) -> Result<(), ConfigError> {
    if values.is_given(flags::LISTEN_PEER_URLS) {
        return Err(usage!(
            "`peer_listener` and --listen-peer-urls can't be combined: remove one of them"
        ));
    }

    let is_secure = values.has(flags::CERT_DIR) || own_peer_urls(values).starts_with("https://");
    let scheme = if is_secure { "https" } else { "http" };
    values.derive(flags::LISTEN_PEER_URLS, &format!("{scheme}://{address}"));
    Ok(())
}

/// By default, the server listens for other members at the URLs that it advertises to them, and vice versa.
fn derive_peer_urls(values: &mut Values) -> Result<(), ConfigError> {
    let own_urls = own_peer_urls(values);
    values.derive(flags::LISTEN_PEER_URLS, &own_urls);

    if own_urls.is_empty() && values.has(flags::LISTEN_PEER_URLS) {
        let urls = advertisable_urls(
            values,
            flags::LISTEN_PEER_URLS,
            flags::INITIAL_ADVERTISE_PEER_URLS,
        )?;
        values.derive(flags::INITIAL_ADVERTISE_PEER_URLS, &urls);
    }
    Ok(())
}

/// Returns the URLs of the flag `listen`, as the default for the flag `advertise`. Fails on an address such as
/// `0.0.0.0`, unless `advertise` is given.
fn advertisable_urls(
    values: &Values,
    listen: Flag<Urls>,
    advertise: Flag<Urls>,
) -> Result<String, ConfigError> {
    match values.listen_urls(listen)?.into_iter().find(is_everywhere) {
        Some(url) if !values.is_given(advertise) => Err(usage!(
            "others can't connect to {url}: set --{advertise} to an address of this machine"
        )),
        _ => Ok(values.unparsed(listen).to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::flags::{Effect, sections};
    use super::*;

    fn load(flags: &[&str]) -> Result<(Config, Vec<String>), ConfigError> {
        let flags = vec![flags.iter().map(|&flag| flag.to_owned()).collect()];
        Embedding {
            flags,
            is_in_memory: true,
            ..Embedding::default()
        }
        .load(None, |_, _| false)
    }

    fn texts(urls: &[Url]) -> Vec<&str> {
        urls.iter().map(Url::as_str).collect()
    }

    #[test]
    fn an_embedded_server_has_no_sockets_by_default() {
        let (config, warnings) = load(&[]).unwrap();
        assert!(
            config.node.is_in_memory
                && config.listen_client_urls.is_empty()
                && config.listen_peer_urls.is_empty()
        );
        assert_eq!(
            (texts(&config.node.advertise_client_urls), warnings),
            (vec![PLACEHOLDER_CLIENT_URL], vec![])
        );
    }

    #[test]
    fn a_relay_in_memory_has_the_budgets_of_a_member_in_memory() {
        let (member, _) = load(&[]).unwrap();
        let (relay, _) = load(&["--source=http://10.0.0.1:1"]).unwrap();

        assert_eq!(
            relay.node.memory.memtable_bytes,
            member.node.memory.memtable_bytes
        );
        assert_eq!(
            relay.node.memory.pair_cache_bytes,
            member.node.memory.pair_cache_bytes
        );
    }

    #[test]
    fn embedded_urls_are_derived_from_each_other() {
        let (config, _) = load(&[
            "--name=a",
            "--initial-cluster=ab=http://10.0.0.2:2,a=http://10.0.0.1:1",
        ])
        .unwrap();
        assert_eq!(texts(&config.listen_peer_urls), ["http://10.0.0.1:1"]);

        let (config, _) = load(&[
            "--listen-peer-urls=http://10.0.0.1:1",
            "--listen-client-urls=http://[::1]:2",
        ])
        .unwrap();
        assert_eq!(
            texts(&config.node.initial_advertise_peer_urls),
            ["http://10.0.0.1:1"]
        );
        assert_eq!(
            texts(&config.node.advertise_client_urls),
            ["http://[::1]:2"]
        );
    }

    #[test]
    fn embedded_settings_that_cannot_work_are_refused() {
        for (flag, why) in [
            (
                "--listen-client-urls=http://0.0.0.0:1",
                "--advertise-client-urls",
            ),
            (
                "--listen-peer-urls=http://[::]:1",
                "--initial-advertise-peer-urls",
            ),
            ("--listen-peer-urls=http://127.0.0.1:0", "peer_listener"),
            ("--listen-client-urls=https://127.0.0.1:1", "--cert-file"),
            ("--data-dir=d", "in memory"),
            ("--wal-dir=d", "in memory"),
            ("--auto-tls", "data_dir"),
            ("--help", "don't start a server"),
        ] {
            let refused = load(&[flag]).unwrap_err().to_string();
            assert!(refused.contains(why), "{flag}: {refused}");
        }

        assert!(
            Embedding::default()
                .load(None, |_, _| false)
                .unwrap_err()
                .to_string()
                .contains("in_memory")
        );
    }

    #[test]
    fn embedded_settings_without_effect_are_reported() {
        for flag in [
            "log-level=debug",
            "log-outputs=file",
            "max-wals=1",
            "source-password-file=p",
        ] {
            let (_, warnings) = load(&[&format!("--{flag}")]).unwrap();
            let name = flag.split('=').next().unwrap();
            assert!(
                matches!(&warnings[..], [only] if only.contains(name)),
                "{flag}: {warnings:?}"
            );
        }

        let (_, warnings) = load(&["--cert-file=c", "--key-file=k"]).unwrap();
        assert!(warnings[0].contains("https://"), "{warnings:?}");
    }

    /// A flag that acts must be read even if another one implies it.
    #[test]
    fn embedded_settings_with_an_effect_are_not_reported() {
        let needed = "--cert-file=c --key-file=k --trusted-ca-file=a --listen-client-urls=https://127.0.0.1:1 \
                      --peer-cert-file=c --peer-key-file=k --peer-trusted-ca-file=a --listen-peer-urls=https://127.0.0.1:2 \
                      --audit-log=l --enable-log-rotation --snapshot-dir=s";
        let flags_of_members = sections()
            .filter(|section| {
                !section.title.contains("PostgreSQL") && !section.title.contains("Relays")
            })
            .flat_map(|section| section.flags)
            .filter(|flag| flag.effect == Effect::Acts)
            // Their defaults are refused if they are given.
            .filter(|flag| !flag.needs_value());

        let mut reported = Vec::new();
        for flag in flags_of_members {
            let given = format!("--{flag}={}", flag.default);
            let mut args = vec![given.as_str()];
            args.extend(needed.split(' '));

            let (_, warnings) = load(&args).unwrap();
            reported.extend(warnings.iter().map(|_| flag.name));
        }

        assert_eq!(
            reported,
            [
                "self-signed-cert-validity",
                "log-outputs",
                "log-level",
                "log-format",
                "allow-clients-without-cert",
                "allow-members-without-cert"
            ]
        );
    }

    #[test]
    fn embedded_flags_take_precedence_over_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "name: a\nmax-txn-ops: 7\n").unwrap();
        let (config, warnings) = load(&[
            "--name=b",
            &format!("--config-file={}", file.path().display()),
        ])
        .unwrap();
        assert_eq!(
            (&*config.node.name, config.node.max_txn_ops, warnings),
            ("b", 7, vec![])
        );
    }
}
