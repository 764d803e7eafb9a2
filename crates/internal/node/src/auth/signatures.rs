//! Signs and verifies with the algorithms and key files that etcd accepts for signed tokens.

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, ParsedPublicKey,
    RsaEncoding, RsaKeyPair, RsaParameters, RsaPssSaltLength, VerificationAlgorithm,
};
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};

use super::jwt::JwtError;
use crate::settings::JwtSettings;

// The standard asks for a salt as long as the digest. Some issuers use the longest that fits, and etcd accepts that.
static PS256_LONG: RsaParameters =
    signature::RSA_PSS_2048_8192_SHA256.with_pss_salt_length(RsaPssSaltLength::Max);
static PS384_LONG: RsaParameters =
    signature::RSA_PSS_2048_8192_SHA384.with_pss_salt_length(RsaPssSaltLength::Max);
static PS512_LONG: RsaParameters =
    signature::RSA_PSS_2048_8192_SHA512.with_pss_salt_length(RsaPssSaltLength::Max);

/// An algorithm for signing.
#[derive(Clone, Copy)]
enum Method {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding),
    Ecdsa(&'static EcdsaSigningAlgorithm),
    Ed25519,
}

impl Method {
    /// Returns the method with a name, and the algorithms that verify its signatures with a public key.
    fn named(name: &str) -> Option<(Method, Vec<&'static dyn VerificationAlgorithm>)> {
        use signature as s;
        Some(match name {
            "HS256" => (Method::Hmac(hmac::HMAC_SHA256), vec![]),
            "HS384" => (Method::Hmac(hmac::HMAC_SHA384), vec![]),
            "HS512" => (Method::Hmac(hmac::HMAC_SHA512), vec![]),
            "RS256" => (
                Method::Rsa(&s::RSA_PKCS1_SHA256),
                vec![&s::RSA_PKCS1_2048_8192_SHA256],
            ),
            "RS384" => (
                Method::Rsa(&s::RSA_PKCS1_SHA384),
                vec![&s::RSA_PKCS1_2048_8192_SHA384],
            ),
            "RS512" => (
                Method::Rsa(&s::RSA_PKCS1_SHA512),
                vec![&s::RSA_PKCS1_2048_8192_SHA512],
            ),
            "PS256" => (
                Method::Rsa(&s::RSA_PSS_SHA256),
                vec![&s::RSA_PSS_2048_8192_SHA256, &PS256_LONG],
            ),
            "PS384" => (
                Method::Rsa(&s::RSA_PSS_SHA384),
                vec![&s::RSA_PSS_2048_8192_SHA384, &PS384_LONG],
            ),
            "PS512" => (
                Method::Rsa(&s::RSA_PSS_SHA512),
                vec![&s::RSA_PSS_2048_8192_SHA512, &PS512_LONG],
            ),
            "ES256" => (
                Method::Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING),
                vec![&s::ECDSA_P256_SHA256_FIXED],
            ),
            "ES384" => (
                Method::Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING),
                vec![&s::ECDSA_P384_SHA384_FIXED],
            ),
            "ES512" => (
                Method::Ecdsa(&s::ECDSA_P521_SHA512_FIXED_SIGNING),
                vec![&s::ECDSA_P521_SHA512_FIXED],
            ),
            "EdDSA" => (Method::Ed25519, vec![&s::ED25519]),
            _ => return None,
        })
    }

    /// Describes the keys that the method needs.
    fn keys(self) -> &'static str {
        match self {
            Method::Hmac(_) => "a secret",
            Method::Rsa(_) => "an RSA key of 2048 to 8192 bits",
            Method::Ecdsa(_) => {
                "an EC key with the curve of the sign-method (P-256, P-384 or P-521)"
            }
            Method::Ed25519 => "an Ed25519 key",
        }
    }
}

