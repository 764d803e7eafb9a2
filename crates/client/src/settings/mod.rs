//! Connection settings from the `ETCDCTL_` environment variables, and from flags that override them.
//!
//! [`ClientBuilder::from_env`] and `stentorctl` both read their settings here, so a program reaches the same cluster as
//! `stentorctl` does in the same environment, as the same user.

mod sources;
#[cfg(test)]
mod tests;
mod tls;

use std::path::PathBuf;
use std::time::Duration;

use stentor_conventions::ParseDurationError;

use crate::reason::Reason;
use crate::{Client, ClientBuilder, Error, ErrorKind};

pub use sources::SettingSources;
use sources::variable;
pub use tls::TlsSettings;

impl ClientBuilder {
    /// Returns a builder with the endpoints, certificates, user and timeouts in the environment variables that
    /// `stentorctl` reads. If `stentorctl get` works in a shell, a program that is started there connects too.
    ///
    /// ```no_run
    /// # async fn example() -> stentor_client::Result<()> {
    /// use stentor_client::ClientBuilder;
    ///
    /// // ETCDCTL_ENDPOINTS=m1:2379,m2:2379,m3:2379 ETCDCTL_CERT_DIR=certs/billing
    /// let client = ClientBuilder::from_env()?.name("billing/1.4").connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// | variable | sets | default |
    /// |---|---|---|
    /// | `ETCDCTL_ENDPOINTS` | the endpoints, separated by commas | `127.0.0.1:2379` |
    /// | `ETCDCTL_CERT_DIR` | a directory with `ca.crt`, `tls.crt` and `tls.key` | |
    /// | `ETCDCTL_CACERT` | the file with the trusted authorities | that of the directory, or else the system's authorities |
    /// | `ETCDCTL_CERT`, `ETCDCTL_KEY` | the files with the client's certificate and its key | those of the directory |
    /// | `ETCDCTL_INSECURE_TRANSPORT` | if `false`, TLS even without any of these files | `true` |
    /// | `ETCDCTL_INSECURE_SKIP_TLS_VERIFY` | if `true`, trust in any server; for tests only | `false` |
    /// | `ETCDCTL_USER`, `ETCDCTL_PASSWORD` | the [`credentials`](Self::credentials); the former may also be `NAME:PASSWORD` | |
    /// | `ETCDCTL_AUTH_JWT_TOKEN` | a [`token`](Self::token), which replaces the user | |
    /// | `ETCDCTL_DIAL_TIMEOUT` | the [`connect_timeout`](Self::connect_timeout); `0` for none | `2s` |
    /// | `ETCDCTL_COMMAND_TIMEOUT` | the [`call_timeout`](Self::call_timeout) | `5s` |
    /// | `ETCDCTL_KEEPALIVE_TIME`, `ETCDCTL_KEEPALIVE_TIMEOUT` | the two times of [`keep_alive`](Self::keep_alive) | `10s`, `6s` |
    ///
    /// An empty variable counts as unset. A line end after a value is ignored, except in a user or a password. The
    /// methods of the builder override the variables.
    ///
    /// The client uses TLS if a variable asks for it or an endpoint begins with `https://`, but never if all endpoints
    /// begin with `http://`. TLS needs the feature `tls-ring` or `tls-aws-lc`. The system's authorities need
    /// `tls-native-roots`, for which `tls-webpki-roots` can stand in, and trust in any server needs `dangerous`.
    ///
    /// # Errors
    /// Returns [`InvalidArgument`](ErrorKind::InvalidArgument), with a message that names the variable, if a value is
    /// invalid, if a user has no password or a certificate no key, if a setting needs a feature that isn't enabled, or if
    /// `ETCDCTL_DISCOVERY_SRV` is set. Endpoints and files are checked by [`build`](Self::build).
    pub fn from_env() -> crate::Result<ClientBuilder> {
        let sources = SettingSources {
            flags: &[],
            env: &|name| std::env::var_os(name),
        };
        builder_from(&sources).map_err(|error| {
            Error::with_full_message(ErrorKind::InvalidArgument, Reason::of(error))
        })
    }
}

/// Returns the builder for a program, which can't ask for a password.
fn builder_from(sources: &SettingSources<'_>) -> Result<ClientBuilder, SettingsError> {
    let endpoints = sources.endpoints()?;
    let settings = ConnectionSettings::read(sources, || Err(SettingsError::NoPassword))?;
    settings.tls.require_features(&endpoints)?;

    let builder = settings.builder(&endpoints);
    Ok(builder.call_timeout(sources.command_timeout()?))
}

/// How to connect to an endpoint, and as whom.
#[derive(Clone)]
pub struct ConnectionSettings {
    /// Timeout of each connection attempt; zero for none.
    pub dial_timeout: Duration,
    /// Interval between pings.
    pub keepalive_time: Duration,
    /// Timeout for the response to a ping; zero for 20 s.
    pub keepalive_timeout: Duration,
    /// Whether and how connections are encrypted.
    pub tls: TlsSettings,
    /// `None` if the certificate identifies the user, or if there is no user.
    pub login: Option<Login>,
}

/// The ping timeout that gRPC for Go uses if the setting is zero.
const DEFAULT_PING_TIMEOUT: Duration = Duration::from_secs(20);

