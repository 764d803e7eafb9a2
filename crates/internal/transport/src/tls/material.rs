//! Contents of certificate and key files.

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use rustls::sign::CertifiedKey;
use stentor_conventions::tls::{Trust, certified_key, describe, files};

use super::error::TlsError;
use super::self_signed;
use crate::tls_config::{CrlFile, FilePair, OwnCertificate, TlsConfig};

/// Contents of the files in the settings when they were last read. Comparing two values shows whether a file has
/// changed.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct TlsMaterial {
    /// The certificate for incoming connections.
    pub(super) certificate: Pair,
    as_client: Option<Pair>,
    trusted_ca: Option<TlsFile>,
    pub(super) crl: Option<TlsFile>,
}

/// A certificate and its private key in PEM.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Pair {
    pub(super) certificate: TlsFile,
    pub(super) key: TlsFile,
}

/// A file as it was read.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct TlsFile {
    pub(super) path: PathBuf,
    pub(super) bytes: Vec<u8>,
}

impl TlsMaterial {
    /// Reads all files, and generates the self-signed certificate if it is missing or expired. Blocks on the disk.
    pub(super) fn read(config: &TlsConfig) -> Result<TlsMaterial, TlsError> {
        Ok(TlsMaterial {
            crl: TlsMaterial::read_crl(config)?,
            ..TlsMaterial::read_without_crl(config)?
        })
    }

    /// Reads the revocation list, if there is one.
    pub(super) fn read_crl(config: &TlsConfig) -> Result<Option<TlsFile>, TlsError> {
        match &config.crl {
            None => Ok(None),
            Some(CrlFile::Required(path)) => TlsFile::read(path).map(Some),
            Some(CrlFile::Optional(path)) => match TlsFile::read(path) {
                Err(TlsError::Read { cause, .. }) if cause.kind() == io::ErrorKind::NotFound => {
                    Ok(None)
                }
                file => file.map(Some),
            },
        }
    }

    /// Like [`TlsMaterial::read`], but leaves out the revocation list.
    pub(super) fn read_without_crl(config: &TlsConfig) -> Result<TlsMaterial, TlsError> {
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
            crl: None,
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
            .map_err(|why| file.unusable(describe(&why)))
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
        let der = files::private_key(&key.bytes).map_err(|why| key.unusable(why))?;

        certified_key(chain, der, &aws_lc_rs::default_provider()).map_err(|why| match why {
            rustls::Error::InconsistentKeys(_) => key.unusable(format!(
                "it is not the key of {}",
                certificate.path.display()
            )),
            rustls::Error::InvalidCertificate(why) => certificate.unusable(describe(&why)),
            // rustls reports a key that is too short like one that it can't parse.
            rustls::Error::General(why) => {
                key.unusable(format!("{why}; an RSA key needs at least 2048 bits"))
            }
            why => key.unusable(why),
        })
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
        files::certificates(&self.bytes).map_err(|why| self.unusable(why))
    }

    /// Parses the certificate revocation lists.
    pub(super) fn crls(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
        files::revocation_lists(&self.bytes).map_err(|why| self.unusable(why))
    }

    pub(super) fn unusable(&self, why: impl ToString) -> TlsError {
        TlsError::Unusable {
            path: self.path.clone(),
            why: why.to_string(),
        }
    }
}
