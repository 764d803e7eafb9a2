//! Signed tokens (JSON Web Tokens), with the claims of etcd: `username`, `revision` and `exp`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation, decode, encode};
use quick_cache::sync::Cache;
use serde::{Deserialize, Serialize};
use stentor_state::auth::UserIdentity;

/// Number of verified tokens that are remembered, so that not every request verifies a signature.
const REMEMBERED: usize = 10_000;

/// Keys and settings for signed tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtSettings {
    /// Name of the algorithm, such as `RS256`.
    pub sign_method: String,
    /// The public key as PEM. Tokens are verified with it.
    pub public_key: Option<Key>,
    /// The private key as PEM, or the shared secret for HMAC. Without it, tokens are only verified.
    pub private_key: Option<Key>,
    /// Lifetime of a token.
    pub ttl: Duration,
}

/// Content of a key file. Hidden in debug output.
#[derive(Clone, PartialEq, Eq)]
pub struct Key(pub Vec<u8>);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

/// Reason why keys can't be used, or why no token can be issued.
#[derive(Debug, thiserror::Error)]
pub enum JwtError {
    /// The algorithm is unknown.
    #[error("sign-method={0} is not supported: use one of HS, RS, PS with 256, 384 or 512, ES256, ES384, or EdDSA")]
    SignMethod(String),
    /// A key is missing.
    #[error("{0} needs {1}")]
    MissingKey(String, &'static str),
    /// A key can't be read.
    #[error("{0} can't be used with this sign-method: {1}")]
    Key(&'static str, jsonwebtoken::errors::Error),
    /// The two keys don't belong together.
    #[error("pub-key is not the public key of priv-key")]
    Mismatch,
    /// This member has no private key.
    #[error("tokens can be verified, but not issued: --auth-token has no priv-key")]
    OnlyVerifies,
    /// The token can't be signed.
    #[error("a token can't be signed: {0}")]
    Sign(jsonwebtoken::errors::Error),
}

#[derive(Debug, Serialize, Deserialize)]
struct Claims {
    username: String,
    revision: u64,
    /// Time of expiry, in seconds since 1970.
    exp: u64,
}

/// Issues and verifies signed tokens.
pub struct Jwt {
    header: Header,
    validation: Validation,
    verifies: DecodingKey,
    signs: Option<EncodingKey>,
    ttl: Duration,
    /// Verified tokens, with their time of expiry in milliseconds since 1970.
    verified: Cache<String, (UserIdentity, u64)>,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jwt").field("algorithm", &self.header.alg).finish_non_exhaustive()
    }
}

impl Jwt {
    /// Checks the keys.
    ///
    /// # Errors
    /// Returns a [`JwtError`] if the algorithm is unknown, or if a key is missing, malformed or doesn't match.
    pub fn new(settings: &JwtSettings) -> Result<Jwt, JwtError> {
        let method = &settings.sign_method;
        // etcd's name for it.
        let name = if method == "EdDSA" || method == "Ed25519" { "EdDSA" } else { method.as_str() };
        let algorithm = Algorithm::from_str(name).map_err(|_| JwtError::SignMethod(method.clone()))?;
        let (verifies, signs) = keys(algorithm, settings)?;
        let mut validation = Validation::new(algorithm);
        // The time is checked here, with the member's clock.
        validation.validate_exp = false;
        validation.set_required_spec_claims::<&str>(&[]);
        let (header, verified) = (Header::new(algorithm), Cache::new(REMEMBERED));
        let jwt = Jwt { header, validation, verifies, signs, ttl: settings.ttl, verified };
        if jwt.signs.is_some() {
            let probe = UserIdentity { name: "".into(), issued_at: None };
            let token = jwt.issue(&probe, 0)?;
            jwt.identify(&token, 0).ok_or(JwtError::Mismatch)?;
        }
        Ok(jwt)
    }

    /// Issues a token.
    pub(crate) fn issue(&self, identity: &UserIdentity, now_unix_ms: u64) -> Result<String, JwtError> {
        let key = self.signs.as_ref().ok_or(JwtError::OnlyVerifies)?;
        // Tokens are valid for at least a second, the unit of their times.
        let exp = now_unix_ms / 1000 + self.ttl.as_secs().max(1);
        let claims = Claims { username: identity.name.to_string(), revision: identity.issued_at.unwrap_or(0), exp };
        encode(&self.header, &claims, key).map_err(JwtError::Sign)
    }

    /// Returns the identity in a token that is signed correctly and has not expired.
    pub(crate) fn identify(&self, token: &str, now_unix_ms: u64) -> Option<UserIdentity> {
        if let Some((identity, expiry)) = self.verified.get(token) {
            return (now_unix_ms < expiry).then_some(identity);
        }
        let Claims { username, revision, exp } = decode(token, &self.verifies, &self.validation).ok()?.claims;
        let identity = UserIdentity { name: username.into(), issued_at: Some(revision) };
        let expiry = exp.saturating_mul(1000);
        self.verified.insert(token.to_owned(), (identity.clone(), expiry));
        (now_unix_ms < expiry).then_some(identity)
    }
}

/// Returns the keys to verify and to sign with.
fn keys(algorithm: Algorithm, settings: &JwtSettings) -> Result<(DecodingKey, Option<EncodingKey>), JwtError> {
    let family = algorithm.family();
    let missing = |key| JwtError::MissingKey(settings.sign_method.clone(), key);
    let private = settings.private_key.as_ref().map(|key| &key.0[..]);
    let public = settings.public_key.as_ref().map(|key| &key.0[..]);
    let signs = private.map(|key| match family {
        AlgorithmFamily::Hmac => EncodingKey::from_secret(key),
        AlgorithmFamily::Rsa => EncodingKey::from_rsa_pem(key),
        AlgorithmFamily::Ec => EncodingKey::from_ec_pem(key),
        AlgorithmFamily::Ed => EncodingKey::from_ed_pem(key),
    });
    let signs = signs.transpose().map_err(|error| JwtError::Key("priv-key", error))?;
    let verifies = match (family, public, &signs) {
        (AlgorithmFamily::Hmac, _, _) => DecodingKey::from_secret(private.ok_or_else(|| missing("priv-key"))?),
        (AlgorithmFamily::Rsa, Some(key), _) => DecodingKey::from_rsa_pem(key),
        (AlgorithmFamily::Ec, Some(key), _) => DecodingKey::from_ec_pem(key),
        (AlgorithmFamily::Ed, Some(key), _) => DecodingKey::from_ed_pem(key),
        (_, None, Some(key)) => Jwk::from_encoding_key(key, algorithm).and_then(|jwk| DecodingKey::from_jwk(&jwk)),
        (_, None, None) => return Err(missing("pub-key, priv-key or both")),
    };
    Ok((verifies.map_err(|error| JwtError::Key("pub-key", error))?, signs))
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256};