enum PrivateKey {
    Hmac(Box<hmac::Key>),
    Rsa(RsaKeyPair, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl PrivateKey {
    /// Reads a secret, or a key as PKCS #1, PKCS #8 or SEC 1.
    fn read(method: Method, file: &[u8]) -> Result<PrivateKey, String> {
        let der = || block(file, |label| label.ends_with("PRIVATE KEY")).map(|pem| pem.contents);
        let key = match method {
            Method::Hmac(algorithm) => {
                Ok(PrivateKey::Hmac(Box::new(hmac::Key::new(algorithm, file))))
            }
            Method::Rsa(padding) => {
                let der = der()?;
                let pair = RsaKeyPair::from_der(&der).or_else(|_| RsaKeyPair::from_pkcs8(&der));
                pair.map(|pair| PrivateKey::Rsa(pair, padding))
            }
            Method::Ecdsa(algorithm) => {
                EcdsaKeyPair::from_private_key_der(algorithm, &der()?).map(PrivateKey::Ecdsa)
            }
            Method::Ed25519 => Ed25519KeyPair::from_pkcs8(&der()?).map(PrivateKey::Ed25519),
        };
        key.map_err(|error| error.to_string())
    }

    fn public_key(&self) -> &[u8] {
        match self {
            PrivateKey::Hmac(_) => &[],
            PrivateKey::Rsa(pair, _) => pair.public_key().as_ref(),
            PrivateKey::Ecdsa(pair) => pair.public_key().as_ref(),
            PrivateKey::Ed25519(pair) => pair.public_key().as_ref(),
        }
    }
}

/// The keys of a member, for one algorithm.
pub(super) struct Keys {
    private: Option<PrivateKey>,
    /// The public key, once for each algorithm that verifies with it.
    public: Vec<ParsedPublicKey>,
}

impl Keys {
    /// Reads the keys for the algorithm `name`.
    ///
    /// # Errors
    /// Returns a [`JwtError`] if the algorithm is unknown, or if a key is missing, malformed or doesn't match.
    pub(super) fn new(name: &str, settings: &JwtSettings) -> Result<Keys, JwtError> {
        let (method, verifiers) =
            Method::named(name).ok_or_else(|| JwtError::SignMethod(name.to_owned()))?;
        let unusable = |option, reason| JwtError::Key {
            option,
            needed: method.keys(),
            reason,
        };
        let [private, public] = [&settings.private_key, &settings.public_key].map(|key| {
            key.as_ref()
                .map(|key| &key.0[..])
                .filter(|key| !key.is_empty())
        });
        let private = private.map(|file| PrivateKey::read(method, file));
        let private = private
            .transpose()
            .map_err(|reason| unusable("priv-key", reason))?;
        let public = match (method, public, &private) {
            (Method::Hmac(_), _, None) => {
                return Err(JwtError::MissingKey(name.to_owned(), "priv-key"));
            }
            (_, None, None) => {
                return Err(JwtError::MissingKey(
                    name.to_owned(),
                    "pub-key, priv-key or both",
                ));
            }
            (Method::Hmac(_), _, Some(key)) | (_, None, Some(key)) => key.public_key().to_vec(),
            (_, Some(file), _) => {
                read_public_key(method, file).map_err(|reason| unusable("pub-key", reason))?
            }
        };
        let public = verifiers
            .into_iter()
            .map(|algorithm| ParsedPublicKey::new(algorithm, &public));
        let public = public
            .collect::<Result<_, _>>()
            .map_err(|error| unusable("pub-key", error.to_string()))?;
        let keys = Keys { private, public };
        if keys.private.is_some() && !keys.verify(b"", &keys.sign(b"")?) {
            return Err(JwtError::Mismatch);
        }
        Ok(keys)
    }

    /// Returns the signature of a message.
    pub(super) fn sign(&self, message: &[u8]) -> Result<Vec<u8>, JwtError> {
        let signed = match self.private.as_ref().ok_or(JwtError::OnlyVerifies)? {
            PrivateKey::Hmac(key) => Ok(hmac::sign(key, message).as_ref().to_vec()),
            PrivateKey::Rsa(pair, padding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*padding, &SystemRandom::new(), message, &mut signature)
                    .map(|()| signature)
            }
            PrivateKey::Ecdsa(pair) => pair
                .sign(&SystemRandom::new(), message)
                .map(|signed| signed.as_ref().to_vec()),
            PrivateKey::Ed25519(pair) => pair
                .try_sign(message)
                .map(|signed| signed.as_ref().to_vec()),
        };
        signed.map_err(|_| JwtError::Sign)
    }

    /// Returns whether a signature is that of a message.
    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.private {
            Some(PrivateKey::Hmac(key)) => hmac::verify(key, message, signature).is_ok(),
            _ => self
                .public
                .iter()
                .any(|key| key.verify_sig(message, signature).is_ok()),
        }
    }
}

/// Reads a public key, by itself or in a certificate, and returns it without the name of its algorithm.
fn read_public_key(method: Method, file: &[u8]) -> Result<Vec<u8>, String> {
    let pem = block(file, |label| {
        label.ends_with("PUBLIC KEY") || label.ends_with("CERTIFICATE")
    })?;
    let bare = |info: &SubjectPublicKeyInfo<'_>| info.subject_public_key.data.to_vec();
    let key = match (
        pem.parse_x509(),
        SubjectPublicKeyInfo::from_der(&pem.contents),
    ) {
        (Ok(certificate), _) => bare(certificate.public_key()),
        (_, Ok((_, info))) => bare(&info),
        _ => pem.contents.clone(),
    };
    // Otherwise the member would start, and refuse every token.
    match (method, RsaParameters::public_modulus_len(&key)) {
        (Method::Rsa(_), Ok(bits)) if !(2048..=8192).contains(&bits) => {
            Err(format!("it has {bits} bits"))
        }
        _ => Ok(key),
    }
}

/// Returns the first PEM block with a wanted label. `openssl ecparam` writes another block before the key.
fn block(file: &[u8], is_wanted: fn(&str) -> bool) -> Result<Pem, String> {
    let found = Pem::iter_from_buffer(file)
        .find(|pem| pem.as_ref().map_or(true, |pem| is_wanted(&pem.label)));
    found
        .ok_or("the file has no such key")?
        .map_err(|error| error.to_string())
}
