use std::path::PathBuf;

use bytes::Bytes;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use stentor_conventions::tls::files::{self, FileError};

use crate::reason::Reason;
use crate::transport::connection::tls::{PemSource, Result, Tls, invalid_settings};

/// The PEM texts from which a configuration is built.
#[derive(PartialEq, Eq)]
pub(super) struct Material {
    authorities: Vec<Contents>,
    identity: Option<(Contents, Contents)>,
}

/// A PEM text, and the file from which it was read.
#[derive(PartialEq, Eq)]
struct Contents {
    bytes: Bytes,
    path: Option<PathBuf>,
}

impl Contents {
    /// Parses the text. `what` names its purpose in an error.
    fn parse<T>(
        &self,
        what: &str,
        parse: fn(&[u8]) -> std::result::Result<T, FileError>,
    ) -> Result<T> {
        parse(&self.bytes).map_err(|error| {
            let context = match &self.path {
                Some(path) => format!("invalid {what} in {}", path.display()),
                None => format!("invalid {what}"),
            };
            invalid_settings(Reason::of(error).context(context))
        })
    }
}

impl PemSource {
    fn read(&self) -> Result<Contents> {
        match self {
            PemSource::Bytes(bytes) => Ok(Contents {
                bytes: bytes.clone(),
                path: None,
            }),
            PemSource::File(path) => match std::fs::read(path) {
                Ok(bytes) => Ok(Contents {
                    bytes: bytes.into(),
                    path: Some(path.clone()),
                }),
                Err(error) => Err(invalid_settings(
                    Reason::of(error).context(format!("cannot read {}", path.display())),
                )),
            },
        }
    }

    fn is_file(&self) -> bool {
        matches!(self, PemSource::File(_))
    }
}

impl Tls {
    /// Returns whether certificates are read from files, which can change.
    pub(super) fn has_files(&self) -> bool {
        let identity = self
            .identity
            .iter()
            .flat_map(|(certificates, key)| [certificates, key]);
        self.authorities
            .iter()
            .chain(identity)
            .any(PemSource::is_file)
    }
}

impl Material {
    /// Reads the certificates and keys. Blocks on the disk.
    pub(super) fn read(tls: &Tls) -> Result<Material> {
        let authorities = tls
            .authorities
            .iter()
            .map(PemSource::read)
            .collect::<Result<_>>()?;
        let identity = match &tls.identity {
            Some((certificates, key)) => Some((certificates.read()?, key.read()?)),
            None => None,
        };

        Ok(Material {
            authorities,
            identity,
        })
    }

    /// Returns the configured authorities, without the system's authorities.
    pub(super) fn trusted(&self) -> Result<Vec<CertificateDer<'static>>> {
        let mut trusted = Vec::new();
        for pem in &self.authorities {
            trusted.extend(pem.parse("CA certificate", files::certificates)?);
        }
        Ok(trusted)
    }

    pub(super) fn identity(
        &self,
    ) -> Result<Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>> {
        let Some((pem, key)) = &self.identity else {
            return Ok(None);
        };

        let certificates = pem.parse("client certificate", files::certificates)?;
        let key = key.parse("client key", files::private_key)?;
        Ok(Some((certificates, key)))
    }
}
