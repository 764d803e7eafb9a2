//! Signed tokens (JSON Web Tokens), with the claims of etcd: `username`, `revision`, `exp` and `nbf`.
//!
//! Like etcd, this accepts a token of any issuer that has the key, and ignores all other claims, unless an audience is
//! configured. The configuration chooses the algorithm, and nothing in a token is decoded before its signature is
//! verified.
//! docs/design/decisions/0012 says why this doesn't use the crate `jsonwebtoken`.

use std::fmt;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine as _};
use quick_cache::sync::Cache;
use serde_json::{Value, json};
use stentor_state::auth::UserIdentity;

use super::signatures::SigningKeys;
use crate::error::JwtError;
use crate::settings::JwtSettings;

/// Number of verified tokens that are remembered, so that not every request verifies a signature.
const VERIFIED_CACHE_SIZE: usize = 10_000;

/// Content of a token with a valid signature.
#[derive(Clone, Debug)]
pub(crate) struct Claims {
    pub(crate) identity: UserIdentity,
    /// Time from which the token is valid, in milliseconds since 1970.
    valid_from_unix_ms: u64,
}

/// Issues and verifies signed tokens.
pub struct Jwt {
    algorithm: String,
    keys: SigningKeys,
    ttl: Duration,
    audience: Option<String>,
    verified: Cache<String, Claims>,
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jwt")
            .field("algorithm", &self.algorithm)
            .finish_non_exhaustive()
    }
}

impl Jwt {
    /// Checks the keys.
    ///
    /// # Errors
    /// Returns a [`JwtError`] if the algorithm is unknown, or if a key is missing, malformed or doesn't match.
    pub fn new(settings: &JwtSettings) -> Result<Jwt, JwtError> {
        let algorithm = if settings.sign_method == "Ed25519" {
            "EdDSA"
        } else {
            settings.sign_method.as_str()
        };
        let keys = SigningKeys::new(algorithm, settings)?;

        Ok(Jwt {
            algorithm: algorithm.to_owned(),
            keys,
            ttl: settings.ttl,
            audience: settings.audience.clone(),
            verified: Cache::new(VERIFIED_CACHE_SIZE),
        })
    }

    /// Issues a token for a user whose password was verified as of an auth revision.
    pub(crate) fn issue(
        &self,
        user: &str,
        revision: u64,
        now_unix_ms: u64,
    ) -> Result<String, JwtError> {
        // Tokens are valid for at least a second, the unit of their times.
        let exp = now_unix_ms / 1000 + self.ttl.as_secs().max(1);
        let mut claims = json!({"username": user, "revision": revision, "exp": exp});
        if let Some(audience) = &self.audience {
            claims["aud"] = json!(audience);
        }

        self.sign(&json!({"alg": self.algorithm, "typ": "JWT"}), &claims)
    }

    fn sign(&self, header: &Value, claims: &Value) -> Result<String, JwtError> {
        let header = BASE64.encode(header.to_string());
        let claims = BASE64.encode(claims.to_string());
        let message = format!("{header}.{claims}");

        let signature = BASE64.encode(self.keys.sign(message.as_bytes())?);
        Ok(format!("{message}.{signature}"))
    }

    /// Returns the content of a token that is signed correctly and is valid at this time.
    pub(crate) fn identify(&self, token: &str, now_unix_ms: u64) -> Option<Claims> {
        let claims = match self.verified.get(token) {
            Some(claims) => claims,
            None => {
                let claims = self.verify(token)?;
                self.verified.insert(token.to_owned(), claims.clone());
                claims
            }
        };

        let has_expired = claims
            .identity
            .expires_unix_ms
            .is_some_and(|expiry| now_unix_ms >= expiry);
        (now_unix_ms >= claims.valid_from_unix_ms && !has_expired).then_some(claims)
    }

