//! `--cert-dir`: mutual TLS from one directory, and the settings that follow from its certificate. With it,
//! all members can have the same configuration file.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use stentor_transport::Url;

use super::error::{ConfigError, refused};
use super::flags::{self, Flag};
use super::values::Values;

/// Common name in the certificates of members. Clients share the CA, so this name is what keeps them from posing as
/// members.
pub(crate) const MEMBER_NAME: &str = "stentor-member";

/// Hosts that appear in every member's certificate, and so identify no member.
const SHARED_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// Sets the flags that follow from `--cert-dir`, unless they are given.
pub(super) fn derive(values: &mut Values) -> Result<(), ConfigError> {
    if !values.is_given(flags::CERT_DIR) {
        return Ok(());
    }
    let Some(directory) = values.path(flags::CERT_DIR) else {
        return Err(refused!(
            "--cert-dir is empty: set it to the directory with the certificates, or remove it to serve without TLS"
        ));
    };
    refuse_plain_urls(values)?;

    let mut files = vec![
        (flags::CERT_FILE, "tls.crt"),
        (flags::KEY_FILE, "tls.key"),
        (flags::PEER_CERT_FILE, "tls.crt"),
        (flags::PEER_KEY_FILE, "tls.key"),
        (flags::PEER_TRUSTED_CA_FILE, "ca.crt"),
    ];
    if !values.bool(flags::ALLOW_CLIENTS_WITHOUT_CERT) {
        set_if_empty(values, flags::CLIENT_CERT_AUTH, "true");
        files.push((flags::TRUSTED_CA_FILE, "ca.crt"));
    }
    for (flag, file) in files {
        set_if_empty(values, flag, &directory.join(file).to_string_lossy());
    }

    if !values.has(flags::PEER_CERT_ALLOWED_HOSTNAME) {
        set_if_empty(values, flags::PEER_CERT_ALLOWED_CN, MEMBER_NAME);
    }

    let hosts = certified_hosts(Path::new(values.text(flags::PEER_CERT_FILE)))?;
    derive_urls(values, &hosts)
}

/// Refuses a listener without TLS, where nobody needs a certificate. Loopback addresses and Unix sockets count too,
/// since other users of the machine may reach them.
fn refuse_plain_urls(values: &Values) -> Result<(), ConfigError> {
    for (flag, consent) in [
        (flags::LISTEN_CLIENT_URLS, flags::ALLOW_CLIENTS_WITHOUT_CERT),
        (
            flags::LISTEN_CLIENT_HTTP_URLS,
            flags::ALLOW_CLIENTS_WITHOUT_CERT,
        ),
        (flags::LISTEN_PEER_URLS, flags::ALLOW_MEMBERS_WITHOUT_CERT),
    ] {
        if !values.bool(consent)
            && values.is_given(flag)
            && let Some(url) = values.urls(flag)?.iter().find(|url| !url.is_secure())
        {
            return Err(refused!(
                "--cert-dir requires certificates, but {url} in --{flag} has no TLS, so anyone could use it without \
                 one: use https:// or unixs://. If this is intended, set --{consent}"
            ));
        }
    }
    Ok(())
}

/// Sets a flag unless it has a non-empty value. An empty value is typically left over from a template, and must not
/// turn off a check.
fn set_if_empty<T: Copy>(values: &mut Values, flag: Flag<T>, text: &str) {
    let given = values.take(flag).filter(|given| !given.is_empty());
    values.derive(flag, given.as_deref().unwrap_or(text));
}

#[cfg(feature = "tls")]
fn certified_hosts(file: &Path) -> Result<Vec<String>, ConfigError> {
    stentor_transport::tls::certified_hosts(file).map_err(|error| refused!("--cert-dir: {error}"))
}

#[cfg(not(feature = "tls"))]
fn certified_hosts(_: &Path) -> Result<Vec<String>, ConfigError> {
    Err(refused!(
        "--cert-dir: this server was built without the feature `tls`"
    ))
}

/// Derives the member's name and URLs from `--initial-cluster` and the `hosts` in its certificate.
fn derive_urls(values: &mut Values, hosts: &[String]) -> Result<(), ConfigError> {
    let Some(host) = preferred_host(hosts) else {
        return Err(refused!(
            "--cert-dir: the certificate names no host: use the directory of a member, not that of a client"
        ));
    };

    let cluster = values.members();
    if !cluster.is_empty() && !values.is_given(flags::NAME) {
        values.derive(flags::NAME, own_name(&cluster, hosts)?);
    }

    let listed: Vec<_> = cluster
        .iter()
        .filter(|(name, _)| name == values.text(flags::NAME))
        .map(|(_, url)| url.as_str())
        .collect();
    let advertised = if listed.is_empty() {
        https(host, PEER_PORT)
    } else {
        listed.join(",")
    };
    values.derive(flags::INITIAL_ADVERTISE_PEER_URLS, &advertised);

    let peers = values.peer_urls(flags::INITIAL_ADVERTISE_PEER_URLS)?;
    derive_listen_peer_urls(values, &peers)?;
    derive_client_urls(values, &peers)
}

