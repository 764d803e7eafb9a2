use bytes::Bytes;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::reason::Reason;
use crate::transport::connection::tls::{PemSource, Result, Tls, invalid_settings};

/// The PEM texts from which a configuration is built.
#[derive(PartialEq, Eq)]
pub(super) struct Material {
    authorities: Vec<Bytes>,
    identity: Option<(Bytes, Bytes)>,
}

impl PemSource {
    fn read(&self) -> Result<Bytes> {
        match self {
            PemSource::Bytes(bytes) => Ok(bytes.clone()),
            PemSource::File(path) => match std::fs::read(path) {
                Ok(bytes) => Ok(bytes.into()),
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
            trusted.extend(certificates(pem, "the CA")?);
        }
        Ok(trusted)
    }

    pub(super) fn identity(
        &self,
    ) -> Result<Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>> {
        let Some((pem, key)) = &self.identity else {
            return Ok(None);
        };

        let certificates = certificates(pem, "this client")?;
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|e| invalid_settings(Reason::of(e).context("invalid client key")))?;
        Ok(Some((certificates, key)))
    }
}

/// Parses all certificates of a PEM text, and fails if there are none.
fn certificates(pem: &[u8], whose: &str) -> Result<Vec<CertificateDer<'static>>> {
    let found: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(invalid_settings(format!(
            "no certificate found for {whose}"
        ))),
        Err(error) => Err(invalid_settings(
            Reason::of(error).context(format!("invalid certificate of {whose}")),
        )),
    }
}
