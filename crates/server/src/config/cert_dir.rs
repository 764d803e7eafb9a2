//! `--cert-dir`: mutual TLS from one directory, and the settings that follow from its certificate. With it,
//! all members can have the same configuration file.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use stentor_transport::Url;

use super::error::{ConfigError, refused};
use super::values::Values;

/// Common name of the certificates of members. Clients have the same CA, and must not pass for members.
pub(crate) const MEMBER_NAME: &str = "stentor-member";

/// Hosts that the certificates of all members name.
const EVERYWHERE: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// Sets the flags that follow from `--cert-dir`, unless they are given.
pub(super) fn derive(values: &mut Values) -> Result<(), ConfigError> {
    let Some(directory) = values.path("cert-dir") else {
        return Ok(());
    };
    for side in ["", "peer-"] {
        for (flag, file) in [
            ("cert-file", "tls.crt"),
            ("key-file", "tls.key"),
            ("trusted-ca-file", "ca.crt"),
        ] {
            fill(
                values,
                &format!("{side}{flag}"),
                &directory.join(file).to_string_lossy(),
            );
        }
    }
    let revoked = directory.join("ca.crl");
    // If it is unknown whether the list exists, reading it will tell why.
    if revoked.try_exists().unwrap_or(true) {
        for flag in ["client-crl-file", "peer-crl-file"] {
            fill(values, flag, &revoked.to_string_lossy());
        }
    }
    fill(values, "client-cert-auth", "true");
    if !values.has("peer-cert-allowed-hostname") {
        fill(values, "peer-cert-allowed-cn", MEMBER_NAME);
    }
    let hosts = certified_hosts(Path::new(values.text("peer-cert-file")))?;
    derive_urls(values, &hosts)
}

/// Sets a flag unless it has a value. An empty one doesn't count: it is left over from a template, and must not turn
/// off a check.
fn fill(values: &mut Values, name: &str, text: &str) {
    let given = values.take(name).filter(|given| !given.is_empty());
    values.derive(name, given.as_deref().unwrap_or(text));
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

/// Sets the name and the URLs of a member whose certificate names these hosts.
fn derive_urls(values: &mut Values, hosts: &[String]) -> Result<(), ConfigError> {
    let Some(first_host) = hosts
        .iter()
        .find(|host| !is_shared(host) && !host.contains('*'))
        .or(hosts.first())
    else {
        return Err(refused!(
            "--cert-dir: the certificate names no host: use the directory of a member, not that of a client"
        ));
    };
    let cluster = values.members();
    if !cluster.is_empty() && !values.is_given("name") {
        values.derive("name", own_name(&cluster, hosts)?);
    }
    let listed = cluster
        .iter()
        .filter(|(name, _)| name == values.text("name"))
        .map(|(_, url)| url.as_str());
    let listed = listed.collect::<Vec<_>>().join(",");
    let alone = https(
        if first_host.contains('*') {
            "localhost"
        } else {
            first_host
        },
        PEER_PORT,
    );
    values.derive(
        "initial-advertise-peer-urls",
        if listed.is_empty() { &alone } else { &listed },
    );

    let peers = values.peer_urls("initial-advertise-peer-urls")?;
    if let Some(url) = peers
        .iter()
        .find(|url| !url.is_secure() && !values.is_given("listen-peer-urls"))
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
    values.derive("listen-peer-urls", &listen.join(","));

    let mut port = CLIENT_PORT;
    for flag in ["listen-client-urls", "advertise-client-urls"]
        .into_iter()
        .filter(|flag| values.is_given(flag))
    {
        port = values
            .urls(flag)?
            .iter()
            .find(|url| url.is_secure() && url.socket().is_none())
            .map_or(port, Url::port);
    }
    values.derive("listen-client-urls", &https("0.0.0.0", port));
    values.derive(
        "advertise-client-urls",
        &https(peers.first().map_or("localhost", Url::host), port),
    );
    Ok(())
}

/// Returns the only member of the cluster whose host the certificate names.
fn own_name<'a>(cluster: &'a [(String, Url)], hosts: &[String]) -> Result<&'a str, ConfigError> {
    let mut fitting: Vec<_> = cluster
        .iter()
        .filter(|(_, url)| is_certified(hosts, url.host()))
        .collect();
    if fitting.iter().any(|(_, url)| !is_shared(url.host())) {
        fitting.retain(|(_, url)| !is_shared(url.host()));
    }
    let names: BTreeSet<_> = fitting.into_iter().map(|(name, _)| name.as_str()).collect();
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
            .any(|named| named.parse::<IpAddr>() == Ok(address));
    }
    let host = host.trim_end_matches('.');
    let wildcard = host
        .split_once('.')
        .map(|(_, domain)| format!("*.{domain}"))
        .unwrap_or_default();
    hosts
        .iter()
        .any(|named| named.eq_ignore_ascii_case(host) || named.eq_ignore_ascii_case(&wildcard))
}

fn is_shared(host: &str) -> bool {
    EVERYWHERE.contains(&host)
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
    use stentor_transport::tls_config::Allowed;

    use super::super::Config;
    use super::super::tests::run;
    use super::*;

    const CLUSTER: &str =
        "--initial-cluster=a=https://a.example:2380,b=https://[fd00::b]:7000,c=https://localhost:1";

    fn load(hosts: &[&str], flags: &[&str]) -> Result<Config, ConfigError> {
        let directory = tempfile::tempdir().unwrap();
        Authority::new()
            .sign(MEMBER_NAME, &[hosts, &EVERYWHERE].concat())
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
        assert_eq!(lists(), [None, None]);
        let list = directory.path().join("ca.crl");
        std::fs::write(&list, "").unwrap();
        assert_eq!(lists(), [Some(list.clone()), Some(list)]);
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
