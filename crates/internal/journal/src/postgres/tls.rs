//! TLS by rustls, with libpq's rules for certificates.

use std::io;
use std::sync::Arc;

use aws_lc_rs::digest;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, InconsistentKeys, RootCertStore};
use stentor_conventions::tls::{CertificatePolicy, Chain, Trust, server_verifier};
use x509_parser::certificate::X509Certificate;

use super::settings::{ConfiguredFile, Host, SettingsError, SslMode, TlsSettings, invalid};
use super::socket::Socket;

/// Builds the TLS configuration from the files in `settings`. Returns `None` if connections to this host aren't
/// encrypted. Blocks on the disk.
pub(crate) fn configure(
    settings: &TlsSettings,
    host: &Host,
) -> Result<Option<Arc<ClientConfig>>, SettingsError> {
    if settings.mode == SslMode::Disable || host.socket().is_some() {
        return Ok(None);
    }

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = server_verifier(load_trust(settings)?, LibpqPolicy(settings.mode), &provider)
        .map_err(|error| settings.revoked.unusable(error))?;
    let identity = load_identity(settings, &provider)?;

    let versions = if settings.needs_tls13 {
        &[&rustls::version::TLS13][..]
    } else {
        rustls::ALL_VERSIONS
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .map_err(|_| invalid("ssl_min_protocol_version", "a version that rustls supports"))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);

    let mut config = match identity {
        Some(identity) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
        None => builder.with_no_client_auth(),
    };
    config.enable_sni = settings.sends_sni;
    config.resumption = Resumption::disabled();
    Ok(Some(Arc::new(config)))
}

/// Returns the items of a PEM file, or nothing if it is a default file that isn't there.
fn read_pem<T: PemObject>(file: &ConfiguredFile) -> Result<Vec<T>, SettingsError> {
    let Some(pem) = file.read()? else {
        return Ok(Vec::new());
    };

    // The parser's errors quote lines of the file, which may be a key.
    match T::pem_slice_iter(&pem).collect::<Result<Vec<_>, _>>() {
        Ok(items) if !items.is_empty() => Ok(items),
        _ => Err(file.unusable("it isn't in PEM format, is encrypted, or contains something else")),
    }
}

/// Returns the client's certificate, if it has one.
fn load_identity(
    settings: &TlsSettings,
    provider: &CryptoProvider,
) -> Result<Option<CertifiedKey>, SettingsError> {
    let chain = read_pem(&settings.certificate)?;
    if chain.is_empty() {
        return Ok(None);
    }

    let key: Option<PrivateKeyDer<'_>> = read_pem(&settings.key)?.pop();
    let key = key.ok_or_else(|| invalid("sslkey", "the file with the key of `sslcert`"))?;
    let key = provider
        .key_provider
        .load_private_key(key)
        .map_err(|error| settings.key.unusable(error))?;

    let identity = CertifiedKey::new(chain, key);
    // Other errors mean that rustls can't parse the certificate, which the server may accept all the same.
    if identity.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
        return Err(settings.key.unusable("it isn't the key of `sslcert`"));
    }
    Ok(Some(identity))
}

/// Loads the trusted authorities, or returns `None` if any certificate is accepted. As in libpq, an existing
/// `sslrootcert` file is enforced in every mode.
fn load_trust(settings: &TlsSettings) -> Result<Option<Trust>, SettingsError> {
    let certificates = match &settings.authorities {
        Some(file) => read_pem(file)?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    if certificates.is_empty() && settings.mode < SslMode::VerifyCa {
        return Ok(None);
    }

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    if roots.is_empty() {
        return Err(invalid(
            "sslrootcert",
            "a file with the server's authority, or `system` if that trusts any",
        ));
    }

    Ok(Some(Trust {
        roots,
        certificates,
        crls: read_pem(&settings.revoked)?,
    }))
}

/// The rules in which libpq differs from etcd.
#[derive(Debug)]
struct LibpqPolicy(SslMode);

impl CertificatePolicy for LibpqPolicy {
    /// Accepts a server certificate that is itself in `sslrootcert` if it is self-signed and currently valid. `openssl
    /// req -x509` creates such certificates, which webpki rejects because they are marked as authorities. Any other
    /// certificate needs a verified chain.
    fn check_chain(
        &self,
        certificate: &CertificateDer<'_>,
        chain: Chain,
    ) -> Result<(), rustls::Error> {
        let parsed = parse(certificate)?;
        let is_self_signed = parsed.issuer().as_raw() == parsed.subject().as_raw();
        if !chain.is_listed || !is_self_signed {
            return chain.verified;
        }

        if parsed.validity().is_valid() {
            Ok(())
        } else {
            Err(CertificateError::Expired.into())
        }
    }

    /// Only `verify-full` checks the name, and it also accepts a common name.
    fn waives_name(&self, certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
        self.0 != SslMode::VerifyFull
            || parse(certificate).is_ok_and(|parsed| has_only_common_name(&parsed, &name.to_str()))
    }

    /// Also reads certificates of X.509 version 1, which the commands in PostgreSQL's manual make.
    fn public_key<'a>(
        &self,
        certificate: &'a CertificateDer<'_>,
    ) -> Result<Option<SubjectPublicKeyInfoDer<'a>>, CertificateError> {
        let public_key = parse(certificate)?.tbs_certificate.subject_pki;
        Ok(Some(public_key.raw.into()))
    }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    match x509_parser::parse_x509_certificate(certificate) {
        Ok((_, parsed)) => Ok(parsed),
        Err(_) => Err(CertificateError::BadEncoding),
    }
}

/// Returns whether a certificate has no alternative names, and a common name that matches `host`.
fn has_only_common_name(certificate: &X509Certificate<'_>, host: &str) -> bool {
    let common_name = certificate.subject().iter_common_name().next();
    let Some(Ok(name)) = common_name.map(|name| name.as_str()) else {
        return false;
    };

    let matches_host = match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, host_domain))) => domain.eq_ignore_ascii_case(host_domain),
        _ => name.eq_ignore_ascii_case(host),
    };
    matches_host && matches!(certificate.subject_alternative_name(), Ok(None))
}

/// Returns the hash by which SCRAM proves that both sides see the same certificate (RFC 5929).
fn end_point_hash(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let signature = parse(certificate).ok()?.signature_algorithm;

    // Use the hash function of the certificate's RSA or ECDSA signature, but at least SHA-256.
    let algorithm = match signature.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.5" | "1.2.840.113549.1.1.11" | "1.2.840.10045.4.3.2" => &digest::SHA256,
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => &digest::SHA384,
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => &digest::SHA512,
        _ => return None,
    };
    Some(digest::digest(algorithm, certificate).as_ref().to_vec())
}

/// Performs the handshake, after the server has agreed to it.
pub(crate) async fn encrypt(
    plain: Socket,
    config: Arc<ClientConfig>,
    host: &str,
) -> io::Result<Socket> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let stream = tokio_rustls::TlsConnector::from(config)
        .connect(name, plain.stream)
        .await?;

    let (_, session) = stream.get_ref();
    let certificate_hash = session
        .peer_certificates()
        .and_then(|chain| end_point_hash(chain.first()?));
    Ok(Socket {
        stream: Box::new(stream),
        certificate_hash,
    })
}
