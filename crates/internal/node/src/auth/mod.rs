//! Logs users in, and identifies clients by their tokens.
//!
//! A token identifies a user, but contains no permissions: permissions are looked up in the state for each request
//! (`stentor_state::auth`). A token therefore remains valid when permissions change. It becomes invalid when it
//! expires, when its user is deleted or gets another password, and when authentication is disabled.
//!
//! - `passwords.rs` verifies passwords, without slowing down other requests.
//! - `simple.rs` has random tokens. A login is an entry of the log, so that every member knows its token.
//! - `jwt.rs` has signed tokens, which need no entry.

#[cfg(feature = "jwt")]
mod jwt;
mod passwords;
mod simple;

use std::sync::Arc;
use std::time::Duration;

use stentor_proto::EtcdError;
use stentor_proto::storagepb::{AuthChange, Login, auth_change::Change, log_entry::Op};
use stentor_state::{Auth, Caller};

#[cfg(feature = "jwt")]
pub use self::jwt::{Jwt, JwtError, JwtSettings, Key};
pub(crate) use self::passwords::Passwords;
pub(crate) use self::simple::SimpleTokens;
use crate::Node;
use crate::proposals::ProposeError;

/// Without signed tokens, there are no keys that can be wrong.
#[cfg(not(feature = "jwt"))]
pub type KeyError = std::convert::Infallible;
/// Reason why the keys for signed tokens can't be used.
#[cfg(feature = "jwt")]
pub type KeyError = JwtError;

/// Kind of the tokens that users get when they log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenKind {
    /// Random tokens. Each expires when a member has not seen it for this time.
    Simple(Duration),
    /// Signed tokens.
    #[cfg(feature = "jwt")]
    Jwt(JwtSettings),
}

/// Issues and verifies tokens.
#[derive(Clone)]
pub(crate) enum Tokens {
    Simple(Arc<SimpleTokens>),
    #[cfg(feature = "jwt")]
    Jwt(Arc<Jwt>),
}

impl Tokens {
    /// # Errors
    /// Returns an error if the keys for signed tokens can't be used.
    pub(crate) fn new(kind: &TokenKind) -> Result<Tokens, KeyError> {
        Ok(match kind {
            TokenKind::Simple(ttl) => Tokens::Simple(Arc::new(SimpleTokens::new(*ttl))),
            #[cfg(feature = "jwt")]
            TokenKind::Jwt(settings) => Tokens::Jwt(Arc::new(Jwt::new(settings)?)),
        })
    }

    /// Records the token of a login that was applied.
    pub(crate) fn logged_in(&self, login: &Login) {
        match self {
            Tokens::Simple(tokens) => tokens.insert(login),
            #[cfg(feature = "jwt")]
            Tokens::Jwt(_) => {}
        }
    }
}

/// Reason why a token doesn't identify a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is unknown, expired or revoked. The client has to log in again.
    #[error("{}", EtcdError::InvalidAuthToken.text())]
    Invalid,
    /// The token was issued recently, and this member has not applied the login yet. Try again after a
    /// [barrier](Node::catch_up).
    #[error("the login has not been applied yet")]
    NotAppliedYet,
}

impl Node {
    /// Verifies a password and returns a new token.
    ///
    /// # Errors
    /// Returns `AuthNotEnabled`, `AuthFailed` for an unknown user or a wrong password, `RequestTooManyRequests` if too
    /// many logins are waiting, or another [`ProposeError`].
    pub async fn log_in(&self, user: &str, password: &str) -> Result<String, ProposeError> {
        loop {
            let view = self.read(false).await?;
            let auth = view.auth().clone();
            drop(view);
            if !auth.is_enabled() {
                return Err(EtcdError::AuthNotEnabled.into());
            }
            let verified = self.passwords.verify(&auth, user, password).await;
            self.metrics.logins.count(verified.is_ok());
            verified?;
            match self.issue(&auth, user).await {
                // The password was changed while it was verified.
                Err(ProposeError::Etcd(EtcdError::AuthOldRevision)) => {}
                issued => return issued,
            }
        }
    }

    /// Issues a token, after the password was verified as of `auth`.
    async fn issue(&self, auth: &Auth, user: &str) -> Result<String, ProposeError> {
        match &self.tokens {
            Tokens::Simple(tokens) => {
                let login = tokens.login(user, auth.revision());
                // Boxed, since thousands of clients may wait for the same login.
                login.get_or_init(|| Box::pin(self.write_login(user, auth.revision()))).await.clone()
            }
            #[cfg(feature = "jwt")]
            Tokens::Jwt(jwt) => {
                let now_ms = (self.environment.wall_unix_ms)();
                let identity =
                    stentor_state::auth::UserIdentity { name: user.into(), issued_at: Some(auth.revision()) };
                Ok(jwt.issue(&identity, now_ms).map_err(|error| {
                    tracing::warn!(%error, "can't issue a token");
                    EtcdError::InvalidAuthMgmt
                })?)
            }
        }
    }

    /// Writes a login with a new random token to the log, and returns the token.
    async fn write_login(&self, user: &str, auth_revision: u64) -> Result<String, ProposeError> {
        let token = simple::random(&*self.environment.random);
        let login = Login { user: user.to_owned(), auth_revision, token: token.clone() };
        let change = AuthChange { change: Some(Change::Login(login)) };
        self.write(&Caller::Member, Op::Auth(change)).await?;
        Ok(simple::with_index(&token, self.view().applied().index))
    }

    /// Returns the user that a token identifies, or `None` if authentication is disabled and tokens are ignored.
    ///
    /// # Errors
    /// Returns a [`TokenError`] if the token is invalid or not known yet.
    pub fn identify(&self, token: &str) -> Result<Option<Caller>, TokenError> {
        let view = self.view();
        let auth = view.auth();
        if !auth.is_enabled() {
            return Ok(None);
        }
        let identity = match &self.tokens {
            Tokens::Simple(tokens) => match tokens.get(token) {
                None if simple::index_of(token).is_some_and(|index| index > view.applied().index) => {
                    return Err(TokenError::NotAppliedYet);
                }
                found => found,
            },
            #[cfg(feature = "jwt")]
            Tokens::Jwt(jwt) => match jwt.identify(token, (self.environment.wall_unix_ms)()) {
                Some(identity) if identity.issued_at > Some(auth.revision()) => return Err(TokenError::NotAppliedYet),
                found => found,
            },
        };
        let identity = identity.filter(|identity| auth.identify(identity).is_ok());
        identity.map(|identity| Some(Caller::User(identity))).ok_or(TokenError::Invalid)
    }

    /// Hashes a password for the log, which must not contain the password itself.
    ///
    /// # Errors
    /// Returns `InvalidAuthMgmt` if the password is longer than 72 bytes, and otherwise the errors of a waiting call.
    pub async fn hash_password(&self, password: String) -> Result<String, ProposeError> {
        Ok(self.passwords.hash(password).await?)
    }
}
