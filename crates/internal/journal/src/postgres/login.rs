//! Opens a connection to one address, encrypts it as `sslmode` says, and logs in.

use std::sync::Arc;

use rustls::ClientConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_postgres::config::{SslMode as ClientSslMode, SslNegotiation};
use tokio_postgres::{Client, Config};

use super::settings::{Host, Settings, SslMode};
use super::socket::{Address, NoHandshake, Socket};
use super::{error, tls};
use crate::{DatabaseError, ErrorKind};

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
    settings: &Settings,
    host: &Host,
    address: &Address,
    application: &str,
) -> Result<LoggedIn, DatabaseError> {
    let (password, tls) = read_files(settings.clone(), host.clone()).await?;
    let mut config = Config::new();
    config
        .user(&settings.user)
        .dbname(&settings.database)
        .channel_binding(settings.channel_binding);
    config.application_name(application);
    // These settings make tokio-postgres skip its own negotiation of TLS.
    config
        .ssl_mode(ClientSslMode::Require)
        .ssl_negotiation(SslNegotiation::Direct);
    if let Some(password) = password {
        config.password(password);
    }
    if !settings.options.is_empty() {
        config.options(&settings.options);
    }
    let mode = settings.tls.mode;
    let mut attempt = Attempt {
        config,
        host,
        address,
        is_tls_required: mode >= SslMode::Require,
        has_used_tls: false,
    };
    let first = attempt
        .run(tls.clone().filter(|_| mode != SslMode::Allow))
        .await;
    let Err(refusal) = first else { return first };
    // The server (28000) or a pooler (08P01) may require TLS, or forbid it.
    let may_depend_on_tls = match error::sqlstate(&refusal) {
        Some(code) => matches!(code, "28000" | "08P01"),
        None => refusal.kind == ErrorKind::Refused,
    };
    let second = match mode {
        SslMode::Allow if may_depend_on_tls && tls.is_some() => tls,
        SslMode::Prefer if may_depend_on_tls && attempt.has_used_tls => None,
        _ => return Err(refusal),
    };
    let other_kind = if second.is_some() { "with" } else { "without" };
    attempt.run(second).await.map_err(|error| {
        DatabaseError::new(
            error.kind,
            format!("{}, and {other_kind} TLS: {}", refusal.cause, error.cause),
        )
    })
}

async fn read_files(
    settings: Settings,
    host: Host,
) -> Result<(Option<String>, Option<Arc<ClientConfig>>), DatabaseError> {
    let read = move || {
        Ok((
            settings.password(&host)?,
            tls::configure(&settings.tls, &host)?,
        ))
    };
    let files = tokio::task::spawn_blocking(read)
        .await
        .map_err(|error| DatabaseError::new(ErrorKind::Other, error))?;
    files.map_err(|error: super::SettingsError| DatabaseError::new(ErrorKind::Refused, error))
}

struct Attempt<'a> {
    config: Config,
    host: &'a Host,
    address: &'a Address,
    is_tls_required: bool,
    has_used_tls: bool,
}

impl Attempt<'_> {
    async fn run(&mut self, tls: Option<Arc<ClientConfig>>) -> Result<LoggedIn, DatabaseError> {
        let mut socket = Socket::open(self.address).await.map_err(error::from_io)?;
        self.has_used_tls = false;
        if let Some(tls) = tls {
            socket
                .write_all(&SSL_REQUEST)
                .await
                .map_err(error::from_io)?;
            // Exactly one byte, so that nothing that was sent before the handshake passes as encrypted.
            match socket.read_u8().await.map_err(error::from_io)? {
                b'S' => {
                    self.has_used_tls = true;
                    socket = tls::encrypt(socket, tls, &self.host.name)
                        .await
                        .map_err(error::from_io)?;
                }
                b'N' if !self.is_tls_required => {}
                b'N' => {
                    return Err(DatabaseError::new(
                        ErrorKind::Refused,
                        "`sslmode` requires TLS, which is off there",
                    ));
                }
                _ => {
                    return Err(DatabaseError::new(
                        ErrorKind::Unreachable,
                        "it doesn't respond like PostgreSQL",
                    ));
                }
            }
        }
        let connected = self.config.connect_raw(socket, NoHandshake).await;
        let (client, wire) =
            connected.map_err(|error| error::from_client(error, ErrorKind::Refused))?;
        Ok(LoggedIn {
            client,
            wire,
            is_encrypted: self.has_used_tls,
        })
    }
}

/// Returns the process id that the server has announced at the login. A pooler makes one up.
pub(crate) async fn announced_process(client: &Client) -> Option<i32> {
    // tokio-postgres reveals it only in the message `CancelRequest`: length, code, process id and key.
    let (writer, mut reader) = tokio::io::duplex(512);
    client
        .cancel_token()
        .cancel_query_raw(Socket::plain(Box::new(writer)), NoHandshake)
        .await
        .ok()?;
    reader.read_u64().await.ok()?;
    reader.read_i32().await.ok()
}