    use super::*;

    const NOW_MS: u64 = 1_700_000_000_000;

    /// A key from `openssl genpkey -algorithm ed25519`. Its format has no public key, unlike that of `rcgen`.
    const ED25519: &str = "-----BEGIN PRIVATE KEY-----\n\
        MC4CAQAwBQYDK2VwBCIEIMjxf5a1D3AteDrHMc+aFXRljes2OuIjd07X4dfuEy+n\n\
        -----END PRIVATE KEY-----\n";

    fn settings(sign_method: &str, private: Option<String>, public: Option<String>) -> JwtSettings {
        let key = |pem: String| Key(pem.into_bytes());
        JwtSettings {
            sign_method: sign_method.to_owned(),
            public_key: public.map(key),
            private_key: private.map(key),
            ttl: Duration::from_secs(300),
        }
    }

    #[test]
    fn every_algorithm_signs_and_verifies() {
        let rsa = KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap();
        let ec256 = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let ec384 = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap();
        let ed = KeyPair::from_pem(ED25519).unwrap();
        let identity = UserIdentity { name: "alice".into(), issued_at: Some(7) };
        for (method, pair) in [
            ("RS256", &rsa),
            ("RS384", &rsa),
            ("RS512", &rsa),
            ("PS256", &rsa),
            ("PS384", &rsa),
            ("PS512", &rsa),
            ("ES256", &ec256),
            ("ES384", &ec384),
            ("EdDSA", &ed),
        ] {
            let (private, public) = (pair.serialize_pem(), pair.public_key_pem());
            let both = Jwt::new(&settings(method, Some(private.clone()), Some(public.clone()))).unwrap();
            // Members without the private key verify tokens, and the private key alone is enough for both.
            let verifier = Jwt::new(&settings(method, None, Some(public))).unwrap();
            let signer = Jwt::new(&settings(method, Some(private), None)).unwrap();
            for issuer in [&both, &signer] {
                let token = issuer.issue(&identity, NOW_MS).unwrap();
                for member in [&both, &verifier, &signer] {
                    assert_eq!(member.identify(&token, NOW_MS), Some(identity.clone()), "{method}");
                }
            }
            assert!(matches!(verifier.issue(&identity, NOW_MS), Err(JwtError::OnlyVerifies)));
        }
        for method in ["HS256", "HS384", "HS512"] {
            let jwt = Jwt::new(&settings(method, Some("a secret".to_owned()), None)).unwrap();
            let token = jwt.issue(&identity, NOW_MS).unwrap();
            assert_eq!(jwt.identify(&token, NOW_MS), Some(identity.clone()), "{method}");
            let other = Jwt::new(&settings(method, Some("another secret".to_owned()), None)).unwrap();
            assert_eq!(other.identify(&token, NOW_MS), None, "{method}");
        }
    }

    #[test]
    fn signed_tokens_expire() {
        let jwt = Jwt::new(&settings("HS256", Some("a secret".to_owned()), None)).unwrap();
        let token = jwt.issue(&UserIdentity { name: "alice".into(), issued_at: Some(7) }, NOW_MS).unwrap();
        for _ in 0..2 {
            // The second time, the verified token is remembered.
            assert!(jwt.identify(&token, NOW_MS + 299_000).is_some());
            assert!(jwt.identify(&token, NOW_MS + 300_000).is_none());
        }
        let late = Jwt::new(&settings("HS256", Some("a secret".to_owned()), None)).unwrap();
        assert!(late.identify(&token, NOW_MS + 300_000).is_none());
    }

    #[test]
    fn unusable_keys_are_reported() {
        let (one, other) =
            (KeyPair::generate_for(&PKCS_ED25519).unwrap(), KeyPair::generate_for(&PKCS_ED25519).unwrap());
        let error = |method, private, public| Jwt::new(&settings(method, private, public)).unwrap_err();
        assert!(matches!(error("none", None, None), JwtError::SignMethod(_)));
        assert!(matches!(error("RS256", None, None), JwtError::MissingKey(..)));
        assert!(matches!(error("HS256", None, Some("a secret".to_owned())), JwtError::MissingKey(..)));
        assert!(matches!(error("RS256", Some("no PEM".to_owned()), None), JwtError::Key("priv-key", _)));
        assert!(matches!(error("RS256", Some(one.serialize_pem()), None), JwtError::Key("priv-key", _)));
        let mismatch = error("EdDSA", Some(one.serialize_pem()), Some(other.public_key_pem()));
        assert!(matches!(mismatch, JwtError::Mismatch));
    }
}
