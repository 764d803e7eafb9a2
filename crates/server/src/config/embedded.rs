//! The configuration of a server inside another program.
//!
//! It is built by the same code as that of the binary. Whatever that code doesn't read, such as the flags of the
//! logger, can't have an effect, and is reported.

use std::fmt;
use std::net::SocketAddr;

use stentor_transport::Url;
use stentor_transport::tls_config::OwnCertificate;

use super::args::{Asked, read_args};
use super::bootstrap::{self, KnowsMembers};
use super::error::{ConfigError, usage};
use super::values::{Values, is_everywhere, list};
use super::{Config, DescriptorShare, build, cert_dir, file, journal, relay, secrets};

/// The client URL of a member without sockets. It needs one, since that tells the others that it has started before.
const NOWHERE: &str = "http://localhost:0";

/// The settings that a program has given.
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
    /// Returns the configuration and the warnings about it. `peer_address` is that of a socket that is already bound.
    pub(crate) fn load(
        &self,
        peer_address: Option<SocketAddr>,
        knows_members: KnowsMembers,
    ) -> Result<(Config, Vec<String>), ConfigError> {
        let (config, warnings) = self
            .build(peer_address, knows_members)
            .map_err(ConfigError::without_secrets)?;
        Ok((
            config,
            warnings
                .iter()
                .map(|warning| secrets::hide(warning))
                .collect(),
        ))
    }

    fn build(
        &self,
        peer_address: Option<SocketAddr>,
        knows_members: KnowsMembers,
    ) -> Result<(Config, Vec<String>), ConfigError> {
        let mut values = Values::embedded();
        let mut warnings = Vec::new();
        self.read_flags(&mut values)?;
        let path = values.text("config-file").to_owned();
        if !path.is_empty() {
            warnings = file::read_file(&path, &mut values)?;
            self.read_flags(&mut values)?;
        }
        self.check_data_location(&values)?;
        let is_relay = values.has("source");
        peer_address.map_or(Ok(()), |address| use_peer_socket(&mut values, address))?;
        journal::check_flags(&values, is_relay)?;
        cert_dir::derive(&mut values)?;
        derive_client_urls(&mut values)?;
        derive_peer_urls(&mut values)?;
        if !self.is_in_memory {
            bootstrap::relax_if_done(&mut values, knows_members, &mut warnings);
        }
        let config = relay::relay(&values, is_relay, build::build(&values, &mut warnings)?)?;
        let mut config = journal::journal(&values, &|_| None, config)?;
        config.descriptors = self.descriptors;
        if config
            .node
            .initial_cluster
            .values()
            .flatten()
            .any(|url| url.port() == 0)
        {
            return Err(usage!(
                "other members can't connect to port 0: choose a port, or bind a socket and pass it to `peer_listener`"
            ));
        }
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
        if self.is_in_memory {
            config.keep_in_memory();
        }
        warnings.extend(
            values
                .unread()
                .map(|name| format!("--{name} has no effect in this server")),
        );
        Ok((config, warnings))
    }

    fn read_flags(&self, values: &mut Values) -> Result<(), ConfigError> {
        self.flags
            .iter()
            .try_for_each(|flags| match read_args(flags, values)? {
                Asked::Run => Ok(()),
                _ => Err(usage!("{flags:?} don't start a server")),
            })
    }

    fn check_data_location(&self, values: &Values) -> Result<(), ConfigError> {
        match self.is_in_memory {
            true if values.has("data-dir") || values.has("wal-dir") => Err(usage!(
                "a server in memory has no --data-dir and no --wal-dir: remove them"
            )),
            false if !values.has("data-dir") => Err(usage!(
                "the server needs a place for its data: call `data_dir` or `in_memory`"
            )),
            _ => Ok(()),
        }
    }
}

/// By default, the server has no socket for clients, and advertises those that it has.
fn derive_client_urls(values: &mut Values) -> Result<(), ConfigError> {
    values.derive("listen-client-urls", "");
    let urls = advertisable(values, "listen-client-urls", "advertise-client-urls")?;
    values.derive(
        "advertise-client-urls",
        if urls.is_empty() { NOWHERE } else { &urls },
    );
    Ok(())
}

/// Returns the peer URLs that were given for this member, if any.
fn own_peer_urls(values: &Values) -> String {
    if values.is_given("initial-advertise-peer-urls") {
        return values.text("initial-advertise-peer-urls").to_owned();
    }
    let name = values.text("name");
    let own = list(values.text("initial-cluster"))
        .filter_map(|item| item.strip_prefix(name)?.strip_prefix('='));
    own.collect::<Vec<_>>().join(",")
}

fn use_peer_socket(values: &mut Values, address: SocketAddr) -> Result<(), ConfigError> {
    if values.is_given("listen-peer-urls") {
        return Err(usage!(
            "`peer_listener` and --listen-peer-urls can't be combined: remove one of them"
        ));
    }
    let is_secure = values.has("cert-dir") || own_peer_urls(values).starts_with("https://");
    values.derive(
        "listen-peer-urls",
        &format!("{}://{address}", if is_secure { "https" } else { "http" }),
    );
    Ok(())
}

/// By default, the server listens for other members at the URLs that it advertises to them, and vice versa.
fn derive_peer_urls(values: &mut Values) -> Result<(), ConfigError> {
    let own = own_peer_urls(values);
    values.derive("listen-peer-urls", &own);
    if own.is_empty() && values.has("listen-peer-urls") {
        let urls = advertisable(values, "listen-peer-urls", "initial-advertise-peer-urls")?;
        values.derive("initial-advertise-peer-urls", &urls);
    }
    Ok(())
}

/// Returns the URLs of the flag `listen`. Fails if others can't connect to them, unless `advertise` is given.
fn advertisable(values: &Values, listen: &str, advertise: &str) -> Result<String, ConfigError> {
    match values.listen_urls(listen)?.into_iter().find(is_everywhere) {
        Some(url) if !values.is_given(advertise) => Err(usage!(
            "others can't connect to {url}: set --{advertise} to an address of this machine"
        )),
        _ => Ok(values.text(listen).to_owned()),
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
            (vec![NOWHERE], vec![])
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
        let mut reported = Vec::new();
        let of_members = sections()
            .filter(|(title, _)| !title.contains("PostgreSQL") && !title.contains("Relays"));
        for flag in of_members
            .flat_map(|(_, flags)| *flags)
            .filter(|flag| flag.effect == Effect::Acts)
        {
            let given = format!("--{}={}", flag.name, flag.default);
            let (_, warnings) = load(
                &[&*given]
                    .into_iter()
                    .chain(needed.split(' '))
                    .collect::<Vec<_>>(),
            )
            .unwrap();
            reported.extend(warnings.iter().map(|_| flag.name));
        }
        assert_eq!(
            reported,
            [
                "self-signed-cert-validity",
                "log-outputs",
                "log-level",
                "log-format"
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