/// Chooses the host to advertise for a member that `--initial-cluster` doesn't list.
fn preferred_host(hosts: &[String]) -> Option<&str> {
    let specific = hosts
        .iter()
        .find(|host| !is_shared(host) && !host.contains('*'));
    let host = specific.or(hosts.first())?;

    if host.contains('*') {
        Some("localhost")
    } else {
        Some(host)
    }
}

/// Listens on all addresses, at the ports of this member's advertised peer URLs.
fn derive_listen_peer_urls(values: &mut Values, peers: &[Url]) -> Result<(), ConfigError> {
    if !values.is_given(flags::LISTEN_PEER_URLS)
        && let Some(url) = peers.iter().find(|url| !url.is_secure())
    {
        return Err(refused!(
            "--cert-dir: members use TLS, so the peer URL {url} must begin with https://"
        ));
    }

    let ports: BTreeSet<_> = peers.iter().map(Url::port).collect();
    let listen: Vec<_> = ports
        .into_iter()
        .map(|port| https("0.0.0.0", port))
        .collect();
    values.derive(flags::LISTEN_PEER_URLS, &listen.join(","));
    Ok(())
}

/// Listens for clients on all addresses, and advertises the host of this member's first peer URL.
fn derive_client_urls(values: &mut Values, peers: &[Url]) -> Result<(), ConfigError> {
    // If only one of the two flags is given, the other gets the same port.
    let mut port = CLIENT_PORT;
    for flag in [flags::LISTEN_CLIENT_URLS, flags::ADVERTISE_CLIENT_URLS] {
        if !values.is_given(flag) {
            continue;
        }
        let urls = values.urls(flag)?;
        if let Some(url) = urls
            .iter()
            .find(|url| url.is_secure() && url.socket().is_none())
        {
            port = url.port();
        }
    }

    let host = peers.first().map_or("localhost", Url::host);
    values.derive(flags::LISTEN_CLIENT_URLS, &https("0.0.0.0", port));
    values.derive(flags::ADVERTISE_CLIENT_URLS, &https(host, port));
    Ok(())
}

/// Returns the name of the member whose host is in the certificate. Fails unless exactly one member matches.
fn own_name<'a>(cluster: &'a [(String, Url)], hosts: &[String]) -> Result<&'a str, ConfigError> {
    let mut matching_members: Vec<_> = cluster
        .iter()
        .filter(|(_, url)| is_certified(hosts, url.host()))
        .collect();

    // Every member's certificate includes localhost, so prefer members that match by another host.
    if matching_members
        .iter()
        .any(|(_, url)| !is_shared(url.host()))
    {
        matching_members.retain(|(_, url)| !is_shared(url.host()));
    }

    let names: BTreeSet<_> = matching_members
        .into_iter()
        .map(|(name, _)| name.as_str())
        .collect();
    match Vec::from_iter(names).as_slice() {
        [name] => Ok(*name),
        [] => Err(refused!(
            "--cert-dir: the certificate is for {}, but no URL in --initial-cluster has one of these hosts: \
             correct the URL of this member, or use its own certificate",
            hosts.join(", ")
        )),
        names => Err(refused!(
            "--cert-dir: the certificate fits several members of --initial-cluster ({}): set --name to one of them",
            names.join(", ")
        )),
    }
}

/// Returns whether a certificate for `hosts` is valid for `host`.
pub(crate) fn is_certified(hosts: &[String], host: &str) -> bool {
    if let Ok(address) = host.parse::<IpAddr>() {
        return hosts
            .iter()
            .any(|certified| certified.parse::<IpAddr>() == Ok(address));
    }

    let host = host.trim_end_matches('.');
    let wildcard = host
        .split_once('.')
        .map(|(_, domain)| format!("*.{domain}"))
        .unwrap_or_default();
    hosts.iter().any(|certified| {
        certified.eq_ignore_ascii_case(host) || certified.eq_ignore_ascii_case(&wildcard)
    })
}

fn is_shared(host: &str) -> bool {
    SHARED_HOSTS.contains(&host)
}

fn https(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("https://[{host}]:{port}")
    } else {
        format!("https://{host}:{port}")
    }
}

#[cfg(feature = "tls")]
#[cfg(test)]
mod tests {
    use stentor_harness::ca::Authority;
    use stentor_transport::tls_config::{Allowed, CrlFile};

    use super::super::Config;
    use super::super::tests::run;
    use super::*;