    /// Checks the signature, the algorithm and the audience of a token, but not its times.
    fn verify(&self, token: &str) -> Option<Claims> {
        let (message, signature) = token.rsplit_once('.')?;
        let signature = BASE64.decode(signature).ok()?;
        if !self.keys.verify(message.as_bytes(), &signature) {
            return None;
        }

        let (header, claims) = message.split_once('.')?;
        let header = decode_part(header)?;
        let claims = decode_part(claims)?;

        if header.get("alg")?.as_str()? != self.algorithm {
            return None;
        }
        if let Some(audience) = &self.audience
            && !names_audience(&claims, audience)
        {
            return None;
        }

        read_claims(&claims)
    }
}

/// Decodes the header or the claims of a token.
fn decode_part(part: &str) -> Option<Value> {
    let json = BASE64.decode(part).ok()?;
    serde_json::from_slice(&json).ok()
}

/// Returns whether the claim `aud` contains `audience`. It is one name or a list of names (RFC 7519, section 4.1.3).
fn names_audience(claims: &Value, audience: &str) -> bool {
    match claims.get("aud") {
        Some(Value::Array(names)) => names.iter().any(|name| name == audience),
        Some(name) => name == audience,
        None => false,
    }
}

/// Reads the claims that etcd knows. The times may be missing, but must not have another type.
fn read_claims(claims: &Value) -> Option<Claims> {
    let expires_unix_ms = match claims.get("exp") {
        Some(seconds) => Some(whole_number(seconds)?.saturating_mul(1000)),
        None => None,
    };
    let valid_from_unix_ms = match claims.get("nbf") {
        Some(seconds) => whole_number(seconds)?.saturating_mul(1000),
        None => 0,
    };

    let identity = UserIdentity {
        name: claims.get("username")?.as_str()?.into(),
        issued_at: Some(whole_number(claims.get("revision")?)?),
        expires_unix_ms,
    };
    Some(Claims {
        identity,
        valid_from_unix_ms,
    })
}

