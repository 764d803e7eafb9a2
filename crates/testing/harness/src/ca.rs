//! Makes certificates for tests. All functions panic if a key can't be generated, or a file can't be written.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

pub mod saved;
pub mod unusual;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, RevokedCertParams, SerialNumber, SignatureAlgorithm, date_time_ymd,
};

static MADE: AtomicU64 = AtomicU64::new(1);

/// A change to the parameters of a certificate.
pub type Adaptation = fn(&mut CertificateParams);

/// A certificate authority.
pub struct Authority {
    /// Its certificate.
    pub pem: String,
    params: CertificateParams,
    issuer: Issuer<'static, KeyPair>,
    /// Signature algorithm of all keys.
    algorithm: &'static SignatureAlgorithm,
}

/// A certificate and its key in PEM format.
pub struct Identity {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
    serial: SerialNumber,
}

/// Files of a certificate and its key.
pub struct Files {
    /// `NAME.crt`.
    pub certificate: PathBuf,
    /// `NAME.key`.
    pub key: PathBuf,
}

impl Authority {
    /// Creates an authority with keys on the curve P-256.
    #[allow(clippy::new_without_default, reason = "every authority is different")]
    pub fn new() -> Authority {
        Authority::with(&PKCS_ECDSA_P256_SHA256)
    }

    /// Creates an authority whose keys, and those of its certificates, have this algorithm.
    pub fn with(algorithm: &'static SignatureAlgorithm) -> Authority {
        Authority::create(algorithm, None, |_| {})
    }

    /// Creates an authority with unusual parameters, which is an intermediate one if it has a `parent`.
    pub fn adapted(parent: Option<&Authority>, adapt: Adaptation) -> Authority {
        Authority::create(&PKCS_ECDSA_P256_SHA256, parent, adapt)
    }

    fn create(
        algorithm: &'static SignatureAlgorithm,
        parent: Option<&Authority>,
        adapt: Adaptation,
    ) -> Authority {
        let mut params = CertificateParams::new([]).unwrap();
        // Authorities with the same name would be considered the same authority.
        params
            .distinguished_name
            .push(DnType::CommonName, format!("authority {}", number()));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        adapt(&mut params);

        let key = KeyPair::generate_for(algorithm).unwrap();
        let signed = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };

        Authority {
            pem: signed.unwrap().pem(),
            issuer: Issuer::new(params.clone(), key),
            params,
            algorithm,
        }
    }

    /// Returns another self-signed certificate for the name and the key of this authority.
    pub fn renewed(&self, adapt: Adaptation) -> String {
        let mut params = self.params.clone();
        adapt(&mut params);
        params.self_signed(self.issuer.key()).unwrap().pem()
    }

    /// Signs a certificate for both servers and clients, as members need it. An empty common name is left out.
    pub fn sign(&self, common_name: &str, hosts: &[&str]) -> Identity {
        self.sign_with_names(&[common_name], hosts)
    }

    /// Like [`Authority::sign`], with up to two common names.
    pub fn sign_with_names(&self, common_names: &[&str], hosts: &[&str]) -> Identity {
        self.sign_adapted(common_names, hosts, |_| {})
    }

    /// Like [`Authority::sign_with_names`], with unusual parameters.
    pub fn sign_adapted(
        &self,
        common_names: &[&str],
        hosts: &[&str],
        adapt: Adaptation,
    ) -> Identity {
        let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name = DistinguishedName::new();

        // rcgen keeps one value for each type, but doesn't notice that these two are the same.
        let types = [DnType::CommonName, DnType::CustomDnType(vec![2, 5, 4, 3])];
        for (kind, name) in types.into_iter().zip(common_names) {
            if !name.is_empty() {
                params.distinguished_name.push(kind, *name);
            }
        }

        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let serial = SerialNumber::from(0x80 + number());
        params.serial_number = Some(serial.clone());
        adapt(&mut params);

        let key = KeyPair::generate_for(self.algorithm).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap().pem();
        Identity {
            certificate,
            key: key.serialize_pem(),
            serial,
        }
    }

    /// Writes its certificate to `NAME.crt`, and returns the path.
    pub fn write(&self, directory: &Path, name: &str) -> PathBuf {
        let path = directory.join(format!("{name}.crt"));
        std::fs::write(&path, &self.pem).unwrap();
        path
    }

    /// Creates a certificate revocation list, in PEM and DER format.
    pub fn revoke(&self, identities: &[&Identity]) -> (String, Vec<u8>) {
        let revoked = identities.iter().map(|identity| RevokedCertParams {
            serial_number: identity.serial.clone(),
            revocation_time: date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2024, 1, 1),
            next_update: date_time_ymd(2024, 2, 1),
            crl_number: SerialNumber::from(number()),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };

        let list = list.signed_by(&self.issuer).unwrap();
        (list.pem().unwrap(), list.der().to_vec())
    }
}

impl Identity {
    /// Creates a certificate that is signed by its own key.
    pub fn self_signed(params: &CertificateParams, key: &KeyPair) -> Identity {
        Identity {
            certificate: params.self_signed(key).unwrap().pem(),
            key: key.serialize_pem(),
            serial: 0.into(),
        }
    }

    /// Creates a self-signed certificate with the CA flag, like `openssl req -x509`, valid until this year.
    pub fn self_signed_with_ca_flag(hosts: &[&str], until: i32) -> Identity {
        let mut params =
            CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>())
                .unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(until, 1, 1);
        Identity::self_signed(&params, &KeyPair::generate().unwrap())
    }

    /// Writes the certificate and its key to files with this name.
    pub fn write(&self, directory: &Path, name: &str) -> Files {
        let files = Files {
            certificate: directory.join(format!("{name}.crt")),
            key: directory.join(format!("{name}.key")),
        };
        // The key is written first. A member that reads the files in between continues with the previous pair.
        std::fs::write(&files.key, &self.key).unwrap();
        std::fs::write(&files.certificate, &self.certificate).unwrap();
        files
    }
}

fn number() -> u64 {
    MADE.fetch_add(1, Ordering::Relaxed)
}
