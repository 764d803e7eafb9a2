//! TLS settings of the global flags.

use std::path::Path;

use stentor_client::Tls;

use crate::failure::{CliFailure, Result};

// The names of the files in a directory of certificates, which match a Kubernetes TLS secret.
pub(crate) const CA_CERTIFICATE: &str = "ca.crt";
pub(crate) const CA_KEY: &str = "ca.key";
pub(crate) const CERTIFICATE: &str = "tls.crt";
pub(crate) const KEY: &str = "tls.key";

/// Flag values. Empty ones count as unset.
#[derive(Clone)]
pub(crate) struct TlsFlags {
    pub(crate) cacert: String,
    pub(crate) cert: String,
    pub(crate) key: String,
    pub(crate) insecure_transport: bool,
    pub(crate) insecure_skip_verify: bool,
}

impl TlsFlags {
    /// Returns an error if only one of certificate and key is set.
    pub(crate) fn checked(self) -> Result<TlsFlags> {
        if self.cert.is_empty() != self.key.is_empty() {
            return Err(CliFailure::args("--cert and --key must be used together"));
        }
        Ok(self)
    }

    /// Returns the TLS settings for these endpoints, or `None` if they don't use TLS.
    pub(crate) fn of(&self, endpoints: &[String]) -> Option<Tls> {
        if !self.applies_to(endpoints) {
            return None;
        }

        let mut tls = match self.cacert.as_str() {
            _ if self.insecure_skip_verify => Tls::new().dangerous_accept_any(),
            "" => Tls::new().native_roots(),
            file => Tls::new().ca_file(file),
        };
        if !self.cert.is_empty() {
            tls = tls.identity_files(&self.cert, &self.key);
        }
        Some(tls)
    }

    fn applies_to(&self, endpoints: &[String]) -> bool {
        // As in etcdctl, endpoints with `http://` never use TLS, regardless of flags and environment.
        if !endpoints.is_empty() && endpoints.iter().all(|url| url.starts_with("http://")) {
            return false;
        }

        let is_requested =
            !self.cacert.is_empty() || !self.cert.is_empty() || !self.insecure_transport;
        is_requested || endpoints.iter().any(|url| url.starts_with("https://"))
    }
}

/// Fails with advice if `--cert-dir` names the CA's directory instead of a user's subdirectory.
pub(crate) fn refuse_directory_of_ca(dir: &Path) -> Result<()> {
    if dir.join(CA_KEY).exists() && !dir.join(CERTIFICATE).exists() {
        let example = dir.join("root");
        return Err(CliFailure::args(format!(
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

    fn plain() -> TlsFlags {
        TlsFlags {
            cacert: String::new(),
            cert: String::new(),
            key: String::new(),
            insecure_transport: true,
            insecure_skip_verify: false,
        }
    }

    #[test]
    fn tls_is_enabled_by_flags_or_endpoint_schemes() {
        let encrypts =
            |settings: &TlsFlags, endpoint: &str| settings.of(&[endpoint.to_owned()]).is_some();
        assert!(!encrypts(&plain(), "a:1") && !encrypts(&plain(), "http://a:1"));
        assert!(encrypts(&plain(), "https://a:1"));
        assert!(
            !encrypts(
                &TlsFlags {
                    insecure_skip_verify: true,
                    ..plain()
                },
                "a:1"
            ),
            "as in etcdctl"
        );

        for asking in [
            TlsFlags {
                cacert: "ca.pem".into(),
                ..plain()
            },
            TlsFlags {
                cert: "c.pem".into(),
                key: "k.pem".into(),
                ..plain()
            },
            TlsFlags {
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
            |settings: TlsFlags| format!("{:?}", settings.of(&["https://a:1".to_owned()]).unwrap());
        assert!(
            shown(plain()).contains("native_roots: true"),
            "{}",
            shown(plain())
        );

        let named = shown(TlsFlags {
            cacert: "ca.pem".into(),
            ..plain()
        });
        assert!(
            named.contains("ca.pem") && named.contains("native_roots: false"),
            "{named}"
        );

        let anyone = shown(TlsFlags {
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
