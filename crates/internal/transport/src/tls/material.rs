//! Contents of certificate and key files.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use stentor_conventions::tls::Trust;

use super::error::TlsError;
use super::{describe, self_signed};
use crate::tls_config::{FilePair, OwnCertificate, TlsConfig};

/// Beginning of a PEM block. Files without one are treated as DER.
const PEM_BEGIN: &[u8] = b"-----BEGIN ";

/// Contents of the files in the settings when they were last read. Comparing two values shows whether a file has
/// changed.
#[derive(PartialEq, Eq)]
pub(super) struct TlsMaterial {
    /// The certificate for incoming connections.
    pub(super) certificate: Pair,
    as_client: Option<Pair>,
    trusted_ca: Option<TlsFile>,
    pub(super) crl: Option<TlsFile>,
}

/// A certificate and its private key in PEM.
#[derive(PartialEq, Eq)]
pub(super) struct Pair {
    pub(super) certificate: TlsFile,
    pub(super) key: TlsFile,
}

/// A file as it was read.
#[derive(PartialEq, Eq)]
pub(super) struct TlsFile {
    pub(super) path: PathBuf,
    pub(super) bytes: Vec<u8>,
}

impl TlsMaterial {
    /// Reads all files, and generates the self-signed certificate if it is missing or expired. Blocks on the disk.
    pub(super) fn read(config: &TlsConfig) -> Result<TlsMaterial, TlsError> {
        let certificate = match &config.certificate {
            OwnCertificate::Files(files) => Pair::read(files)?,
            OwnCertificate::SelfSigned {
                directory,
                hosts,
                years,
            } => self_signed::read(directory, hosts, *years, SystemTime::now())?,
        };

        Ok(TlsMaterial {
            certificate,
            as_client: config.as_client.as_ref().map(Pair::read).transpose()?,
            trusted_ca: config
                .trusted_ca
                .as_deref()
                .map(TlsFile::read)
                .transpose()?,
            crl: config.crl.as_deref().map(TlsFile::read).transpose()?,
        })
    }

    /// Returns the certificate for outgoing connections.
    pub(super) fn as_client(&self) -> &Pair {
        self.as_client.as_ref().unwrap_or(&self.certificate)
    }

    /// Returns the authorities that must have signed the certificates of clients and other members.
    pub(super) fn trust(&self) -> Result<Option<Trust>, TlsError> {
        let Some(file) = &self.trusted_ca else {
            return Ok(None);
        };
        Trust::new(file.certificates()?)
            .map(Some)
            .map_err(|why| file.unusable(why))
    }
}

impl Pair {
    pub(super) fn read(files: &FilePair) -> Result<Pair, TlsError> {
        Ok(Pair {
            certificate: TlsFile::read(&files.certificate)?,
            key: TlsFile::read(&files.key)?,
        })
    }

    /// Parses the certificate and its key, and checks that they belong together.
    pub(super) fn certified(&self) -> Result<CertifiedKey, TlsError> {
        let Pair { certificate, key } = self;
        let chain = certificate.certificates()?;
        let der = PrivateKeyDer::from_pem_slice(&key.bytes).map_err(|why| key.unusable(why))?;

        CertifiedKey::from_der(chain, der, &aws_lc_rs::default_provider()).map_err(
            |why| match why {
                rustls::Error::InconsistentKeys(_) => key.unusable(format!(
                    "it is not the key of {}",
                    certificate.path.display()
                )),
                rustls::Error::InvalidCertificate(why) => {
                    certificate.unusable(describe::certificate(&why))
                }
                // rustls reports a key that is too short like one that it can't parse.
                rustls::Error::General(why) => {
                    key.unusable(format!("{why}; an RSA key needs at least 2048 bits"))
                }
                why => key.unusable(why),
            },
        )
    }
}

impl TlsFile {
    pub(super) fn read(path: &Path) -> Result<TlsFile, TlsError> {
        let path = path.to_path_buf();
        match std::fs::read(&path) {
            Ok(bytes) => Ok(TlsFile { path, bytes }),
            Err(cause) => Err(TlsError::Read { path, cause }),
        }
    }

    /// Parses the certificates. There is at least one.
    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        self.pem_items("certificate")
    }

    /// Parses the certificate revocation lists.
    pub(super) fn crls(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
        let is_pem = self
            .bytes
            .windows(PEM_BEGIN.len())
            .any(|window| window == PEM_BEGIN);
        if !is_pem {
            return Ok(vec![self.bytes.clone().into()]);
        }
        self.pem_items("list of revoked certificates")
    }

    fn pem_items<T: PemObject>(&self, what: &str) -> Result<Vec<T>, TlsError> {
        match T::pem_slice_iter(&self.bytes).collect::<Result<Vec<_>, _>>() {
            Ok(items) if items.is_empty() => {
                Err(self.unusable(format!("there is no {what} in it")))
            }
            items => items.map_err(|why| self.unusable(why)),
        }
    }

    pub(super) fn unusable(&self, why: impl ToString) -> TlsError {
        TlsError::Unusable {
            path: self.path.clone(),
            why: why.to_string(),
        }
    }
}
