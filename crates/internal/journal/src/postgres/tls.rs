//! TLS by rustls, with libpq's rules for certificates.

use std::io;
use std::sync::Arc;

use aws_lc_rs::digest;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig};
use stentor_conventions::tls::files::{self, FileError};
use stentor_conventions::tls::{CertificatePolicy, Trust, Verifier, certified_key};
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
    let verifier =
        Verifier::of_servers(load_trust(settings)?, LibpqPolicy(settings.mode), &provider);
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
        .with_custom_certificate_verifier(Arc::new(verifier));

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

/// Reads and parses a file. Returns `None` if it is a default file that isn't there.
fn read<T>(
    file: &ConfiguredFile,
    parse: fn(&[u8]) -> Result<T, FileError>,
) -> Result<Option<T>, SettingsError> {
    let Some(contents) = file.read()? else {
        return Ok(None);
    };
    parse(&contents)
        .map(Some)
        .map_err(|error| file.unusable(error))
}

/// Returns the client's certificate, if it has one.
fn load_identity(
    settings: &TlsSettings,
    provider: &CryptoProvider,
) -> Result<Option<CertifiedKey>, SettingsError> {
    let Some(chain) = read(&settings.certificate, files::certificates)? else {
        return Ok(None);
    };
    let key = read(&settings.key, files::private_key)?
        .ok_or_else(|| invalid("sslkey", "the file with the key of `sslcert`"))?;

    certified_key(chain, key, provider)
        .map(Some)
        .map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                settings.key.unusable("it isn't the key of `sslcert`")
            }
            rustls::Error::InvalidCertificate(_) => settings.certificate.unusable(error),
            _ => settings.key.unusable(error),
        })
}

/// Loads the trusted authorities, or returns `None` if any certificate is accepted. As in libpq, an existing
/// `sslrootcert` file is enforced in every mode.
fn load_trust(settings: &TlsSettings) -> Result<Option<Trust>, SettingsError> {
    let certificates = match &settings.authorities {
        Some(file) => read(file, files::certificates)?.unwrap_or_default(),
        None => rustls_native_certs::load_native_certs().certs,
    };
    if certificates.is_empty() && settings.mode < SslMode::VerifyCa {
        return Ok(None);
    }

    let mut trust = Trust::default();
    trust.add_valid(certificates);
    if trust.is_empty() {
        return Err(invalid(
            "sslrootcert",
            "a file with the server's authority, or `system` if that trusts any",
        ));
    }

    for list in read(&settings.revoked, files::revocation_lists)?.unwrap_or_default() {
        trust
            .add_revocation_list(&list)
            .map_err(|error| settings.revoked.unusable(error))?;
    }
    Ok(Some(trust))
}

/// The rules in which libpq differs from etcd.
#[derive(Debug)]
struct LibpqPolicy(SslMode);

impl CertificatePolicy for LibpqPolicy {
    /// A server certificate that is itself in `sslrootcert` needs no issuer only if it is self-signed.
    fn trusts_directly(&self, certificate: &CertificateDer<'_>) -> bool {
        parse(certificate).is_ok_and(|parsed| parsed.issuer().as_raw() == parsed.subject().as_raw())
    }

    /// Only `verify-full` checks the name, and it also accepts a common name.
    fn waives_name(&self, certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
        self.0 != SslMode::VerifyFull
            || parse(certificate).is_ok_and(|parsed| has_only_common_name(&parsed, &name.to_str()))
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