impl ConnectionSettings {
    /// Reads the settings. Calls `ask_password` if they name a user without a password.
    ///
    /// # Errors
    /// Returns the first invalid setting, or the error of `ask_password`.
    pub fn read<E: From<SettingsError>>(
        sources: &SettingSources<'_>,
        ask_password: impl FnOnce() -> Result<String, E>,
    ) -> Result<ConnectionSettings, E> {
        sources.refuse_discovery()?;
        Ok(ConnectionSettings {
            dial_timeout: sources.time_limit("dial-timeout", "2s")?,
            keepalive_time: sources.time_limit("keepalive-time", "10s")?,
            keepalive_timeout: sources.time_limit("keepalive-timeout", "6s")?,
            tls: TlsSettings::read(sources)?,
            login: Login::read(sources, ask_password)?,
        })
    }

    /// Returns a builder with these settings.
    pub fn builder(&self, endpoints: &[String]) -> ClientBuilder {
        let builder = Client::builder(endpoints)
            .connect_timeout(nonzero_or(self.dial_timeout, Duration::MAX))
            .keep_alive(
                self.keepalive_time,
                nonzero_or(self.keepalive_timeout, DEFAULT_PING_TIMEOUT),
            );

        #[cfg(feature = "tls")]
        let builder = if self.tls.applies_to(endpoints) {
            builder.tls(self.tls.to_tls())
        } else {
            builder
        };

        match &self.login {
            Some(Login::Password { user, password }) => builder.credentials(user, password),
            Some(Login::Token(token)) => builder.token(token),
            None => builder,
        }
    }
}

fn nonzero_or(time: Duration, fallback: Duration) -> Duration {
    if time.is_zero() { fallback } else { time }
}

/// The secret with which a client logs in.
#[derive(Clone, PartialEq, Eq)]
pub enum Login {
    /// A password, which the client exchanges for a token whenever it needs one.
    Password {
        /// The name of the user.
        user: String,
        /// The password of the user.
        password: String,
    },
    /// A signed token.
    Token(String),
}

impl Login {
    fn read<E: From<SettingsError>>(
        sources: &SettingSources<'_>,
        ask_password: impl FnOnce() -> Result<String, E>,
    ) -> Result<Option<Login>, E> {
        let token = sources.text("auth-jwt-token", "")?;
        if !token.is_empty() {
            return Ok(Some(Login::Token(token)));
        }

        let user = sources.verbatim("user", "")?;
        let password = sources.verbatim("password", "")?;
        Login::of_user(&user, &password, ask_password)
    }

    /// Combines a name with a separate password, or else splits `NAME:PASSWORD`, or else calls `ask_password`. Returns
    /// `None` if `user` is empty.
    ///
    /// # Errors
    /// Returns the error of `ask_password`.
    pub fn of_user<E>(
        user: &str,
        password: &str,
        ask_password: impl FnOnce() -> Result<String, E>,
    ) -> Result<Option<Login>, E> {
        if user.is_empty() {
            return Ok(None);
        }

        let (user, password) = match user.split_once(':') {
            _ if !password.is_empty() => (user, password.to_owned()),
            Some((user, password)) => (user, password.to_owned()),
            None => (user, ask_password()?),
        };
        Ok(Some(Login::Password {
            user: user.to_owned(),
            password,
        }))
    }
}

/// An invalid setting. Its `name` is that of its flag, such as `dial-timeout`, while the messages name its variable.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// A variable isn't text.
    #[error("the environment variable {} is not UTF-8", variable(name))]
    NotText {
        /// The name of the setting.
        name: &'static str,
    },
    /// A setting is neither true nor false.
    #[error("{} must be true or false, but is {text:?}", variable(name))]
    InvalidBoolean {
        /// The name of the setting.
        name: &'static str,
        /// Its value.
        text: String,
    },
    /// A setting is not a duration.
    #[error("{} must be a duration such as 5s, but is {text:?}", variable(name))]
    InvalidDuration {
        /// The name of the setting.
        name: &'static str,
        /// Its value.
        text: String,
        /// What is wrong with the value.
        #[source]
        cause: ParseDurationError,
    },
    /// A setting asks for discovery by DNS.
    #[error("{} is not supported: set ETCDCTL_ENDPOINTS instead", variable(name))]
    Discovery {
        /// The name of the setting.
        name: &'static str,
    },
    /// Only one of the client's certificate and its key is set.
    #[error("ETCDCTL_CERT and ETCDCTL_KEY must be set together")]
    IncompleteIdentity,
    /// The directory of certificates is that of the CA instead of a user's subdirectory.
    #[error("ETCDCTL_CERT_DIR names {}, the directory of the CA: name the subdirectory of a user", .0.display())]
    DirectoryOfCa(PathBuf),
    /// A user has no password, and nobody can be asked for it.
    #[error(
        "ETCDCTL_USER has no password: set ETCDCTL_PASSWORD, or unset ETCDCTL_USER if a certificate identifies the user"
    )]
    NoPassword,
    /// The program was built without a feature of this crate that the settings need.
    #[error("{need}, so the program must be built with the feature `{feature}` of stentor-client")]
    MissingFeature {
        /// Why the feature is needed.
        need: &'static str,
        /// The name of the feature.
        feature: &'static str,
    },
}
