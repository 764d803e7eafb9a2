//! TLS settings and their validation.

use std::path::{Path, PathBuf};

use stentor_transport::Url;
use stentor_transport::tls_config::{
    Allowed, CrlFile, FilePair, OwnCertificate, Protocols, TlsConfig,
};

use super::error::{ConfigError, refused, usage};
use super::flags::{self, Flag, Text, Urls};
use super::suites::protocols;
use super::values::{Values, is_everywhere};

/// Maximum validity of a self-signed certificate in years. Longer ones could end at a date that can't be represented.
const MAX_VALIDITY_YEARS: u64 = 1000;

/// The flags for one kind of connection: with clients, or between members.
struct CertificateFlags {
    /// The certificate and its key.
    certificate: [Flag<Text>; 2],
    /// The certificate and the key for outgoing connections.
    as_client: [Flag<Text>; 2],
    trusted_ca: Flag<Text>,
    required: Flag<bool>,
    crl: Flag<Text>,
    common_names: Flag<Text>,
    hosts: Flag<Text>,
    auto: Flag<bool>,
    /// Flags with listen URLs. A self-signed certificate covers their hosts.
    listen: &'static [Flag<Urls>],
    /// Flags with other URLs that need a certificate if they use TLS.
    other_urls: &'static [Flag<Urls>],
    advertise: Flag<Urls>,
    /// Folder of a self-signed certificate within [`OWN_DIRECTORY`].
    directory: &'static str,
}

const CLIENTS: CertificateFlags = CertificateFlags {
    certificate: [flags::CERT_FILE, flags::KEY_FILE],
    as_client: [flags::CLIENT_CERT_FILE, flags::CLIENT_KEY_FILE],
    trusted_ca: flags::TRUSTED_CA_FILE,
    required: flags::CLIENT_CERT_AUTH,
    crl: flags::CLIENT_CRL_FILE,
    common_names: flags::CLIENT_CERT_ALLOWED_CN,
    hosts: flags::CLIENT_CERT_ALLOWED_HOSTNAME,
    auto: flags::AUTO_TLS,
    listen: &[flags::LISTEN_CLIENT_URLS, flags::LISTEN_CLIENT_HTTP_URLS],
    other_urls: &[flags::LISTEN_METRICS_URLS],
    advertise: flags::ADVERTISE_CLIENT_URLS,
    directory: "client",
};

const PEERS: CertificateFlags = CertificateFlags {
    certificate: [flags::PEER_CERT_FILE, flags::PEER_KEY_FILE],
    as_client: [flags::PEER_CLIENT_CERT_FILE, flags::PEER_CLIENT_KEY_FILE],
    trusted_ca: flags::PEER_TRUSTED_CA_FILE,
    required: flags::PEER_CLIENT_CERT_AUTH,
    crl: flags::PEER_CRL_FILE,
    common_names: flags::PEER_CERT_ALLOWED_CN,
    hosts: flags::PEER_CERT_ALLOWED_HOSTNAME,
    auto: flags::PEER_AUTO_TLS,
    listen: &[flags::LISTEN_PEER_URLS],
    other_urls: &[flags::INITIAL_ADVERTISE_PEER_URLS],
    advertise: flags::INITIAL_ADVERTISE_PEER_URLS,
    directory: "peer",
};

/// Directory for self-signed certificates within the data directory, as in etcd.
pub(crate) const OWN_DIRECTORY: &str = "fixtures";

