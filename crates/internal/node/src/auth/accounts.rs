//! Logins, and changes of users and roles.

use std::sync::Arc;

use futures::future::BoxFuture;
use stentor_proto::storagepb::{AuthChange, Login, auth_change::Change, log_entry::Op};
use stentor_proto::{EtcdError, Revision};
use stentor_state::{ApplyResponse, Auth, Caller};
use tokio::sync::watch;

use super::{LoginClient, Passwords, TokenError, Tokens, simple};
use crate::effects::{Effect, Signal};
use crate::error::ProposeError;
use crate::local::LocalState;
use crate::reads::{Consistency, Reads};
use crate::writes::Writes;

/// Logs users in, identifies clients by their tokens, and changes users and roles.
pub struct Accounts {
    pub(crate) local: Arc<LocalState>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) passwords: Passwords,
    pub(crate) tokens: Arc<Tokens>,
    pub(crate) changed: Arc<Signal>,
}

impl Accounts {
    /// Returns a signal for the effects that may change permissions.
    pub(crate) fn signal() -> Signal {
        Signal::new(|effect| matches!(effect, Effect::AccountsChanged | Effect::StoreReplaced))
    }

    /// Returns whether authentication is enabled, as far as this member knows.
    pub fn is_enabled(&self) -> bool {
        self.local.view().auth().is_enabled()
    }

    /// Returns a receiver that is notified when users, roles or authentication were changed.
    pub fn permission_changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Changes users, roles or authentication. Returns the revision of the store.
    ///
    /// # Errors
    /// Returns the reason why the change was refused, or another [`ProposeError`].
    pub fn change<'a>(
        &'a self,
        caller: &'a Caller,
        change: Change,
    ) -> BoxFuture<'a, Result<Revision, ProposeError>> {
        Box::pin(async move {
            match self
                .writes
                .write(
                    caller,
                    Op::Auth(AuthChange {
                        change: Some(change),
                    }),
                )
                .await?
            {
                ApplyResponse::Auth(revision) => Ok(revision),
                response => Err(ProposeError::unexpected(&response)),
            }
        })
    }

    /// Verifies a password and returns a new token.
    ///
    /// # Errors
    /// Returns `AuthNotEnabled`, `AuthFailed` for an unknown user or a wrong password, or another [`ProposeError`].
    pub fn log_in<'a>(
        &'a self,
        client: LoginClient,
        user: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, Result<String, ProposeError>> {
        Box::pin(async move {
            loop {
                let view = self.reads.read(Consistency::Linearizable).await?;
                let auth = view.auth().clone();
                drop(view);
                if !auth.is_enabled() {
                    return Err(EtcdError::AuthNotEnabled.into());
                }
                self.passwords.verify(&auth, client, user, password).await?;
                match self.issue(&auth, user).await {
                    // The password was changed while it was verified.
                    Err(ProposeError::Etcd(EtcdError::AuthOldRevision)) => {}
                    issued => return issued,
                }
            }
        })
    }

    /// Issues a token, after the password was verified as of `auth`.
    async fn issue(&self, auth: &Auth, user: &str) -> Result<String, ProposeError> {
        match &*self.tokens {
            Tokens::Simple(tokens) => {
                let login = tokens.login(user, auth.revision());
                // Boxed, since thousands of clients may wait for the same login.
                login
                    .get_or_init(|| Box::pin(self.write_login(user, auth.revision())))
                    .await
                    .clone()
            }
            #[cfg(feature = "jwt")]
            Tokens::Jwt(jwt) => {
                let now_ms = self.local.clock.system_unix_ms();
                Ok(jwt.issue(user, auth.revision(), now_ms).map_err(|error| {
                    tracing::warn!(%error, "can't issue a token");
                    EtcdError::InvalidAuthMgmt
                })?)
            }
        }
    }

    /// Writes a login with a new random token to the log, and returns the token.
    async fn write_login(&self, user: &str, auth_revision: u64) -> Result<String, ProposeError> {
        let token = simple::random(&*self.local.environment.random);
        let login = Login {
            user: user.to_owned(),
            auth_revision,
            token: token.clone(),
        };
        let change = AuthChange {
            change: Some(Change::Login(login)),
        };
        self.writes.write(&Caller::Member, Op::Auth(change)).await?;
        Ok(simple::with_index(
            &token,
            self.local.view().applied().index,
        ))
    }

    /// Returns the user that a token identifies, or `None` if authentication is disabled and tokens are ignored.
    ///
    /// # Errors
    /// Returns a [`TokenError`] if the token is invalid or not known yet.
    pub fn identify(&self, token: &str) -> Result<Option<Caller>, TokenError> {
        let view = self.local.view();
        let auth = view.auth();
        if !auth.is_enabled() {
            return Ok(None);
        }
        let identity = match &*self.tokens {
            Tokens::Simple(tokens) => match tokens.get(token) {
                None if simple::index_of(token)
                    .is_some_and(|index| index > view.applied().index) =>
                {
                    return Err(TokenError::NotAppliedYet);
                }
                found => found,
            },
            #[cfg(feature = "jwt")]
            Tokens::Jwt(jwt) => match jwt.identify(token, self.local.clock.system_unix_ms()) {
                // A revision that doesn't exist would outlast changes of the password.
                Some(claims) if claims.identity.issued_at > Some(auth.revision()) => {
                    return Err(TokenError::NotAppliedYet);
                }
                found => found.map(|claims| claims.identity),
            },
        };
        let identity = identity.filter(|identity| auth.identify(identity).is_ok());
        identity
            .map(|identity| Some(Caller::User(identity)))
            .ok_or(TokenError::Invalid)
    }

    /// Returns the user that the common name of a verified client certificate identifies.
    pub fn identify_certificate(&self, name: &Arc<str>) -> Option<Caller> {
        (self.local.settings.certificates_name_users && !name.is_empty())
            .then(|| Caller::named(name.clone()))
    }

    /// Returns the hash of a new password for the log, which must not contain the password itself. If `password` is
    /// empty, `hashed` is its bcrypt hash in base64. If both are empty, no password matches the result.
    ///
    /// # Errors
    /// Returns `InvalidAuthMgmt` if the password is longer than 72 bytes or the hash can't be used, and otherwise the
    /// errors of a waiting call.
    pub fn hash_password(
        &self,
        password: String,
        hashed: String,
    ) -> BoxFuture<'_, Result<String, ProposeError>> {
        Box::pin(async move { Ok(self.passwords.hash(password, &hashed).await?) })
    }
}
