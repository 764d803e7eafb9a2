//! Opens a connection to one address, encrypts it as `sslmode` says, and logs in.

use std::sync::Arc;

use rustls::ClientConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_postgres::config::{SslMode as ClientSslMode, SslNegotiation};
use tokio_postgres::{Client, Config};

use super::settings::{Host, PostgresSettings, SettingsError, SslMode};
use super::socket::{Address, NoHandshake, Socket};
use super::{error, tls};
use crate::{DatabaseError, DatabaseErrorKind};

/// The message `SSLRequest`: its length and its code.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

/// The half of a connection that reads and writes its socket.
pub(crate) type Wire = tokio_postgres::Connection<Socket, Socket>;

pub(crate) struct LoggedIn {
    pub(crate) client: Client,
    pub(crate) wire: Wire,
    pub(crate) is_encrypted: bool,
}

/// Connects and logs in, without a timeout. `application` becomes the session's `application_name`.
pub(crate) async fn log_in(
    settings: &PostgresSettings,
    host: &Host,
    address: &Address,
    application: &str,
) -> Result<LoggedIn, DatabaseError> {
    let LoginSecrets { password, tls } = LoginSecrets::load(settings.clone(), host.clone()).await?;
    let mode = settings.tls.mode;
    let mut attempt = PostgresLogin {
        config: client_config(settings, password, application),
        host,
        address,
        is_tls_required: mode >= SslMode::Require,
        has_used_tls: false,
    };

    let first_tls = match mode {
        SslMode::Allow => None,
        _ => tls.clone(),
    };
    let refusal = match attempt.run(first_tls).await {
        Err(refusal) if may_depend_on_tls(&refusal) => refusal,
        result => return result,
    };

    // As in libpq, `allow` tries again with TLS, and `prefer` without it.
    let second_tls = match mode {
        SslMode::Allow if tls.is_some() => tls,
        SslMode::Prefer if attempt.has_used_tls => None,
        _ => return Err(refusal),
    };
    let with_or_without = if second_tls.is_some() {
        "with"
    } else {
        "without"
    };
    attempt.run(second_tls).await.map_err(|error| {
        let both_causes = format!(
            "{}, and {with_or_without} TLS: {}",
            refusal.cause, error.cause
        );
        DatabaseError::new(error.kind, both_causes)
    })
}

/// Returns the settings with which tokio-postgres logs in on a socket that is already connected.
fn client_config(
    settings: &PostgresSettings,
    password: Option<String>,
    application: &str,
) -> Config {
    let mut config = Config::new();
    config
        .user(&settings.user)
        .dbname(&settings.database)
        .channel_binding(settings.channel_binding)
        .application_name(application);
    if let Some(password) = password {
        config.password(password);
    }
    if !settings.options.is_empty() {
        config.options(&settings.options);
    }

    // These settings make tokio-postgres skip its own negotiation of TLS.
    config
        .ssl_mode(ClientSslMode::Require)
        .ssl_negotiation(SslNegotiation::Direct);
    config
}

/// Returns whether a login may have failed because it used TLS, or because it didn't.
fn may_depend_on_tls(refusal: &DatabaseError) -> bool {
    match error::sqlstate(refusal) {
        // The server (28000) or a pooler (08P01) may require TLS, or forbid it.
        Some(code) => matches!(code, "28000" | "08P01"),
        None => refusal.kind == DatabaseErrorKind::Refused,
    }
}

/// The parts of a login that may come from files.
struct LoginSecrets {
    password: Option<String>,
    tls: Option<Arc<ClientConfig>>,
}

impl LoginSecrets {
    /// Reads the files on a thread that may block.
    async fn load(settings: PostgresSettings, host: Host) -> Result<LoginSecrets, DatabaseError> {
        match tokio::task::spawn_blocking(move || LoginSecrets::read(&settings, &host)).await {
            Ok(Ok(secrets)) => Ok(secrets),
            Ok(Err(error)) => Err(DatabaseError::new(DatabaseErrorKind::Refused, error)),
            Err(error) => Err(DatabaseError::new(DatabaseErrorKind::Other, error)),
        }
    }

    fn read(settings: &PostgresSettings, host: &Host) -> Result<LoginSecrets, SettingsError> {
        Ok(LoginSecrets {
            password: settings.password(host)?,
            tls: tls::configure(&settings.tls, host)?,
        })
    }
}

/// A login at one address, which may be tried twice: with and without TLS.
struct PostgresLogin<'a> {
    config: Config,
    host: &'a Host,
    address: &'a Address,
    is_tls_required: bool,
    has_used_tls: bool,
}

impl PostgresLogin<'_> {
    async fn run(&mut self, tls: Option<Arc<ClientConfig>>) -> Result<LoggedIn, DatabaseError> {
        let mut socket = Socket::open(self.address).await.map_err(error::from_io)?;

        self.has_used_tls = false;
        if let Some(tls) = tls {
            socket = self.negotiate_tls(socket, tls).await?;
        }

        let connected = self.config.connect_raw(socket, NoHandshake).await;
        let (client, wire) =
            connected.map_err(|error| error::from_client(error, DatabaseErrorKind::Refused))?;
        Ok(LoggedIn {
            client,
            wire,
            is_encrypted: self.has_used_tls,
        })
    }

    /// Asks the server for TLS, and encrypts the socket if the server agrees.
    async fn negotiate_tls(
        &mut self,
        mut socket: Socket,
        tls: Arc<ClientConfig>,
    ) -> Result<Socket, DatabaseError> {
        socket
            .write_all(&SSL_REQUEST)
            .await
            .map_err(error::from_io)?;

        // Read exactly one byte, so that nothing that was sent before the handshake passes as encrypted.
        match socket.read_u8().await.map_err(error::from_io)? {
            b'S' => {
                self.has_used_tls = true;
                tls::encrypt(socket, tls, &self.host.name)
                    .await
                    .map_err(error::from_io)
            }
            b'N' if !self.is_tls_required => Ok(socket),
            b'N' => Err(DatabaseError::new(
                DatabaseErrorKind::Refused,
                "`sslmode` requires TLS, which is off there",
            )),
            _ => Err(DatabaseError::new(
                DatabaseErrorKind::Unreachable,
                "it doesn't respond like PostgreSQL",
            )),
        }
    }
}

/// Returns the process id that the server announced at login. A pooler announces a fake id.
pub(crate) async fn announced_process(client: &Client) -> Option<i32> {
    // tokio-postgres has no getter for the id, but sends it in a `CancelRequest` (length, code, process id, key). So
    // have it write that message to an in-memory pipe. Nothing reaches the server.
    let (writer, mut reader) = tokio::io::duplex(512);
    client
        .cancel_token()
        .cancel_query_raw(Socket::plain(Box::new(writer)), NoHandshake)
        .await
        .ok()?;

    let _length_and_code = reader.read_u64().await.ok()?;
    reader.read_i32().await.ok()
}
