use std::path::Path;

#[cfg(feature = "tls")]
use crate::Tls;
use crate::cert_dir;
use crate::settings::{SettingSources, SettingsError};

type Result<T> = std::result::Result<T, SettingsError>;

/// The settings of TLS. An empty path counts as unset.
#[derive(Clone, Debug)]
pub struct TlsSettings {
    /// The file with the trusted authorities, instead of the system's.
    pub cacert: String,
    /// The file with the client's certificate.
    pub cert: String,
    /// The file with the key of that certificate.
    pub key: String,
    /// False to use TLS even if no file and no endpoint asks for it.
    pub insecure_transport: bool,
    /// True to trust any server.
    pub insecure_skip_verify: bool,
}

impl TlsSettings {
    pub(super) fn read(sources: &SettingSources<'_>) -> Result<TlsSettings> {
        let dir = sources.text("cert-dir", "")?;
        if !dir.is_empty() {
            refuse_directory_of_ca(dir.as_ref())?;
        }

        let settings = TlsSettings {
            cacert: file(sources, "cacert", &dir, cert_dir::CA_CERTIFICATE)?,
            cert: file(sources, "cert", &dir, cert_dir::CERTIFICATE)?,
            key: file(sources, "key", &dir, cert_dir::KEY)?,
            insecure_transport: sources.boolean("insecure-transport", "true")?,
            insecure_skip_verify: sources.boolean("insecure-skip-tls-verify", "false")?,
        };
        settings.checked()
    }

    /// Returns these settings if they are complete.
    ///
    /// # Errors
    /// Fails if only one of the certificate and its key is set.
    pub fn checked(self) -> Result<TlsSettings> {
        if self.cert.is_empty() != self.key.is_empty() {
            return Err(SettingsError::IncompleteIdentity);
        }
        Ok(self)
    }

    /// Returns whether the connections to these endpoints use TLS.
    pub fn applies_to(&self, endpoints: &[String]) -> bool {
        // As in etcdctl, endpoints with `http://` never use TLS, regardless of flags and environment.
        if !endpoints.is_empty() && endpoints.iter().all(|url| url.starts_with("http://")) {
            return false;
        }

        let is_requested =
            !self.cacert.is_empty() || !self.cert.is_empty() || !self.insecure_transport;
        is_requested || endpoints.iter().any(|url| url.starts_with("https://"))
    }

    /// Fails if the crate was built without a feature that these settings need. Ignoring them instead could send a
    /// password unencrypted.
    pub(super) fn require_features(&self, endpoints: &[String]) -> Result<()> {
        if !self.applies_to(endpoints) {
            return Ok(());
        }

        let has_public_roots =
            cfg!(feature = "tls-native-roots") || cfg!(feature = "tls-webpki-roots");
        let (need, feature) = if !cfg!(feature = "tls") {
            ("the ETCDCTL_ variables ask for TLS", "tls-ring")
        } else if self.insecure_skip_verify && !cfg!(feature = "dangerous") {
            ("ETCDCTL_INSECURE_SKIP_TLS_VERIFY is true", "dangerous")
        } else if !self.insecure_skip_verify && self.cacert.is_empty() && !has_public_roots {
            (
                "neither ETCDCTL_CERT_DIR nor ETCDCTL_CACERT names a CA",
                "tls-native-roots",
            )
        } else {
            return Ok(());
        };
        Err(SettingsError::MissingFeature { need, feature })
    }

    #[cfg(feature = "tls")]
    pub(super) fn to_tls(&self) -> Tls {
        let tls = match self.cacert.as_str() {
            #[cfg(feature = "dangerous")]
            _ if self.insecure_skip_verify => Tls::new().dangerous_accept_any(),
            #[cfg(feature = "tls-native-roots")]
            "" => Tls::new().native_roots(),
            #[cfg(all(feature = "tls-webpki-roots", not(feature = "tls-native-roots")))]
            "" => Tls::new().webpki_roots(),
            file => Tls::new().ca_file(file),
        };

        if self.cert.is_empty() {
            tls
        } else {
            tls.identity_files(&self.cert, &self.key)
        }
    }
}

/// Returns the path in the setting `name`, or else the path of `file_name` in `dir`, the directory of certificates.
fn file(
    sources: &SettingSources<'_>,
    name: &'static str,
    dir: &str,
    file_name: &str,
) -> Result<String> {
    if dir.is_empty() {
        return sources.text(name, "");
    }

    // In order of precedence: the file's flag, `--cert-dir`, the file's variable, `ETCDCTL_CERT_DIR`.
    let in_dir = format!("{dir}/{file_name}");
    if sources.flag(name).is_none() && sources.flag("cert-dir").is_some() {
        Ok(in_dir)
    } else {
        sources.text(name, &in_dir)
    }
}

/// Fails if `dir` is the CA's directory instead of a user's subdirectory.
fn refuse_directory_of_ca(dir: &Path) -> Result<()> {
    if dir.join(cert_dir::CA_KEY).exists() && !dir.join(cert_dir::CERTIFICATE).exists() {
        return Err(SettingsError::DirectoryOfCa(dir.to_owned()));
    }
    Ok(())
}
