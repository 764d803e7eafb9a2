//! Logins, and changes of users and roles.

use std::sync::Arc;

use futures::future::BoxFuture;
use stentor_proto::storagepb::{AuthChange, Login, auth_change::Change, log_entry::Op};
use stentor_proto::{EtcdError, Revision};
use stentor_state::auth::{User, UserIdentity};
use stentor_state::{ApplyResponse, Auth, Caller};
use tokio::sync::watch;

use super::{LoginClient, Passwords, TokenError, Tokens, simple};
use crate::effects::{Effect, Signal};
use crate::error::ProposeError;
use crate::local_state::LocalState;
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
            let op = Op::Auth(AuthChange {
                change: Some(change),
            });
            match self.writes.write(caller, op).await? {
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
                // A login may wait a long time. Keep only the accounts, since holding the view would delay
                // compaction.
                let view = self.reads.read(Consistency::Linearizable).await?;
                let auth = view.auth().clone();
                drop(view);
                if !auth.is_enabled() {
                    return Err(EtcdError::AuthNotEnabled.into());
                }

                self.passwords.verify(&auth, client, user, password).await?;

                match self.issue(&auth, user).await {
                    // The password was changed during the verification, so verify it again.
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
                // Concurrent logins of a user share one log entry and one token.
                let epoch = simple::LoginEpoch {
                    auth_revision: auth.revision(),
                    strandings: self.writes.proposer.strandings(),
                };
                let login = tokens.login(user, epoch);
                // Boxed, since thousands of clients may wait for the same login.
                login
                    .get_or_init(|| Box::pin(self.write_login(user, auth.revision())))
                    .await
                    .clone()
            }
            #[cfg(feature = "jwt")]
            Tokens::Jwt(jwt) => {
                let now_ms = self.local.clock.system_unix_ms();
                jwt.issue(user, auth.revision(), now_ms).map_err(|error| {
                    tracing::warn!(%error, "can't issue a token");
                    EtcdError::InvalidAuthMgmt.into()
                })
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

        let applied = self.local.view().applied().index;
        Ok(simple::with_index(&token, applied))
    }

    /// Returns the user that a token identifies, or `None` if authentication is disabled and tokens are ignored.
    ///
    /// # Errors
    /// Returns a [`TokenError`] if the token is invalid or not known yet.
    pub fn identify(&self, token: &str) -> Result<Option<Caller>, TokenError> {
        if !self.is_enabled() {
            return Ok(None);
        }

        let identity = self.read_token(token)?;
        // Read the users after the token. An earlier view may lack the user or the password of its login.
        if self.local.view().auth().identify(&identity).is_err() {
            return Err(TokenError::Invalid);
        }
        Ok(Some(Caller::User(identity)))
    }

    /// Returns the identity for which a token was issued. The user may have been changed or deleted since.
    fn read_token(&self, token: &str) -> Result<UserIdentity, TokenError> {
        match &*self.tokens {
            Tokens::Simple(tokens) => {
                // The store publishes a login before its token is added, but this index advances only afterwards. Read
                // it before the lookup, or a token that is added between the two would count as invalid.
                let applied_index = self.local.progress.applied();
                if let Some(identity) = tokens.get(token) {
                    return Ok(identity);
                }

                // A token names a log index at or after its login. If that entry isn't applied here, the
                // token may still turn out to be valid.
                match simple::index_of(token) {
                    Some(index) if index > applied_index => Err(TokenError::NotAppliedYet),
                    _ => Err(TokenError::Invalid),
                }
            }
            #[cfg(feature = "jwt")]
            Tokens::Jwt(jwt) => {
                let now_ms = self.local.clock.system_unix_ms();
                let claims = jwt.identify(token, now_ms).ok_or(TokenError::Invalid)?;

                // Don't accept a token from a future auth revision: later password changes wouldn't
                // invalidate it.
                if claims.identity.issued_at > Some(self.local.view().auth().revision()) {
                    return Err(TokenError::NotAppliedYet);
                }
                Ok(claims.identity)
            }
        }
    }

    /// Returns the user that the common name of a verified client certificate identifies.
    pub fn identify_certificate(&self, name: &Arc<str>) -> Option<Caller> {
        if !self.local.settings.certificates_name_users || name.is_empty() {
            return None;
        }
        Some(Caller::named(name.clone()))
    }

    /// Returns whether a user has a password from this member's own settings. Unlike a login, this isn't throttled.
    ///
    /// # Errors
    /// Returns the errors of a waiting call.
    pub fn has_password<'a>(
        &'a self,
        user: &'a User,
        password: String,
    ) -> BoxFuture<'a, Result<bool, ProposeError>> {
        Box::pin(async move { Ok(self.passwords.matches(user, password).await?) })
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
