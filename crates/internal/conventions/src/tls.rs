//! The verifier of certificates for all TLS connections: of clients, between members, and to PostgreSQL.
//!
//! It checks the chain, the server's name, any further requirements, and the signature of the handshake, in that
//! order. A [`CertificatePolicy`] states where a kind of connection deviates from the rules of etcd.

use std::fmt::Debug;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};

/// The certificates that one side of a connection trusts.
#[derive(Clone, Debug)]
pub struct Trust {
    /// Authorities whose signatures are accepted.
    pub roots: RootCertStore,
    /// The listed certificates, which [`CertificatePolicy::check_chain`] may accept regardless of their issuer.
    pub certificates: Vec<CertificateDer<'static>>,
    /// Revocation lists. If there are any, they must cover every certificate of a chain below its root.
    pub crls: Vec<CertificateRevocationListDer<'static>>,
}

impl Trust {
    /// Trusts these certificates, and those that they have signed.
    ///
    /// # Errors
    /// Fails if a certificate is invalid.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Trust, Error> {
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots.add(certificate.clone())?;
        }
        Ok(Trust {
            roots,
            certificates,
            crls: Vec::new(),
        })
    }
}

/// The result of verifying a certificate's chain.
#[derive(Debug)]
pub struct Chain {
    /// The result of webpki's search for a path to a trusted root.
    pub verified: Result<(), Error>,
    /// True if the certificate itself is one of [`Trust::certificates`].
    pub is_listed: bool,
}

/// The rules in which kinds of connections differ. The defaults are those of etcd and its clients.
pub trait CertificatePolicy: Debug + Send + Sync + 'static {
    /// Decides whether the issuer of a certificate is trusted.
    ///
    /// Go accepts a listed certificate regardless of its issuer, and even if it is a CA certificate: `openssl req
    /// -x509` creates those, and operators use them for servers. That is safe, since the owner of its key can issue any
    /// other certificate. webpki checks the validity period first, so an expired certificate is still refused.
    ///
    /// # Errors
    /// Returns the reason for refusing the certificate.
    fn check_chain(&self, _certificate: &CertificateDer<'_>, chain: Chain) -> Result<(), Error> {
        match chain.verified {
            Err(refusal) if chain.is_listed && concerns_issuer(&refusal) => Ok(()),
            verified => verified,
        }
    }

    /// Returns whether a server may use this name even if its certificate has no such alternative name.
    fn waives_name(&self, _certificate: &CertificateDer<'_>, _name: &ServerName<'_>) -> bool {
        false
    }

    /// Checks further requirements, after the chain and the name were accepted.
    ///
    /// # Errors
    /// Returns the reason for refusing the certificate.
    fn check_requirements(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<(), CertificateError> {
        Ok(())
    }

    /// Extracts the key that must have signed the handshake. `None` leaves that to webpki, which reads only
    /// certificates of X.509 version 3.
    ///
    /// # Errors
    /// Fails if the certificate can't be parsed.
    fn public_key<'a>(
        &self,
        _certificate: &'a CertificateDer<'_>,
    ) -> Result<Option<SubjectPublicKeyInfoDer<'a>>, CertificateError> {
        Ok(None)
    }
}

/// The rules of etcd's clients, without further requirements.
#[derive(Debug)]
pub struct EtcdPolicy;

impl CertificatePolicy for EtcdPolicy {}

/// Returns a verifier for the certificates of servers.
///
/// Without `trust` it accepts every server, including an attacker on the network. A server must still prove that it
/// has the key of its certificate.
///
/// # Errors
/// Fails if `trust` has no roots, or an invalid revocation list.
pub fn server_verifier(
    trust: Option<Trust>,
    policy: impl CertificatePolicy,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
    let Some(Trust {
        roots,
        certificates,
        crls,
    }) = trust
    else {
        return Ok(Verifier::new(
            None::<Arc<WebPkiServerVerifier>>,
            Vec::new(),
            policy,
            provider,
        ));
    };

    let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone())
        .with_crls(crls)
        .build()?;
    Ok(Verifier::new(Some(chains), certificates, policy, provider))
}

