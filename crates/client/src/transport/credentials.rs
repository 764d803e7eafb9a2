use std::fmt;

use futures_core::future::BoxFuture;
use tower::BoxError;

/// Function of the program that returns its current secret.
pub(crate) type SecretSource = dyn Fn() -> SecretFuture + Send + Sync;

type SecretFuture = BoxFuture<'static, Result<Secret, BoxError>>;

/// Credentials of a client; see [`ClientBuilder::credentials_from`](crate::ClientBuilder::credentials_from). The
/// `Debug` output does not reveal them.
#[derive(Clone)]
pub struct Secret(pub(crate) SecretKind);

#[derive(Clone)]
pub(crate) enum SecretKind {
    Password { user: String, password: String },
    Token(String),
}

impl Secret {
    /// Creates a secret from a user and a password, which the server exchanges for a token.
    pub fn password(user: impl Into<String>, password: impl Into<String>) -> Secret {
        Secret(SecretKind::Password {
            user: user.into(),
            password: password.into(),
        })
    }

    /// Creates a secret from a token, which is sent unchanged.
    pub fn token(token: impl Into<String>) -> Secret {
        Secret(SecretKind::Token(token.into()))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            SecretKind::Password { user, .. } => write!(f, "password of {user:?}"),
            SecretKind::Token(_) => f.write_str("token"),
        }
    }
}
