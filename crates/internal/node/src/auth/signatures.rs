//! Signs and verifies with the algorithms and key files that etcd accepts for signed tokens.

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, ParsedPublicKey,
    RsaEncoding, RsaKeyPair, RsaParameters, RsaPssSaltLength, VerificationAlgorithm,
};
use stentor_conventions::pem;
use x509_parser::pem::{Pem, parse_x509_pem};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};

use crate::error::JwtError;
use crate::settings::{JwtKey, JwtSettings};

// The standard asks for a salt as long as the digest. Some issuers use the longest that fits, and etcd accepts that.
static PS256_LONG: RsaParameters =
    signature::RSA_PSS_2048_8192_SHA256.with_pss_salt_length(RsaPssSaltLength::Max);
static PS384_LONG: RsaParameters =
    signature::RSA_PSS_2048_8192_SHA384.with_pss_salt_length(RsaPssSaltLength::Max);
static PS512_LONG: RsaParameters =
    signature::RSA_PSS_2048_8192_SHA512.with_pss_salt_length(RsaPssSaltLength::Max);

/// An algorithm for signing.
#[derive(Clone, Copy)]
enum SigningMethod {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding),
    Ecdsa(&'static EcdsaSigningAlgorithm),
    Ed25519,
}

impl SigningMethod {
    /// Returns the method with a name, and the algorithms that verify its signatures with a public key.
    fn named(name: &str) -> Option<(SigningMethod, Vec<&'static dyn VerificationAlgorithm>)> {
        use signature as s;
        Some(match name {
            "HS256" => (SigningMethod::Hmac(hmac::HMAC_SHA256), vec![]),
            "HS384" => (SigningMethod::Hmac(hmac::HMAC_SHA384), vec![]),
            "HS512" => (SigningMethod::Hmac(hmac::HMAC_SHA512), vec![]),
            "RS256" => (
                SigningMethod::Rsa(&s::RSA_PKCS1_SHA256),
                vec![&s::RSA_PKCS1_2048_8192_SHA256],
            ),
            "RS384" => (
                SigningMethod::Rsa(&s::RSA_PKCS1_SHA384),
                vec![&s::RSA_PKCS1_2048_8192_SHA384],
            ),
            "RS512" => (
                SigningMethod::Rsa(&s::RSA_PKCS1_SHA512),
                vec![&s::RSA_PKCS1_2048_8192_SHA512],
            ),
            "PS256" => (
                SigningMethod::Rsa(&s::RSA_PSS_SHA256),
                vec![&s::RSA_PSS_2048_8192_SHA256, &PS256_LONG],
            ),
            "PS384" => (
                SigningMethod::Rsa(&s::RSA_PSS_SHA384),
                vec![&s::RSA_PSS_2048_8192_SHA384, &PS384_LONG],
            ),
            "PS512" => (
                SigningMethod::Rsa(&s::RSA_PSS_SHA512),
                vec![&s::RSA_PSS_2048_8192_SHA512, &PS512_LONG],
            ),
            "ES256" => (
                SigningMethod::Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING),
                vec![&s::ECDSA_P256_SHA256_FIXED],
            ),
            "ES384" => (
                SigningMethod::Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING),
                vec![&s::ECDSA_P384_SHA384_FIXED],
            ),
            "ES512" => (
                SigningMethod::Ecdsa(&s::ECDSA_P521_SHA512_FIXED_SIGNING),
                vec![&s::ECDSA_P521_SHA512_FIXED],
            ),
            "EdDSA" => (SigningMethod::Ed25519, vec![&s::ED25519]),
            _ => return None,
        })
    }

    /// Describes the keys that the method needs.
    fn key_description(self) -> &'static str {
        match self {
            SigningMethod::Hmac(_) => "a secret",
            SigningMethod::Rsa(_) => "an RSA key of 2048 to 8192 bits",
            SigningMethod::Ecdsa(_) => {
                "an EC key with the curve of the sign-method (P-256, P-384 or P-521)"
            }
            SigningMethod::Ed25519 => "an Ed25519 key",
        }
    }

    /// Returns the error for the key file of `option`, which this method can't use.
    fn unusable_key(self, option: &'static str, reason: String) -> JwtError {
        JwtError::Key {
            option,
            needed: self.key_description(),
            reason,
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
    fn read(method: SigningMethod, file: &[u8]) -> Result<PrivateKey, String> {
        let key = match method {
            SigningMethod::Hmac(algorithm) => {
                Ok(PrivateKey::Hmac(Box::new(hmac::Key::new(algorithm, file))))
            }
            SigningMethod::Rsa(padding) => {
                let der = private_key_der(file)?;
                let pair = RsaKeyPair::from_der(&der).or_else(|_| RsaKeyPair::from_pkcs8(&der));
                pair.map(|pair| PrivateKey::Rsa(pair, padding))
            }
            SigningMethod::Ecdsa(algorithm) => {
                let der = private_key_der(file)?;
                EcdsaKeyPair::from_private_key_der(algorithm, &der).map(PrivateKey::Ecdsa)
            }
            SigningMethod::Ed25519 => {
                let der = private_key_der(file)?;
                Ed25519KeyPair::from_pkcs8(&der).map(PrivateKey::Ed25519)
            }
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
pub(super) struct SigningKeys {
    private: Option<PrivateKey>,
    /// The public key, once for each algorithm that verifies with it.
    public: Vec<ParsedPublicKey>,
}

impl SigningKeys {
    /// Reads the keys for the algorithm `name`.
    ///
    /// # Errors
    /// Returns a [`JwtError`] if the algorithm is unknown, or if a key is missing, malformed or doesn't match.
    pub(super) fn new(name: &str, settings: &JwtSettings) -> Result<SigningKeys, JwtError> {
        let (method, verifiers) =
            SigningMethod::named(name).ok_or_else(|| JwtError::SignMethod(name.to_owned()))?;

        let private = content_of(settings.private_key.as_ref())
            .map(|file| PrivateKey::read(method, file))
            .transpose()
            .map_err(|reason| method.unusable_key("priv-key", reason))?;

        let public_file = content_of(settings.public_key.as_ref());
        let public_key = match (method, public_file, &private) {
            (SigningMethod::Hmac(_), _, None) => {
                return Err(JwtError::MissingKey(name.to_owned(), "priv-key"));
            }
            (_, None, None) => {
                return Err(JwtError::MissingKey(
                    name.to_owned(),
                    "pub-key, priv-key or both",
                ));
            }
            (SigningMethod::Hmac(_), _, Some(key)) | (_, None, Some(key)) => {
                key.public_key().to_vec()
            }
            (_, Some(file), _) => read_public_key(method, file)
                .map_err(|reason| method.unusable_key("pub-key", reason))?,
        };
        let public = verifiers
            .into_iter()
            .map(|algorithm| ParsedPublicKey::new(algorithm, &public_key))
            .collect::<Result<_, _>>()
            .map_err(|error| method.unusable_key("pub-key", error.to_string()))?;

        // Check that the keys are a pair, by signing and verifying an empty message.
        let keys = SigningKeys { private, public };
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

/// Returns the content of a key file. An empty file counts as missing.
fn content_of(key: Option<&JwtKey>) -> Option<&[u8]> {
    match key {
        Some(JwtKey(content)) if !content.is_empty() => Some(content),
        _ => None,
    }
}

/// Returns the private key in a PEM file, as DER.
fn private_key_der(file: &[u8]) -> Result<Vec<u8>, String> {
    let pem = find_pem_block(file, |label| label.ends_with("PRIVATE KEY"))?;
    Ok(pem.contents)
}

/// Reads a public key, by itself or in a certificate, and returns it without the name of its algorithm.
fn read_public_key(method: SigningMethod, file: &[u8]) -> Result<Vec<u8>, String> {
    let pem = find_pem_block(file, |label| {
        label.ends_with("PUBLIC KEY") || label.ends_with("CERTIFICATE")
    })?;

    let key = if let Ok(certificate) = pem.parse_x509() {
        certificate.public_key().subject_public_key.data.to_vec()
    } else if let Ok((_, info)) = SubjectPublicKeyInfo::from_der(&pem.contents) {
        info.subject_public_key.data.to_vec()
    } else {
        pem.contents.clone()
    };

    // With an RSA key of an unsupported size, the member would start, and then refuse every token.
    match (method, RsaParameters::public_modulus_len(&key)) {
        (SigningMethod::Rsa(_), Ok(bits)) if !(2048..=8192).contains(&bits) => {
            Err(format!("it has {bits} bits"))
        }
        _ => Ok(key),
    }
}

/// Returns the first PEM block with a wanted label. `openssl ecparam` writes another block before the key.
fn find_pem_block(file: &[u8], is_wanted: fn(&str) -> bool) -> Result<Pem, String> {
    let blocks = pem::blocks(file).map_err(|error| error.to_string())?;
    let Some(block) = blocks.iter().find(|block| is_wanted(&block.label)) else {
        return Err("the file has no such key".to_owned());
    };
    let (_, pem) = parse_x509_pem(block.text.as_bytes()).map_err(|error| error.to_string())?;
    Ok(pem)
}
