//! The names of the files in a directory of certificates, as `stentorctl cert` writes it. They match those of a
//! Kubernetes TLS secret.

/// The certificate of the certificate authority (CA).
pub const CA_CERTIFICATE: &str = "ca.crt";

/// The private key of the CA. Only the CA's own directory has it.
pub const CA_KEY: &str = "ca.key";

/// The certificate of a user or a member.
pub const CERTIFICATE: &str = "tls.crt";

/// The private key of that certificate.
pub const KEY: &str = "tls.key";