/// Returns a verifier that requires a certificate from every client.
///
/// # Errors
/// Fails if `trust` has no roots, or an invalid revocation list.
pub fn client_verifier(
    trust: Trust,
    policy: impl CertificatePolicy,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
    let Trust {
        roots,
        certificates,
        crls,
    } = trust;
    let chains = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
        .with_crls(crls)
        .build()?;
    Ok(Verifier::new(chains, certificates, policy, provider))
}

/// Returns whether a certificate was refused because it has X.509 version 1.
pub fn is_version_1(refusal: &Error) -> bool {
    cause(refusal) == Some(&webpki::Error::UnsupportedCertVersion)
}

/// Returns whether a certificate was refused because its issuer is unknown, or because it is itself a CA certificate.
fn concerns_issuer(refusal: &Error) -> bool {
    matches!(
        refusal,
        Error::InvalidCertificate(CertificateError::UnknownIssuer)
    ) || cause(refusal) == Some(&webpki::Error::CaUsedAsEndEntity)
}

/// Returns the error of webpki for which rustls has no variant.
fn cause(refusal: &Error) -> Option<&webpki::Error> {
    match refusal {
        Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) => {
            cause.downcast_ref()
        }
        _ => None,
    }
}

/// Applies a policy to the results of `C`, which is the verifier of rustls for either servers or clients.
#[derive(Debug)]
struct Verifier<C> {
    chains: C,
    listed: Vec<CertificateDer<'static>>,
    policy: Box<dyn CertificatePolicy>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl<C> Verifier<C> {
    fn new(
        chains: C,
        listed: Vec<CertificateDer<'static>>,
        policy: impl CertificatePolicy,
        provider: &CryptoProvider,
    ) -> Arc<Self> {
        let algorithms = provider.signature_verification_algorithms;
        Arc::new(Verifier {
            chains,
            listed,
            policy: Box::new(policy),
            algorithms,
        })
    }

    /// Applies the policy to a certificate. `verified` is webpki's result for its chain. `name` is `None` for clients.
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        verified: Result<(), Error>,
        name: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let chain = Chain {
            verified,
            is_listed: self.listed.contains(certificate),
        };
        self.policy.check_chain(certificate, chain)?;

        if let Some(name) = name
            && !self.policy.waives_name(certificate, name)
        {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        }

        self.policy
            .check_requirements(certificate, intermediates, now)?;
        Ok(())
    }

    fn check_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = self.policy.public_key(certificate)? else {
            return crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms);
        };

        // rustls can verify with a raw public key only for TLS 1.3, so use webpki directly.
        let key = webpki::RawPublicKeyEntity::try_from(&key)
            .map_err(|_| CertificateError::BadEncoding)?;
        let algorithms = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signed.scheme)
            .flat_map(|(_, algorithms)| *algorithms);

        for &algorithm in algorithms {
            let verified = key.verify_signature(algorithm, message, signed.signature());
            if verified.is_ok() {
                return Ok(HandshakeSignatureValid::assertion());
            }
        }
        Err(CertificateError::BadSignature.into())
    }

    fn check_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.policy.public_key(certificate)? {
            Some(key) => {
                crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
            }
            None => crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms),
        }
    }
}

impl ServerCertVerifier for Verifier<Option<Arc<WebPkiServerVerifier>>> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        use CertificateError::{NotValidForName, NotValidForNameContext};

        if let Some(chains) = &self.chains {
            let verified =
                match chains.verify_server_cert(certificate, intermediates, name, ocsp, now) {
                    // rustls checks the name last, so the chain is valid. `check` tests the name, unless the policy
                    // waives it.
                    Ok(_)
                    | Err(Error::InvalidCertificate(
                        NotValidForName | NotValidForNameContext { .. },
                    )) => Ok(()),
                    Err(refusal) => Err(refusal),
                };
            self.check(certificate, intermediates, verified, Some(name), now)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for Verifier<Arc<dyn ClientCertVerifier>> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self
            .chains
            .verify_client_cert(certificate, intermediates, now)
            .map(|_| ());
        self.check(certificate, intermediates, verified, None, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
