use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use stentor_proto::etcdserverpb::AuthenticateRequest;
use stentor_proto::{EtcdError, debug_fields};
use tokio::time::Instant;

use crate::fault::{Fault, Reaction};
use crate::reason::Reason;
use crate::transport::credentials::{SecretKind, SecretSource};
use crate::transport::renewal::{Expiry, Renewal, Usage};
use crate::transport::single_flight::SingleFlight;
use crate::transport::token::{Token, header, unusable};
use crate::transport::{Pauses, Pool, Purpose, Random, caught};
use crate::{Backoff, Error, ErrorKind, Secret};

/// The client's credentials and its current token. Shared with the clients of single members.
pub(crate) struct Auth {
    login: Arc<Login>,
    /// Waiting callers share one fetch and its failure. Callers with a good token don't wait.
    fetch: SingleFlight<Token>,
    usage: Mutex<Usage>,
}

/// Fetches tokens.
struct Login {
    source: Source,
    /// Endpoints for logging in, and the newest token. Some members, such as learners, refuse logins.
    pool: Pool,
    failures: Mutex<Failures>,
}

/// Recent login failures.
struct Failures {
    newest: Option<Fault>,
    pauses: Pauses,
    random: Random,
    /// Next time a login may be tried, so that a failing source is not overloaded and no account is locked.
    retry_at: Option<Instant>,
    /// Password that the source has not replaced yet after the server refused it, and when to try it again.
    outdated: Option<(String, Instant)>,
}

/// Source of the secret.
#[derive(Clone)]
pub(crate) enum Source {
    None,
    Fixed(Secret),
    Callback(Arc<SecretSource>),
}

impl Auth {
    /// Fails if the token is not a valid header value.
    pub(crate) fn new(
        source: Source,
        pool: Pool,
        backoff: Backoff,
        random: Random,
    ) -> Result<Auth, Error> {
        if let Source::Fixed(Secret(SecretKind::Token(text))) = &source
            && header(text).is_none()
        {
            return Err(Error::with(
                ErrorKind::Unauthenticated,
                "the token contains characters that are not allowed in a header",
            ));
        }
        let failures = Failures {
            newest: None,
            pauses: backoff.start(),
            random,
            retry_at: None,
            outdated: None,
        };
        let login = Login {
            source,
            pool,
            failures: Mutex::new(failures),
        };
        Ok(Auth {
            login: Arc::new(login),
            fetch: SingleFlight::default(),
            usage: Mutex::default(),
        })
    }

    /// Returns whether a refused request may succeed with a new token.
    pub(crate) fn has_credentials(&self) -> bool {
        matches!(
            self.login.source,
            Source::Fixed(Secret(SecretKind::Password { .. })) | Source::Callback(_)
        )
    }

    /// Returns whether a request refused because of outdated credentials may succeed later. A fixed token never does.
    pub(crate) fn can_catch_up(&self) -> bool {
        !matches!(
            self.login.source,
            Source::Fixed(Secret(SecretKind::Token(_)))
        )
    }

    /// Returns the reason why no token is available, if there is one.
    pub(crate) fn why_unavailable(&self) -> Option<Error> {
        let failure = || {
            self.login
                .failures
                .lock()
                .newest
                .as_ref()
                .map(Error::from_fault)
        };
        self.login.pool.why_unavailable().or_else(failure)
    }

    /// Returns the token to send. Fetches the first one, and a new one if the newest is `refused` or about to expire.
    /// Callers must report each refusal: a fetch may fail, or return the same token while the source has no newer one.
    pub(crate) async fn token(&self, refused: Option<u64>) -> Result<Token, Fault> {
        if matches!(self.login.source, Source::None) {
            return Ok(Token {
                value: None,
                number: 0,
                expiry: Expiry::Unknown,
                login: None,
            });
        }
        let is_good = |known: &Token| refused.is_none_or(|refused| refused < known.number);
        if let Some(known) = self.login.pool.token().filter(is_good) {
            return Ok(self.renewed(known).await);
        }
        let fetch = self
            .fetch
            .get(is_good, &self.login.pool.owner().handle, || {
                self.login.clone().fetch()
            });
        let fetched = fetch.wait().await.ok_or(Fault::Closed)?;
        self.usage.lock().fetched(fetched.is_ok());
        fetched
    }

    /// Returns the token, or a new one if it has probably expired. If that can't be fetched, the server decides.
    async fn renewed(&self, known: Token) -> Token {
        let renewal = if self.has_credentials() {
            self.usage.lock().renewal(known.expiry)
        } else {
            Renewal::NotYet
        };
        if renewal == Renewal::NotYet {
            return known;
        }
        let is_newer = |fetched: &Token| known.number < fetched.number;
        let fetch = self
            .fetch
            .get(is_newer, &self.login.pool.owner().handle, || {
                self.login.clone().fetch()
            });
        if renewal == Renewal::Soon {
            // The fetch continues in the background.
            return known;
        }
        let fetched = fetch.wait().await.and_then(Result::ok).filter(is_newer);
        self.usage.lock().fetched(fetched.is_some());
        fetched.unwrap_or(known)
    }
}

impl Login {
    /// Fetches a token, after a pause if the last fetch failed.
    async fn fetch(self: Arc<Login>) -> Result<Token, Fault> {
        let retry_at = self.failures.lock().retry_at.take();
        if let Some(retry_at) = retry_at {
            tokio::time::sleep_until(retry_at).await;
        }
        let before = self.pool.token().map(|known| known.number);
        let fetched = self.fetch_now().await;
        let failures = &mut *self.failures.lock();
        failures.newest = match &fetched {
            Ok(token) if Some(token.number) == before => Some(Fault::Credentials {
                reason: STALE.into(),
            }),
            Ok(_) => None,
            Err(fault) => Some(fault.clone()),
        };
        if failures.newest.is_some() {
            let pause = failures.pauses.after_failure(&mut failures.random);
            failures.retry_at = Some(Instant::now() + pause);
        } else {
            failures.pauses.reset();
        }
        fetched
    }