/// Reads a number, which may have a fraction or an exponent, and rounds it down.
fn whole_number(claim: &Value) -> Option<u64> {
    claim.as_f64().map(|number| number as u64)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{
        RSA_PSS_SHA256, RsaKeyPair, RsaPssSaltLength, RsaSignatureEncoding,
    };
    use base64::prelude::BASE64_STANDARD;
    use rcgen::{
        CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384,
        PKCS_ECDSA_P521_SHA512, PKCS_ED25519, PKCS_RSA_SHA256,
    };

    use super::*;
    use crate::settings::JwtKey;

    const NOW_MS: u64 = 1_700_000_000_000;

    /// A key from `openssl genpkey -algorithm ed25519`. Its format has no public key, unlike that of `rcgen`.
    const ED25519: &str = "-----BEGIN PRIVATE KEY-----\n\
        MC4CAQAwBQYDK2VwBCIEIMjxf5a1D3AteDrHMc+aFXRljes2OuIjd07X4dfuEy+n\n\
        -----END PRIVATE KEY-----\n";

    fn settings(sign_method: &str, private: Option<String>, public: Option<String>) -> JwtSettings {
        let key = |pem: String| JwtKey(pem.into_bytes());
        JwtSettings {
            sign_method: sign_method.to_owned(),
            public_key: public.map(key),
            private_key: private.map(key),
            ttl: Duration::from_secs(300),
            audience: None,
        }
    }

    fn with_secret(method: &str, secret: &str) -> Jwt {
        Jwt::new(&settings(method, Some(secret.to_owned()), None)).unwrap()
    }

    fn pem(label: &str, der: &[u8]) -> String {
        format!(
            "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
            BASE64_STANDARD.encode(der)
        )
    }

    #[test]
    fn every_algorithm_signs_and_verifies() {
        let rsa = KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap();
        let ec256 = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let ec384 = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap();
        let ec521 = KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512).unwrap();
        let ed = KeyPair::from_pem(ED25519).unwrap();
        let identity = UserIdentity {
            name: "alice".into(),
            issued_at: Some(7),
            expires_unix_ms: Some(NOW_MS + 300_000),
        };

        for (method, pair) in [
            ("RS256", &rsa),
            ("RS384", &rsa),
            ("RS512", &rsa),
            ("PS256", &rsa),
            ("PS384", &rsa),
            ("PS512", &rsa),
            ("ES256", &ec256),
            ("ES384", &ec384),
            ("ES512", &ec521),
            ("EdDSA", &ed),
        ] {
            let private = pair.serialize_pem();
            let public = pair.public_key_pem();
            let both = Jwt::new(&settings(
                method,
                Some(private.clone()),
                Some(public.clone()),
            ))
            .unwrap();
            // Members without the private key verify tokens, and the private key alone is enough for both.
            let verifier = Jwt::new(&settings(method, None, Some(public))).unwrap();
            let signer = Jwt::new(&settings(method, Some(private), None)).unwrap();
            let certificate = CertificateParams::default()
                .self_signed(pair)
                .unwrap()
                .pem();
            let certified = Jwt::new(&settings(method, None, Some(certificate))).unwrap();

            for issuer in [&both, &signer] {
                let token = issuer.issue("alice", 7, NOW_MS).unwrap();
                for member in [&both, &verifier, &signer, &certified] {
                    assert_eq!(
                        member.identify(&token, NOW_MS).unwrap().identity,
                        identity,
                        "{method}"
                    );
                }
            }
            assert!(matches!(
                verifier.issue("alice", 7, NOW_MS),
                Err(JwtError::OnlyVerifies)
            ));
        }

        for method in ["HS256", "HS384", "HS512"] {
            let jwt = with_secret(method, "a secret");
            let token = jwt.issue("alice", 7, NOW_MS).unwrap();
            assert_eq!(
                jwt.identify(&token, NOW_MS).unwrap().identity,
                identity,
                "{method}"
            );
            let other = with_secret(method, "another secret");
            assert!(other.identify(&token, NOW_MS).is_none(), "{method}");
        }
    }

    #[test]
    fn signed_tokens_expire() {
        let jwt = with_secret("HS256", "a secret");
        let token = jwt.issue("alice", 7, NOW_MS).unwrap();
        for _ in 0..2 {
            // The second time, the verified token is remembered.
            assert!(jwt.identify(&token, NOW_MS + 299_000).is_some());
            assert!(jwt.identify(&token, NOW_MS + 300_000).is_none());
        }
        let late = with_secret("HS256", "a secret");
        assert!(late.identify(&token, NOW_MS + 300_000).is_none());
    }

    #[test]
    fn rsa_keys_may_be_pkcs1_and_salts_long() {
        static LONG_SALT: RsaSignatureEncoding =
            RSA_PSS_SHA256.with_pss_salt_length(RsaPssSaltLength::Max);
        let pair = KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap();
        let pkcs8 = pair.serialize_der();
        // For keys of this size, PKCS #8 is PKCS #1 behind 26 bytes.
        let private = pem("RSA PRIVATE KEY", &pkcs8[26..]);
        let public = pem("RSA PUBLIC KEY", pair.public_key_raw());
        let jwt = Jwt::new(&settings("PS256", Some(private), Some(public))).unwrap();

        let token = jwt.issue("alice", 7, NOW_MS).unwrap();
        let message = token.rsplit_once('.').unwrap().0;
        let mut signature = [0; 256];
        let key = RsaKeyPair::from_pkcs8(&pkcs8).unwrap();
        key.sign(
            &LONG_SALT,
            &SystemRandom::new(),
            message.as_bytes(),
            &mut signature,
        )
        .unwrap();

        assert!(
            jwt.identify(&format!("{message}.{}", BASE64.encode(signature)), NOW_MS)
                .is_some()
        );
    }

    #[test]
    fn claims_are_checked_as_in_etcd() {
        let jwt = with_secret("HS256", "a secret");
        let now = NOW_MS / 1000;
        let is_valid = |header: Value, more: &Value| {
            let mut claims = json!({"username": "alice", "revision": 7});
            claims
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            jwt.identify(&jwt.sign(&header, &claims).unwrap(), NOW_MS)
                .is_some()
        };

        for more in [
            json!({}),
            json!({"aud": ["other"], "iss": 1, "sub": null, "iat": now + 1000}),
            json!({"exp": now as f64 + 1.5, "nbf": now, "revision": 7.0}),
        ] {
            assert!(
                is_valid(
                    json!({"alg": "HS256", "typ": 1, "crit": ["x"], "x": {}}),
                    &more
                ),
                "{more}"
            );
        }

        for more in [
            json!({"exp": now}),
            json!({"exp": -1}),
            json!({"exp": "2000000000"}),
            json!({"exp": null}),
            json!({"nbf": now + 1}),
            json!({"nbf": "1"}),
            json!({"username": 1}),
            json!({"revision": "7"}),
        ] {
            assert!(!is_valid(json!({"alg": "HS256"}), &more), "{more}");
        }

        for header in [json!({"alg": "none"}), json!({"alg": "HS384"}), json!({})] {
            assert!(!is_valid(header, &json!({})));
        }

        let token = jwt.issue("alice", 7, NOW_MS).unwrap();
        let unsigned = token.rsplit_once('.').unwrap().0;
        for token in [
            "",
            "..",
            unsigned,
            &format!("{unsigned}."),
            &format!("{token}."),
        ] {
            assert!(jwt.identify(token, NOW_MS).is_none(), "{token}");
        }
    }

    #[test]
    fn tokens_must_name_a_configured_audience() {
        let shared = settings("HS256", Some("a secret".to_owned()), None);
        let jwt = Jwt::new(&JwtSettings {
            audience: Some("ours".to_owned()),
            ..shared.clone()
        })
        .unwrap();
        let is_valid =
            |token: Result<String, JwtError>| jwt.identify(&token.unwrap(), NOW_MS).is_some();
        assert!(is_valid(jwt.issue("alice", 7, NOW_MS)));
        assert!(!is_valid(
            Jwt::new(&shared).unwrap().issue("alice", 7, NOW_MS)
        ));

        for (audience, expected) in [
            (json!(["other", "ours"]), true),
            (json!("other"), false),
            (json!([]), false),
            (json!(null), false),
        ] {
            let claims = json!({"username": "alice", "revision": 7, "aud": audience});
            assert_eq!(
                is_valid(jwt.sign(&json!({"alg": "HS256"}), &claims)),
                expected,
                "{audience}"
            );
        }
    }

    #[test]
    fn unusable_keys_are_reported() {
        let one = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let other = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let error =
            |method, private, public| Jwt::new(&settings(method, private, public)).unwrap_err();

        assert!(matches!(error("none", None, None), JwtError::SignMethod(_)));
        assert!(matches!(
            error("RS256", None, None),
            JwtError::MissingKey(..)
        ));
        assert!(matches!(
            error("HS256", None, Some("a secret".to_owned())),
            JwtError::MissingKey(..)
        ));

        assert!(matches!(
            error("RS256", Some("no PEM".to_owned()), None),
            JwtError::Key {
                option: "priv-key",
                ..
            }
        ));
        assert!(matches!(
            error("RS256", Some(one.serialize_pem()), None),
            JwtError::Key {
                option: "priv-key",
                ..
            }
        ));

        assert!(matches!(
            error("HS256", Some(String::new()), None),
            JwtError::MissingKey(..)
        ));

        assert!(matches!(
            error("ES256", None, Some(one.public_key_pem())),
            JwtError::Key {
                option: "pub-key",
                ..
            }
        ));

        let mismatch = error(
            "EdDSA",
            Some(one.serialize_pem()),
            Some(other.public_key_pem()),
        );
        assert!(matches!(mismatch, JwtError::Mismatch));
    }
}
