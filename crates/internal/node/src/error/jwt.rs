//! Failures of signed tokens and their keys.

/// Reason why keys can't be used, or why no token can be issued.
#[derive(Debug, thiserror::Error)]
pub enum JwtError {
    /// The algorithm is unknown.
    #[error(
        "sign-method={0} is not supported: use one of HS, RS, PS, ES with 256, 384 or 512, or EdDSA"
    )]
    SignMethod(String),
    /// A key is missing.
    #[error("{0} needs {1}")]
    MissingKey(String, &'static str),
    /// A key can't be read.
    #[error("{option} must be {needed}, as PEM without a passphrase: {reason}")]
    Key {
        /// The option that names the file.
        option: &'static str,
        /// The kind of key that the algorithm needs.
        needed: &'static str,
        /// Reason why the file is unusable.
        reason: String,
    },
    /// The two keys don't belong together.
    #[error("pub-key is not the public key of priv-key")]
    Mismatch,
    /// This member has no private key.
    #[error("tokens can be verified, but not issued: --auth-token has no priv-key")]
    OnlyVerifies,
    /// The token can't be signed.
    #[error("a token can't be signed")]
    Sign,
}
