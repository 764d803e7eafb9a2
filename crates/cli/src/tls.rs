//! TLS settings of the global flags.

use std::path::Path;

use stentor_client::Tls;

use crate::failure::{Failure, Result};

// The names of the files in a directory of certificates, which match a Kubernetes TLS secret.
pub(crate) const CA_CERTIFICATE: &str = "ca.crt";
pub(crate) const CA_KEY: &str = "ca.key";
pub(crate) const CERTIFICATE: &str = "tls.crt";
pub(crate) const KEY: &str = "tls.key";

/// Flag values. Empty ones count as unset.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) cacert: String,
    pub(crate) cert: String,
    pub(crate) key: String,
    pub(crate) insecure_transport: bool,
    pub(crate) insecure_skip_verify: bool,
}

impl Settings {
    /// Returns an error if only one of certificate and key is set.
    pub(crate) fn checked(self) -> Result<Settings> {
        if self.cert.is_empty() != self.key.is_empty() {
            return Err(Failure::args("--cert and --key must be used together"));
        }
        Ok(self)
    }

    /// Returns the TLS settings for these endpoints. Endpoints with `http://` never use TLS, regardless of flags and
    /// environment, as in etcdctl.
    pub(crate) fn of(&self, endpoints: &[String]) -> Option<Tls> {
        if !endpoints.is_empty()
            && endpoints
                .iter()
                .all(|endpoint| endpoint.starts_with("http://"))
        {
            return None;
        }
        let asked_for =
            !self.cacert.is_empty() || !self.cert.is_empty() || !self.insecure_transport;
        if !asked_for
            && !endpoints
                .iter()
                .any(|endpoint| endpoint.starts_with("https://"))
        {
            return None;
        }
        let tls = match self.cacert.as_str() {
            _ if self.insecure_skip_verify => Tls::new().dangerous_accept_any(),
            "" => Tls::new().native_roots(),
            file => Tls::new().ca_file(file),
        };
        Some(if self.cert.is_empty() {
            tls
        } else {
            tls.identity_files(&self.cert, &self.key)
        })
    }
}

/// Explains the mistake of giving `--cert-dir` the directory of the CA instead of one below it.
pub(crate) fn refuse_directory_of_ca(dir: &Path) -> Result<()> {
    if dir.join(CA_KEY).exists() && !dir.join(CERTIFICATE).exists() {
        let example = dir.join("root");
        return Err(Failure::args(format!(
            "--cert-dir: {} is the directory of the CA. Name that of a user, such as {}",
            dir.display(),
            example.display()
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain() -> Settings {
        let none = String::new();
        let cacert = none.clone();
        let cert = none.clone();
        let key = none;
        Settings {
            cacert,
            cert,
            key,
            insecure_transport: true,
            insecure_skip_verify: false,
        }
    }

    #[test]
    fn tls_is_enabled_by_flags_or_endpoint_schemes() {
        let encrypts =
            |settings: &Settings, endpoint: &str| settings.of(&[endpoint.to_owned()]).is_some();
        assert!(!encrypts(&plain(), "a:1") && !encrypts(&plain(), "http://a:1"));
        assert!(encrypts(&plain(), "https://a:1"));
        assert!(
            !encrypts(
                &Settings {
                    insecure_skip_verify: true,
                    ..plain()
                },
                "a:1"
            ),
            "as in etcdctl"
        );
        for asking in [
            Settings {
                cacert: "ca.pem".into(),
                ..plain()
            },
            Settings {
                cert: "c.pem".into(),
                key: "k.pem".into(),
                ..plain()
            },
            Settings {
                insecure_transport: false,
                ..plain()
            },
        ] {
            assert!(encrypts(&asking, "a:1") && !encrypts(&asking, "http://a:1"));
        }
    }

    #[test]
    fn selects_the_trusted_authorities() {
        let shown =
            |settings: Settings| format!("{:?}", settings.of(&["https://a:1".to_owned()]).unwrap());
        assert!(
            shown(plain()).contains("native_roots: true"),
            "{}",
            shown(plain())
        );
        let named = shown(Settings {
            cacert: "ca.pem".into(),
            ..plain()
        });
        assert!(
            named.contains("ca.pem") && named.contains("native_roots: false"),
            "{named}"
        );
        let anyone = shown(Settings {
            cacert: "ca.pem".into(),
            insecure_skip_verify: true,
            ..plain()
        });
        assert!(
            anyone.contains("accept_any: true") && !anyone.contains("ca.pem"),
            "{anyone}"
        );
    }
}