    async fn fetch_now(&self) -> Result<Token, Fault> {
        // Error to report while the source has not responded.
        let silent = || Fault::Credentials {
            reason: "the credentials source has not responded yet".into(),
        };
        self.failures.lock().newest.get_or_insert_with(silent);
        let secret = self.source.secret().await?;
        self.failures.lock().newest = None;
        let mut login = None;
        let (value, expiry) = match secret {
            None => (None, Expiry::Unknown),
            Some(Secret(SecretKind::Token(text))) => {
                let value = Some(header(&text).ok_or_else(unusable)?);
                if let Some(refused) = self.pool.token().filter(|known| known.value == value) {
                    // An equal token counts as refused, too.
                    return Ok(refused);
                }
                (value, Expiry::of_jwt(&text, SystemTime::now()))
            }
            Some(Secret(SecretKind::Password { user, password })) => {
                match self.log_in(&user, &password).await? {
                    None => (None, Expiry::Unknown),
                    Some(token) => {
                        let value = header(&token).ok_or(Fault::Protocol(
                            "the token contains characters that are not allowed in a header",
                        ))?;
                        login = Some(Arc::new(AuthenticateRequest {
                            name: user,
                            password,
                        }));
                        (Some(value), Expiry::of_issued(&token))
                    }
                }
            }
        };
        let number = self.pool.token().map_or(1, |known| known.number + 1);
        let token = Token {
            value,
            number,
            expiry,
            login,
        };
        self.pool.set_token(token.clone());
        Ok(token)
    }

    /// Exchanges a password for a token. A refused password is a permanent error, unless the server accepted another
    /// one of the same source before: then the password has probably changed, and the source does not know yet.
    async fn log_in(&self, user: &str, password: &str) -> Result<Option<String>, Fault> {
        let is_outdated = |(outdated, retry_at): &(String, Instant)| {
            outdated == password && Instant::now() < *retry_at
        };
        if self
            .failures
            .lock()
            .outdated
            .as_ref()
            .is_some_and(is_outdated)
        {
            return Err(Fault::OutdatedPassword);
        }
        let refused = match log_in(&self.pool, user, password).await {
            Err(refused @ Fault::Etcd(EtcdError::AuthFailed)) => refused,
            other => return other,
        };
        let was_accepted = self.pool.token().is_some_and(|known| known.value.is_some());
        if !was_accepted || !matches!(self.source, Source::Callback(_)) {
            return Err(refused);
        }
        self.failures.lock().outdated = Some((
            password.to_owned(),
            Instant::now() + OUTDATED_PASSWORD_PAUSE,
        ));
        Err(Fault::OutdatedPassword)
    }
}

const STALE: &str = "their source still gives the previous token";

/// Time until a refused password is tried again. Failed logins are expensive for the server, and it may lock the user.
const OUTDATED_PASSWORD_PAUSE: Duration = Duration::from_secs(10);

/// Maximum time for the program's source of secrets. Calls end earlier, at their own deadline.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

impl Source {
    pub(crate) async fn secret(&self) -> Result<Option<Secret>, Fault> {
        match self {
            Source::None => Ok(None),
            Source::Fixed(secret) => Ok(Some(secret.clone())),
            Source::Callback(credentials) => {
                let asked =
                    tokio::time::timeout(SOURCE_TIMEOUT, caught(async { credentials().await }));
                let reason = match asked.await {
                    Ok(Ok(Ok(secret))) => return Ok(Some(secret)),
                    Ok(Ok(Err(error))) => Reason::of(error),
                    Ok(Err(panicked)) => format!("their source {panicked}").into(),
                    Err(_) => format!(
                        "the credentials source has not responded within {SOURCE_TIMEOUT:?}"
                    )
                    .into(),
                };
                Err(Fault::Credentials { reason })
            }
        }
    }
}

/// Exchanges a password for a token. Returns `None` if the server has authentication disabled.
async fn log_in(pool: &Pool, user: &str, password: &str) -> Result<Option<String>, Fault> {
    let mut avoid = None;
    let mut limit = pool.try_timeout();
    loop {
        let connection = pool.connection(Purpose::Call, avoid).await;
        let request = AuthenticateRequest {
            name: user.to_owned(),
            password: password.to_owned(),
        };
        let response = tokio::time::timeout(limit, connection.send(None, request))
            .await
            .unwrap_or_else(|_| {
                // A busy server takes long to hash a password.
                limit = pool.longer_timeout(limit);
                Err(Fault::DeadlineExceeded)
            });
        let response = response.and_then(|response| {
            pool.identify(&connection, response.header)
                .map(|()| response)
        });
        let token = match response {
            Ok(response) => Some(response.token),
            Err(Fault::Etcd(EtcdError::AuthNotEnabled)) => None,
            Err(fault) => {
                // Only an unreachable endpoint is a reason to try another one. A wrong password is wrong everywhere,
                // and other failures are retried by the call.
                let Reaction::RetryElsewhere(Some(problem)) = fault.reaction() else {
                    return Err(fault);
                };
                pool.failed(&connection, problem);
                avoid = Some(connection.index);
                continue;
            }
        };
        pool.succeeded(&connection);
        return Ok(token);
    }
}

debug_fields!(Auth {
    source: login.source
});

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::None => f.write_str("none"),
            Source::Fixed(secret) => secret.fmt(f),
            Source::Callback(_) => f.write_str("callback"),
        }
    }
}