    const CLUSTER: &str =
        "--initial-cluster=a=https://a.example:2380,b=https://[fd00::b]:7000,c=https://localhost:1";

    fn load(hosts: &[&str], flags: &[&str]) -> Result<Config, ConfigError> {
        let directory = tempfile::tempdir().unwrap();
        Authority::new()
            .sign(MEMBER_NAME, &[hosts, &SHARED_HOSTS].concat())
            .write(directory.path(), "tls");
        let flag = format!("--cert-dir={}", directory.path().display());
        let (config, warnings) = run(&[flags, &[flag.as_str()]].concat(), &[])?;
        assert_eq!(warnings, Vec::<String>::new());
        Ok(config)
    }

    /// Returns the name, the advertised URLs for peers and clients, and the listen URLs.
    fn derived(hosts: &[&str], flags: &[&str]) -> String {
        let config = load(hosts, flags).unwrap();
        let urls = [
            config.node.initial_advertise_peer_urls,
            config.node.advertise_client_urls,
            config.listen_peer_urls,
            config.listen_client_urls,
        ];
        urls.iter().flatten().fold(config.node.name, |text, url| {
            text + " " + url.as_str().strip_prefix("https://").unwrap()
        })
    }

    #[test]
    fn members_need_certificates_even_if_clients_do_not() {
        let config = load(&["x"], &["--allow-clients-without-cert"]).unwrap();
        assert!(config.client_tls.unwrap().trusted_ca.is_none());
        assert!(config.peer_tls.unwrap().trusted_ca.is_some());
        assert!(!config.node.certificates_name_users);
    }

    #[test]
    fn the_certificate_selects_the_member() {
        for (hosts, flags, expected) in [
            (
                &["A.example"][..],
                &[CLUSTER][..],
                "a a.example:2380 a.example:2379 0.0.0.0:2380 0.0.0.0:2379",
            ),
            (
                &["*.example"],
                &[CLUSTER],
                "a a.example:2380 a.example:2379 0.0.0.0:2380 0.0.0.0:2379",
            ),
            (
                &["fd00:0::b"],
                &[CLUSTER],
                "b [fd00::b]:7000 [fd00::b]:2379 0.0.0.0:7000 0.0.0.0:2379",
            ),
            (
                &[],
                &[CLUSTER],
                "c localhost:1 localhost:2379 0.0.0.0:1 0.0.0.0:2379",
            ),
            (
                &["x"],
                &["--listen-client-urls=https://10.0.0.1:9"],
                "default x:2380 x:9 0.0.0.0:2380 10.0.0.1:9",
            ),
            (
                &["x"],
                &["relay", "--source=a:1"],
                "default x:2380 x:2379 0.0.0.0:2379",
            ),
        ] {
            assert_eq!(derived(hosts, flags), expected);
        }
    }

    #[test]
    fn doubts_about_the_member_are_refused() {
        let both = ["a.example", "fd00::b"];
        for (hosts, cluster, says) in [
            (
                &both[..],
                CLUSTER,
                "several members of --initial-cluster (a, b)",
            ),
            (
                &["x"],
                "--initial-cluster=a=https://a:1",
                "is for x, localhost",
            ),
            (
                &["a"],
                "--initial-cluster=a=http://a:1",
                "must begin with https://",
            ),
        ] {
            let error = load(hosts, &[cluster]).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
        assert_eq!(load(&both, &[CLUSTER, "--name=b"]).unwrap().node.name, "b");
    }

    #[test]
    fn a_list_of_revoked_certificates_applies_to_both_ports() {
        let directory = tempfile::tempdir().unwrap();
        Authority::new()
            .sign(MEMBER_NAME, &["x"])
            .write(directory.path(), "tls");
        let lists = || {
            let (config, _) = run(
                &[&format!("--cert-dir={}", directory.path().display())],
                &[],
            )
            .unwrap();
            [config.client_tls, config.peer_tls].map(|tls| tls.unwrap().crl)
        };
        let list = Some(CrlFile::Optional(directory.path().join("ca.crl")));
        assert_eq!(lists(), [list.clone(), list]);
    }

    #[test]
    fn only_members_may_use_the_peer_port() {
        let allowed = |flags: &[&str]| {
            let config = load(&["x"], flags).unwrap();
            assert!(config.client_tls.unwrap().trusted_ca.is_some());
            config.peer_tls.unwrap().allowed
        };
        let members = Allowed::CommonNames(vec![MEMBER_NAME.into()]);
        assert_eq!(allowed(&[]), members);
        assert_eq!(
            allowed(&["--peer-cert-allowed-cn=", "--trusted-ca-file="]),
            members
        );
        assert_eq!(
            allowed(&["--peer-cert-allowed-hostname=x"]),
            Allowed::Hosts(vec!["x".into()])
        );
    }
}