/// Returns the TLS settings for clients and for other members.
pub(crate) fn both(
    values: &Values,
    data_dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<(Option<TlsConfig>, Option<TlsConfig>), ConfigError> {
    let protocols = protocols(values, warnings)?;
    let clients = CLIENTS.build(values, data_dir, protocols.clone(), warnings)?;
    let mut peers = PEERS.build(values, data_dir, protocols, warnings)?;

    if let Some(peers) = &mut peers {
        let is_self_signed = matches!(peers.certificate, OwnCertificate::SelfSigned { .. });
        if is_self_signed && peers.trusted_ca.is_some() {
            return Err(refused!(
                "--peer-auto-tls and --peer-trusted-ca-file can't be combined, because no CA signs the generated \
                 certificates: remove one of them"
            ));
        }
        peers.compares_addresses = !values.bool(flags::PEER_SKIP_CLIENT_SAN_VERIFICATION);
    } else if let Some((_, url)) = values.members().iter().find(|(_, url)| url.is_secure()) {
        return Err(PEERS.needs_certificate(flags::INITIAL_CLUSTER, url));
    }

    Ok((clients, peers))
}

impl CertificateFlags {
    fn build(
        &self,
        values: &Values,
        data_dir: &Path,
        protocols: Protocols,
        warnings: &mut Vec<String>,
    ) -> Result<Option<TlsConfig>, ConfigError> {
        let allowed = self.allowed(values)?;
        let as_client = file_pair(values, self.as_client)?;
        let trusted_ca = self.trusted_ca(values, &allowed)?;
        let crl = trusted_ca.as_ref().and_then(|_| self.crl(values));

        let Some(certificate) = self.certificate(values, data_dir, warnings)? else {
            self.check_without_certificate(values)?;
            return Ok(None);
        };
        self.warn_about_plain_urls(values, warnings)?;

        Ok(Some(TlsConfig {
            certificate,
            as_client,
            trusted_ca,
            crl,
            allowed,
            compares_addresses: false,
            protocols,
        }))
    }

    /// Returns the file with the CA certificates. Fails if there is none, but another flag needs it.
    fn trusted_ca(
        &self,
        values: &Values,
        allowed: &Allowed,
    ) -> Result<Option<PathBuf>, ConfigError> {
        // Read `required` even though a CA makes certificates required anyway. An embedded server would otherwise
        // report the flag as having no effect.
        let dependent_flags = [
            (self.required.name, values.bool(self.required)),
            (self.crl.name, values.has(self.crl)),
            (
                self.common_names.name,
                matches!(allowed, Allowed::CommonNames(_)),
            ),
            (self.hosts.name, matches!(allowed, Allowed::Hosts(_))),
        ];

        let trusted_ca = values.path(self.trusted_ca);
        for (flag, is_set) in dependent_flags {
            if is_set && trusted_ca.is_none() {
                return Err(refused!(
                    "--{flag} needs --{}: without a CA, no certificate can be verified",
                    self.trusted_ca
                ));
            }
        }
        Ok(trusted_ca)
    }

    /// Returns the revocation list. That of `--cert-dir` doesn't exist until the first certificate is revoked.
    fn crl(&self, values: &Values) -> Option<CrlFile> {
        if let Some(path) = values.path(self.crl) {
            return Some(CrlFile::Required(path));
        }
        let directory = values.path(flags::CERT_DIR)?;
        Some(CrlFile::Optional(directory.join("ca.crl")))
    }

    /// Refuses the flags and URLs that need a certificate.
    fn check_without_certificate(&self, values: &Values) -> Result<(), ConfigError> {
        let [certificate, key] = self.certificate;
        let [client_certificate, _] = self.as_client;
        for flag in [self.trusted_ca, client_certificate] {
            if values.has(flag) {
                return Err(refused!("--{flag} needs --{certificate} and --{key}"));
            }
        }

        for &flag in self.listen.iter().chain(self.other_urls) {
            if let Some(url) = values.urls(flag)?.iter().find(|url| url.is_secure()) {
                return Err(self.needs_certificate(flag, url));
            }
        }
        Ok(())
    }

    fn warn_about_plain_urls(
        &self,
        values: &Values,
        warnings: &mut Vec<String>,
    ) -> Result<(), ConfigError> {
        let [certificate, _] = self.certificate;
        let weakness = if values.has(self.trusted_ca) {
            "neither encrypted nor authenticated"
        } else {
            "not encrypted"
        };

        for &flag in self.listen {
            for url in values.urls(flag)?.iter().filter(|url| !url.is_secure()) {
                warnings.push(format!(
                    "--{flag}: {url} is {weakness}, although --{certificate} or --{} is set",
                    self.auto
                ));
            }
        }
        Ok(())
    }

    fn needs_certificate<T>(&self, flag: Flag<T>, url: &Url) -> ConfigError {
        let [certificate, key] = self.certificate;
        refused!(
            "--{flag}: {url} requires TLS: set --{certificate} and --{key}, or --{}",
            self.auto
        )
    }

    /// Returns the certificate from the given files, or the settings of a self-signed one. Files take precedence.
    fn certificate(
        &self,
        values: &Values,
        data_dir: &Path,
        warnings: &mut Vec<String>,
    ) -> Result<Option<OwnCertificate>, ConfigError> {
        let given = file_pair(values, self.certificate)?;
        if !values.bool(self.auto) {
            return Ok(given.map(OwnCertificate::Files));
        }
        if let Some(given) = given {
            warnings.push(format!(
                "--{} has no effect, because a certificate is set",
                self.auto
            ));
            return Ok(Some(OwnCertificate::Files(given)));
        }

        let years = values.uint(flags::SELF_SIGNED_CERT_VALIDITY);
        if !(1..=MAX_VALIDITY_YEARS).contains(&years) {
            return Err(usage!(
                "--self-signed-cert-validity: {years} is out of range"
            ));
        }

        let directory = data_dir.join(OWN_DIRECTORY).join(self.directory);
        Ok(Some(OwnCertificate::SelfSigned {
            directory,
            hosts: self.own_hosts(values)?,
            years,
        }))
    }

    /// Returns the host names and addresses of this member that appear in the flags.
    fn own_hosts(&self, values: &Values) -> Result<Vec<String>, ConfigError> {
        let mut hosts = Vec::new();
        for &flag in self.listen.iter().chain([&self.advertise]) {
            for url in values.urls(flag)? {
                if url.socket().is_none()
                    && !is_everywhere(&url)
                    && !hosts.iter().any(|host| host == url.host())
                {
                    hosts.push(url.host().to_owned());
                }
            }
        }
        Ok(hosts)
    }

    fn allowed(&self, values: &Values) -> Result<Allowed, ConfigError> {
        let names: Vec<_> = values.list(self.common_names).map(str::to_owned).collect();
        let hosts: Vec<_> = values.list(self.hosts).map(str::to_owned).collect();

        match (&names[..], &hosts[..]) {
            ([], []) => Ok(Allowed::Any),
            (_, []) => Ok(Allowed::CommonNames(names)),
            ([], _) => Ok(Allowed::Hosts(hosts)),
            _ => Err(refused!(
                "--{} and --{} can't be combined: remove one of them",
                self.common_names,
                self.hosts
            )),
        }
    }
}

/// Returns a certificate with its key, or `None` if neither is given.
fn file_pair(
    values: &Values,
    [certificate, key]: [Flag<Text>; 2],
) -> Result<Option<FilePair>, ConfigError> {
    match (values.path(certificate), values.path(key)) {
        (Some(certificate), Some(key)) => Ok(Some(FilePair { certificate, key })),
        (None, None) => Ok(None),
        (Some(_), None) => Err(refused!("--{certificate} needs --{key}")),
        (None, Some(_)) => Err(refused!("--{key} needs --{certificate}")),
    }
}

#[cfg(test)]
mod tests {
    use stentor_transport::tls_config::CipherSuite;

    use super::super::tests::{error, ok, run, run_file};
    use super::*;
    use crate::config::Config;

    const HTTPS: [&str; 2] = [
        "--listen-client-urls=https://127.0.0.1:1",
        "--advertise-client-urls=https://a.example:1",
    ];
    const PAIR: [&str; 2] = ["--cert-file=c", "--key-file=k"];
    const PEER_PAIR: [&str; 2] = ["--peer-cert-file=c", "--peer-key-file=k"];

    fn with(flags: &[&str]) -> (Config, Vec<String>) {
        run(&[&HTTPS[..], &PAIR[..], flags].concat(), &[]).unwrap()
    }

    fn clients(flags: &[&str]) -> TlsConfig {
        with(flags).0.client_tls.unwrap()
    }

    fn files(certificate: &str, key: &str) -> FilePair {
        FilePair {
            certificate: certificate.into(),
            key: key.into(),
        }
    }

    #[test]
    fn tls_is_disabled_by_default() {
        let config = ok(&[]);
        assert_eq!((config.client_tls, config.peer_tls), (None, None));
    }

    #[test]
    fn every_flag_of_clients_arrives() {
        let tls = clients(&[
            "--trusted-ca-file=ca",
            "--client-cert-auth",
            "--client-crl-file=crl",
            "--client-cert-allowed-hostname=a.example,10.0.0.1",
            "--client-cert-file=cc",
            "--client-key-file=ck",
        ]);

        assert_eq!(tls.certificate, OwnCertificate::Files(files("c", "k")));
        assert_eq!(tls.as_client, Some(files("cc", "ck")));
        assert_eq!(tls.trusted_ca, Some("ca".into()));
        assert_eq!(tls.crl, Some(CrlFile::Required("crl".into())));
        assert_eq!(
            tls.allowed,
            Allowed::Hosts(vec!["a.example".into(), "10.0.0.1".into()])
        );
        assert!(!tls.compares_addresses);
        assert_eq!(
            tls.protocols,
            Protocols {
                tls12: CipherSuite::ALL.to_vec(),
                tls13: true
            }
        );

        // Setting an authority makes client certificates mandatory, as in etcd.
        assert_eq!(
            clients(&["--trusted-ca-file=ca"]).trusted_ca,
            Some("ca".into())
        );
    }

    #[test]
    fn every_flag_of_members_arrives() {
        let rest = [
            "--peer-trusted-ca-file=ca",
            "--peer-client-cert-auth",
            "--peer-crl-file=crl",
            "--peer-cert-allowed-cn=m1,m2",
            "--peer-client-cert-file=cc",
            "--peer-client-key-file=ck",
        ];
        let args = [&PEER_PAIR[..], &rest[..]].concat();

        let tls = ok(&args).peer_tls.unwrap();
        assert_eq!(tls.certificate, OwnCertificate::Files(files("c", "k")));
        assert_eq!(tls.as_client, Some(files("cc", "ck")));
        assert_eq!(
            (tls.trusted_ca, tls.crl),
            (Some("ca".into()), Some(CrlFile::Required("crl".into())))
        );
        assert_eq!(
            tls.allowed,
            Allowed::CommonNames(vec!["m1".into(), "m2".into()])
        );
        assert!(tls.compares_addresses);

        let args = [&args[..], &["--peer-skip-client-san-verification"]].concat();
        assert!(!ok(&args).peer_tls.unwrap().compares_addresses);
        // Settings for one kind of connection don't affect the other.
        assert_eq!(ok(&args).client_tls, None);
    }

    #[test]
    fn a_file_has_a_section_for_each_side() {
        let text = "listen-client-urls: https://127.0.0.1:1\nadvertise-client-urls: https://127.0.0.1:1\n\
                    listen-peer-urls: https://127.0.0.1:2\ninitial-advertise-peer-urls: https://127.0.0.1:2\n\
                    tls-min-version: TLS1.3\n\
                    client-transport-security:\n  cert-file: c\n  key-file: k\n  trusted-ca-file: ca\n  \
                    client-cert-auth: true\n  allowed-hostname: [a, b]\n\
                    peer-transport-security:\n  cert-file: pc\n  key-file: pk\n  trusted-ca-file: pca\n  \
                    client-cert-auth: true\n  allowed-cn: [m]\n  skip-client-san-verification: true\n";
        let (config, warnings) = run_file(text, &[], &[]).unwrap();
        assert_eq!(warnings, Vec::<String>::new());

        let clients = config.client_tls.unwrap();
        let peers = config.peer_tls.unwrap();
        assert_eq!(clients.certificate, OwnCertificate::Files(files("c", "k")));
        assert_eq!(
            clients.allowed,
            Allowed::Hosts(vec!["a".into(), "b".into()])
        );
        assert_eq!(
            clients.protocols,
            Protocols {
                tls12: vec![],
                tls13: true
            }
        );

        assert_eq!(peers.certificate, OwnCertificate::Files(files("pc", "pk")));
        assert_eq!(peers.allowed, Allowed::CommonNames(vec!["m".into()]));
        assert!(!peers.compares_addresses);
    }

    #[test]
    fn invalid_tls_settings_are_refused() {
        for (flags, says) in [
            (&["--cert-file=c"][..], "--cert-file needs --key-file"),
            (&["--key-file=k"], "--key-file needs --cert-file"),
            (
                &["--peer-key-file=k"],
                "--peer-key-file needs --peer-cert-file",
            ),
            (
                &["--cert-file=c", "--key-file=k", "--client-cert-file=c"],
                "--client-cert-file needs --client-key-file",
            ),
            (
                &["--trusted-ca-file=ca"],
                "--trusted-ca-file needs --cert-file and --key-file",
            ),
            (
                &["--client-cert-file=c", "--client-key-file=k"],
                "--client-cert-file needs --cert-file",
            ),
            (
                &["--cert-file=c", "--key-file=k", "--client-cert-auth"],
                "--client-cert-auth needs --trusted-ca-file",
            ),
            (
                &["--cert-file=c", "--key-file=k", "--client-crl-file=x"],
                "--client-crl-file needs --trusted-ca-file",
            ),
            (
                &["--peer-auto-tls", "--peer-client-cert-auth"],
                "--peer-client-cert-auth needs --peer-trusted-ca-file",
            ),
            (
                &["--peer-auto-tls", "--peer-cert-allowed-cn=m"],
                "--peer-cert-allowed-cn needs --peer-trusted-ca-file",
            ),
            (
                &["--auto-tls", "--client-cert-allowed-hostname=m"],
                "--client-cert-allowed-hostname needs --trusted-ca",
            ),
            (
                &["--peer-auto-tls", "--peer-trusted-ca-file=ca"],
                "remove one of them",
            ),
            (
                &[
                    "--auto-tls",
                    "--trusted-ca-file=ca",
                    "--client-cert-allowed-cn=a",
                    "--client-cert-allowed-hostname=b",
                ],
                "can't be combined",
            ),
            (
                &HTTPS,
                "https://127.0.0.1:1 requires TLS: set --cert-file and --key-file, or --auto-tls",
            ),
            (
                &["--listen-client-http-urls=https://127.0.0.1:1"],
                "requires TLS",
            ),
            (
                &["--listen-metrics-urls=https://127.0.0.1:1"],
                "requires TLS",
            ),
            (&["--listen-metrics-urls=unixs:///a"], "requires TLS"),
            (
                &["--listen-peer-urls=https://127.0.0.1:1"],
                "set --peer-cert-file and --peer-key-file",
            ),
            (
                &["--initial-advertise-peer-urls=https://127.0.0.1:1"],
                "requires TLS",
            ),
            (
                &["--initial-cluster=default=https://127.0.0.1:1"],
                "--initial-cluster: https://127.0.0.1:1 requires TLS",
            ),
        ] {
            let error = error(flags);
            assert!(error.to_string().contains(says), "{flags:?}: {error}");
            assert_eq!(error.exit_code(), 1, "{flags:?}");
        }
    }

    #[test]
    fn unencrypted_urls_are_reported() {
        let plain = [
            "--listen-client-urls=http://127.0.0.1:1,https://127.0.0.1:2",
            "--advertise-client-urls=http://a:1",
        ];
        let (_, warnings) = run(&[&plain[..], &PAIR].concat(), &[]).unwrap();
        assert!(
            warnings.len() == 1 && warnings[0].contains("http://127.0.0.1:1 is not encrypted"),
            "{warnings:?}"
        );

        let (_, warnings) =
            run(&[&plain[..], &PAIR, &["--trusted-ca-file=a"]].concat(), &[]).unwrap();
        assert!(
            warnings.len() == 1 && warnings[0].contains("neither encrypted nor authenticated"),
            "{warnings:?}"
        );

        // Metrics without TLS are common, so there is no warning.
        let (_, warnings) = with(&["--listen-metrics-urls=http://127.0.0.1:3"]);
        assert_eq!(warnings, Vec::<String>::new());
    }

    #[test]
    fn generated_certificates_cover_the_listen_addresses() {
        let flags = [
            "--auto-tls",
            "--self-signed-cert-validity=3",
            "--data-dir=/d",
        ];
        let listen =
            "--listen-client-http-urls=https://0.0.0.0:2,https://[::1]:2,https://127.0.0.1:3";
        let config = ok(&[&HTTPS[..], &flags, &[listen]].concat());
        let hosts = ["127.0.0.1", "::1", "a.example"]
            .map(str::to_owned)
            .to_vec();
        let made = OwnCertificate::SelfSigned {
            directory: "/d/fixtures/client".into(),
            hosts,
            years: 3,
        };
        assert_eq!(config.client_tls.unwrap().certificate, made);
        assert_eq!(config.peer_tls, None);

        let (config, warnings) = with(&["--auto-tls"]);
        assert_eq!(
            config.client_tls.unwrap().certificate,
            OwnCertificate::Files(files("c", "k"))
        );
        assert!(
            warnings.len() == 1 && warnings[0].contains("--auto-tls has no effect"),
            "{warnings:?}"
        );

        for years in ["0", "1001"] {
            let error = error(&[
                "--peer-auto-tls",
                &format!("--self-signed-cert-validity={years}"),
            ]);
            assert!(
                error.to_string().contains("out of range") && error.exit_code() == 2,
                "{error}"
            );
        }
    }

    #[test]
    fn versions_and_suites() {
        let protocols = |flags: &[&str]| clients(flags).protocols;
        let all = CipherSuite::ALL.to_vec();
        assert_eq!(
            protocols(&["--tls-max-version=TLS1.2"]),
            Protocols {
                tls12: all.clone(),
                tls13: false
            }
        );
        assert_eq!(
            protocols(&["--tls-min-version=TLS1.3"]),
            Protocols {
                tls12: vec![],
                tls13: true
            }
        );
        assert_eq!(
            protocols(&["--tls-min-version=", "--tls-max-version=TLS1.3"]),
            Protocols {
                tls12: all,
                tls13: true
            }
        );

        let (config, warnings) = with(&[
            "--cipher-suites=TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,\
             TLS_RSA_WITH_RC4_128_SHA,TLS_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        ]);
        let tls12 = vec![CipherSuite::RsaChaCha20, CipherSuite::RsaAes128];
        assert_eq!(
            config.client_tls.unwrap().protocols,
            Protocols { tls12, tls13: true }
        );
        assert!(
            warnings.len() == 1 && warnings[0].contains("TLS_RSA_WITH_RC4_128_SHA is too weak"),
            "{warnings:?}"
        );

        let (config, warnings) = with(&["--cipher-suites=TLS_AES_128_GCM_SHA256"]);
        assert_eq!(
            config.client_tls.unwrap().protocols,
            Protocols {
                tls12: vec![],
                tls13: true
            }
        );
        assert!(
            warnings.len() == 1 && warnings[0].contains("only TLS 1.3"),
            "{warnings:?}"
        );

        for (flags, code) in [
            (&["--tls-min-version=TLS1.1"][..], 2),
            (&["--tls-max-version=SSL3"], 2),
            (&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"], 2),
            (
                &[
                    "--tls-min-version=TLS1.3",
                    "--cipher-suites=TLS_AES_128_GCM_SHA256",
                ],
                2,
            ),
            (&["--cipher-suites=TLS_NO_SUCH"], 2),
            (
                &[
                    "--cipher-suites=TLS_RSA_WITH_RC4_128_SHA",
                    "--tls-max-version=TLS1.2",
                ],
                1,
            ),
        ] {
            assert_eq!(error(flags).exit_code(), code, "{flags:?}");
        }
    }
}
