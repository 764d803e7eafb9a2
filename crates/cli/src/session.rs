//! Connection settings from global flags and environment variables.

use std::collections::HashSet;
use std::ffi::OsString;
use std::time::Duration;

use parking_lot::Mutex;
use stentor_client::monitoring::ClientEvent;
use stentor_client::raw::settings::{
    ConnectionSettings, Login, SettingSources, SettingsError, TlsSettings,
};
use stentor_client::raw::{self, Client, Error, Unary};
use stentor_client::{ClientBuilder, ErrorKind};
use stentor_conventions::parse_size;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse, StatusRequest};
use tokio::time::Instant;

use crate::failure::{CliFailure, Result};
use crate::print::{OutputFormat, Printer};
use crate::{escape, go, password};

/// Global flags as given on the command line.
// `args::command` makes each of them valid for every command.
#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Global flags")]
pub(crate) struct Globals {
    /// Comma-separated addresses of the servers [default: 127.0.0.1:2379]
    #[arg(long, value_delimiter = ',', action = clap::ArgAction::Append, value_name = "HOST:PORT")]
    pub(crate) endpoints: Option<Vec<String>>,
    /// Output format: simple, json, fields, table or protobuf [default: simple]
    #[arg(short, long, value_name = "FORMAT")]
    pub(crate) write_out: Option<String>,
    /// Print keys and values as escaped bytes, and ids in hexadecimal
    #[arg(long, value_name = "BOOL")]
    hex: Option<String>,
    /// Timeout for each connection attempt; 0 for none [default: 2s]
    #[arg(long, value_name = "DURATION")]
    dial_timeout: Option<String>,
    /// Timeout for requests, not counting the time to connect [default: 5s, but none for commands that take longer on a
    /// larger store]
    #[arg(long, value_name = "DURATION")]
    command_timeout: Option<String>,
    /// Interval between pings to the server; at least 10s [default: 10s]
    #[arg(long, value_name = "DURATION")]
    keepalive_time: Option<String>,
    /// Timeout for the response to a ping [default: 6s]
    #[arg(long, value_name = "DURATION")]
    keepalive_timeout: Option<String>,
    /// User, as NAME or NAME:PASSWORD
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    pub(crate) user: Option<String>,
    /// Password of the user
    #[arg(long, value_name = "PASSWORD")]
    password: Option<String>,
    /// File with the password of the user, in place of the prompt
    #[arg(long, value_name = "FILE", conflicts_with = "password")]
    password_file: Option<String>,
    /// Signed token to use instead of a user and a password
    #[arg(long, value_name = "TOKEN")]
    auth_jwt_token: Option<String>,
    /// Maximum size of a request, such as 4MiB; not for watches, locks and mirrors [default: no limit]
    #[arg(long, value_name = "SIZE")]
    max_request_bytes: Option<String>,
    /// Maximum size of a response; not for streams, locks and mirrors [default: no limit]
    #[arg(long, value_name = "SIZE")]
    max_recv_bytes: Option<String>,
    /// Print the effective settings to standard error
    #[arg(long, value_name = "BOOL")]
    debug: Option<String>,
    /// Use unencrypted connections for endpoints without a scheme, unless other flags request TLS [default: true]
    #[arg(long, value_name = "BOOL")]
    insecure_transport: Option<String>,
    /// Don't verify server certificates; for tests only
    #[arg(long, value_name = "BOOL")]
    insecure_skip_tls_verify: Option<String>,
    /// Accepted without effect, since discovery is not supported
    #[arg(long, value_name = "BOOL")]
    insecure_discovery: Option<String>,
    /// Directory with ca.crt, tls.crt and tls.key, as `stentorctl cert` creates it; sets --cacert, --cert and --key
    #[arg(long, value_name = "DIR")]
    pub(crate) cert_dir: Option<String>,
    /// Verify certificates of TLS-enabled servers using this CA bundle instead of the system's
    #[arg(long, value_name = "FILE")]
    cacert: Option<String>,
    /// Client certificate; requires --key
    #[arg(long, value_name = "FILE")]
    cert: Option<String>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
    /// Not supported yet
    #[arg(short = 'd', long, value_name = "DOMAIN")]
    discovery_srv: Option<String>,
    /// Not supported yet
    #[arg(long, value_name = "NAME")]
    discovery_srv_name: Option<String>,
}

impl Globals {
    /// Returns the names and values of the flags that were given.
    fn given(&self) -> Vec<(&'static str, String)> {
        let endpoints = self.endpoints.as_ref().map(|urls| urls.join(","));
        let flags = [
            ("endpoints", &endpoints),
            ("write-out", &self.write_out),
            ("hex", &self.hex),
            ("dial-timeout", &self.dial_timeout),
            ("command-timeout", &self.command_timeout),
            ("keepalive-time", &self.keepalive_time),
            ("keepalive-timeout", &self.keepalive_timeout),
            ("user", &self.user),
            ("password", &self.password),
            ("password-file", &self.password_file),
            ("auth-jwt-token", &self.auth_jwt_token),
            ("max-request-bytes", &self.max_request_bytes),
            ("max-recv-bytes", &self.max_recv_bytes),
            ("debug", &self.debug),
            ("insecure-transport", &self.insecure_transport),
            ("insecure-skip-tls-verify", &self.insecure_skip_tls_verify),
            ("insecure-discovery", &self.insecure_discovery),
            ("cert-dir", &self.cert_dir),
            ("cacert", &self.cacert),
            ("cert", &self.cert),
            ("key", &self.key),
            ("discovery-srv", &self.discovery_srv),
            ("discovery-srv-name", &self.discovery_srv_name),
        ];

        flags
            .into_iter()
            .filter_map(|(name, value)| Some((name, value.clone()?)))
            .collect()
    }

    /// Returns the given flags that select the cluster and the user, without any password.
    fn connection_flags(&self) -> Vec<String> {
        let user = self.user.as_ref().and_then(|user| user.split(':').next());
        let flags = [
            (
                "endpoints",
                self.endpoints.as_ref().map(|endpoints| endpoints.join(",")),
            ),
            ("cert-dir", self.cert_dir.clone()),
            ("cacert", self.cacert.clone()),
            ("cert", self.cert.clone()),
            ("key", self.key.clone()),
            ("insecure-transport", self.insecure_transport.clone()),
            (
                "insecure-skip-tls-verify",
                self.insecure_skip_tls_verify.clone(),
            ),
            ("user", user.map(str::to_owned)),
            ("password-file", self.password_file.clone()),
        ];

        flags
            .into_iter()
            .filter_map(|(name, value)| Some(format!("--{name}={}", value?)))
            .collect()
    }
}

/// Effective settings.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) endpoints: Vec<String>,
    pub(crate) printer: Printer,
    pub(crate) command_timeout: Duration,
    /// True if the user set the command timeout explicitly. It then applies to long-running requests too.
    is_timeout_given: bool,
    /// See [`Session::long_running`].
    is_long_running: bool,
    /// Flags that a suggested command needs to reach the same cluster.
    connection_flags: Vec<String>,
    connection: ConnectionSettings,
    max_request_bytes: usize,
    max_response_bytes: usize,
}

impl Session {
    /// Combines the flags with the environment variables that `env` looks up. `ask_password` prompts for a missing
    /// password.
    pub(crate) fn new(
        flags: &Globals,
        env: impl Fn(&str) -> Option<OsString>,
        ask_password: impl FnOnce(&str) -> Result<String>,
    ) -> Result<Session> {
        let sources = SettingSources {
            flags: &flags.given(),
            env: &env,
        };
        // This flag has no effect, but its value must be valid.
        sources.boolean("insecure-discovery", "true")?;

        let session = Session {
            endpoints: sources.endpoints()?,
            printer: Printer {
                format: OutputFormat::parse(&sources.text("write-out", "simple")?)?,
                hex: sources.boolean("hex", "false")?,
            },
            command_timeout: sources.command_timeout()?,
            is_timeout_given: !sources.text("command-timeout", "")?.is_empty(),
            is_long_running: false,
            connection_flags: flags.connection_flags(),
            connection: ConnectionSettings::read(&sources, || {
                require_password(match sources.text("password-file", "")?.as_str() {
                    "" => ask_password("Password: ")?,
                    path => password::read_file(path)?,
                })
            })?,
            max_request_bytes: size_limit(&sources, "max-request-bytes")?,
            max_response_bytes: size_limit(&sources, "max-recv-bytes")?,
        };

        if sources.boolean("debug", "false")? {
            session.print_settings();
        }
        Ok(session)
    }

    /// Returns these settings for requests whose work grows with the store. The default timeout then limits only the
    /// time to reach a server. The response may take as long as the server responds to pings.
    pub(crate) fn long_running(&self) -> Session {
        Session {
            is_long_running: true,
            ..self.clone()
        }
    }

    /// Like [`long_running`](Self::long_running), but only if `is_long_running` is true.
    pub(crate) fn long_running_if(&self, is_long_running: bool) -> Session {
        Session {
            is_long_running,
            ..self.clone()
        }
    }

    /// Returns a command line that reaches the same cluster. `arguments` must already be quoted for a shell.
    pub(crate) fn command_line(&self, arguments: &str) -> String {
        let flags: String = self
            .connection_flags
            .iter()
            .map(|flag| escape::shell(flag.as_bytes()) + " ")
            .collect();
        format!("stentorctl {flags}{arguments}")
    }

    /// Returns the name with which the user logs in, unless a token or a certificate identifies them.
    pub(crate) fn user(&self) -> Option<&str> {
        match &self.connection.login {
            Some(Login::Password { user, .. }) => Some(user),
            Some(Login::Token(_)) | None => None,
        }
    }

    /// Prints the settings to standard error, without the password.
    fn print_settings(&self) {
        let connection = &self.connection;
        let settings = [
            ("ENDPOINTS", format!("{:?}", self.endpoints)),
            ("COMMAND_TIMEOUT", go::duration(self.command_timeout)),
            ("DIAL_TIMEOUT", go::duration(connection.dial_timeout)),
            ("KEEPALIVE_TIME", go::duration(connection.keepalive_time)),
            (
                "KEEPALIVE_TIMEOUT",
                go::duration(connection.keepalive_timeout),
            ),
            ("HEX", self.printer.hex.to_string()),
            ("WRITE_OUT", self.printer.format.name()),
            ("CACERT", connection.tls.cacert.clone()),
            ("CERT", connection.tls.cert.clone()),
            ("KEY", connection.tls.key.clone()),
            (
                "INSECURE_TRANSPORT",
                connection.tls.insecure_transport.to_string(),
            ),
            (
                "INSECURE_SKIP_TLS_VERIFY",
                connection.tls.insecure_skip_verify.to_string(),
            ),
            ("USER", self.user().unwrap_or_default().to_owned()),
        ];

        for (name, value) in settings {
            eprintln!("ETCDCTL_{name}={value}");
        }
    }

    /// Returns the connection settings for `endpoints`.
    fn builder(&self, endpoints: &[String]) -> ClientBuilder {
        let builder = self
            .connection
            .builder(endpoints)
            .name("stentorctl")
            .call_timeout(self.command_timeout);

        match (self.is_long_running, self.is_timeout_given) {
            (true, true) => builder.try_timeout(self.command_timeout),
            (true, false) => builder.wait_for_responses(),
            (false, _) => builder,
        }
    }

    /// Returns the endpoints, of which there must be at least one.
    pub(crate) fn given_endpoints(&self) -> raw::Result<&[String]> {
        if self.endpoints.is_empty() {
            Err(Error::NoEndpoint)
        } else {
            Ok(&self.endpoints)
        }
    }

    /// Creates a client that connects on its first call, and switches to another member after failures.
    pub(crate) fn client(&self) -> Result<stentor_client::Client> {
        // Building contacts no server, so any error is due to invalid settings.
        self.builder(self.given_endpoints()?)
            .build()
            .map_err(CliFailure::args)
    }

    /// Like [`client`](Self::client), but reports on standard error when an endpoint fails.
    pub(crate) fn client_reporting_outages(&self) -> Result<stentor_client::Client> {
        self.builder_reporting_outages()?
            .build()
            .map_err(CliFailure::args)
    }

    pub(crate) fn builder_reporting_outages(&self) -> Result<ClientBuilder> {
        let outage = ReportedFailures::default();
        let builder = self
            .builder(self.given_endpoints()?)
            .on_event(move |event| {
                if let Some(line) = outage.report(event) {
                    eprintln!("{line}; retrying");
                }
            });
        Ok(builder)
    }

    /// Creates a client that has reached a server.
    pub(crate) async fn connected_client(&self) -> Result<stentor_client::Client> {
        // Report invalid settings before connection errors.
        self.client()?;
        Ok(self.builder(&self.endpoints).connect().await?)
    }

    /// Returns these settings for another cluster.
    pub(crate) fn for_cluster(
        &self,
        endpoints: Vec<String>,
        login: Option<Login>,
        tls: TlsSettings,
    ) -> Session {
        Session {
            endpoints,
            connection: ConnectionSettings {
                login,
                tls,
                ..self.connection
            },
            ..self.clone()
        }
    }

    /// Returns whether this client authenticates with a password or token, rather than with its certificate.
    pub(crate) fn logs_in(&self) -> bool {
        self.connection.login.is_some()
    }

    /// Returns the file with the certificate of this client, if it uses one.
    pub(crate) fn certificate(&self) -> Option<&str> {
        if self.connection.tls.cert.is_empty() || !self.uses_tls() {
            return None;
        }
        Some(&self.connection.tls.cert)
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.connection.tls.applies_to(&self.endpoints)
    }

    /// Returns these settings without a password or token.
    pub(crate) fn without_login(&self) -> Session {
        let mut session = self.clone();
        session.connection.login = None;
        session
    }

    /// Tries each endpoint once, and returns a connection to the first one that responds.
    pub(crate) async fn connect_once(&self, endpoints: &[String]) -> raw::Result<Client> {
        let client = Client::connect_with(self.builder(endpoints)).await?;
        Ok(client.with_message_limits(self.max_request_bytes, self.max_response_bytes))
    }

    /// Like [`connect_once`](Self::connect_once), with the login of another connection.
    pub(crate) async fn connect_with_login_of(
        &self,
        other: &Client,
        endpoints: &[String],
    ) -> raw::Result<Client> {
        let client = Client::with_login_of(other, self.builder(endpoints)).await?;
        Ok(client.with_message_limits(self.max_request_bytes, self.max_response_bytes))
    }

    /// Like [`connect_once`](Self::connect_once), but rotates the endpoints, so that a caller that retries after a
    /// failure uses another one.
    pub(crate) async fn connect_in_turn(&self, endpoints: &mut [String]) -> raw::Result<Client> {
        let order = endpoints.to_vec();
        // Rotate before the attempt, in case the caller cancels this future.
        endpoints.rotate_left(1.min(order.len()));

        let client = self.connect_once(&order).await?;
        // Rotate further, so that the endpoint that responded is last.
        let connected_index = order
            .iter()
            .position(|endpoint| endpoint == client.endpoint().as_str());
        endpoints.rotate_left(connected_index.unwrap_or_default());
        Ok(client)
    }

    /// Connects to the first voter that responds, or else to a learner, which refuses most calls. Fails like
    /// etcdctl: an unreachable server is a timeout.
    pub(crate) async fn connect(&self) -> raw::Result<Client> {
        let mut client = self
            .connect_with_retries(&self.endpoints)
            .await
            .map_err(unreachable_as_timeout)?;

        let mut untried = self.endpoints.clone();
        for _ in 1..self.endpoints.len() {
            if !is_learner(&client).await? {
                break;
            }
            untried.retain(|endpoint| endpoint != client.endpoint().as_str());
            match self.connect_once(&untried).await {
                Ok(other) => client = other,
                Err(_) => break,
            }
        }
        Ok(client)
    }

    /// Connects, and sends a single request.
    pub(crate) async fn call<Q: Unary>(&self, request: Q) -> raw::Result<Q::Response> {
        self.connect().await?.call(request).await
    }

    /// Reads from any available member. Retries until the command timeout.
    pub(crate) async fn read(&self, request: RangeRequest) -> Result<RangeResponse> {
        const PAUSE: Duration = Duration::from_millis(100);

        let start = Instant::now();
        let mut endpoints = self.endpoints.clone();
        let mut attempts = 0;
        loop {
            let attempt = async {
                let client = self.connect_in_turn(&mut endpoints).await?;
                client.call(request.clone()).await
            };
            let error = match attempt.await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };

            // Each endpoint gets an attempt, even if an earlier one has used up the time.
            attempts += 1;
            let is_exhausted =
                attempts >= self.endpoints.len() && start.elapsed() >= self.command_timeout;
            let is_temporary = error.is_retryable() || matches!(error, Error::DeadlineExceeded);
            if is_exhausted || !is_temporary {
                return Err(error.into());
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Connects to one of `endpoints`. Retries until the command timeout, since the server may be starting, and then
    /// returns the last error.
    pub(crate) async fn connect_with_retries(&self, endpoints: &[String]) -> raw::Result<Client> {
        let deadline = Instant::now() + self.command_timeout;
        let mut pause = Duration::from_millis(20);
        loop {
            let attempt = tokio::time::timeout_at(deadline, self.connect_once(endpoints));
            let error = match attempt.await {
                Ok(Err(error @ Error::Unreachable { .. })) => error,
                Ok(other) => return other,
                Err(_) => return Err(Error::DeadlineExceeded),
            };

            if Instant::now() + pause >= deadline {
                tokio::time::sleep_until(deadline).await;
                return Err(error);
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(1));
        }
    }
}

/// Reads a number of bytes. Zero means no limit.
fn size_limit(sources: &SettingSources<'_>, name: &'static str) -> Result<usize> {
    let text = sources.text(name, "0")?;
    let bytes = parse_size(&text).map_err(|cause| CliFailure::invalid_flag(name, &text, cause))?;
    match usize::try_from(bytes) {
        Ok(limit @ 1..) => Ok(limit),
        _ => Ok(usize::MAX),
    }
}

/// The failures that were printed since a watch last worked, so that each is printed once per outage.
///
/// Only a resumed watch clears them. A hung member, or a relay without its source, may pass a health check and then
/// reject the watch again.
#[derive(Default)]
struct ReportedFailures(Mutex<HashSet<String>>);

impl ReportedFailures {
    /// Returns the line to print for an event, unless it was already printed during this outage.
    fn report(&self, event: &ClientEvent) -> Option<String> {
        let mut reported = self.0.lock();
        match event {
            ClientEvent::EndpointDown {
                endpoint, reason, ..
            } => {
                let line = if reason.contains(endpoint.as_str()) {
                    reason.clone()
                } else {
                    format!("{endpoint}: {reason}")
                };
                reported.insert(line.clone()).then_some(line)
            }
            // The endpoint works, but has no room for the stream.
            ClientEvent::WatchInterrupted { reason, .. } if reason.kind() == ErrorKind::Busy => {
                let line = format!("the watch was refused: {reason:#}");
                reported.insert(line.clone()).then_some(line)
            }
            ClientEvent::WatchResumed { .. } => {
                reported.clear();
                None
            }
            _ => None,
        }
    }
}

/// Returns whether a server says that it is a learner. Fails only if it doesn't respond in time.
async fn is_learner(client: &Client) -> raw::Result<bool> {
    match client.call(StatusRequest {}).await {
        Ok(status) => Ok(status.is_learner),
        Err(Error::DeadlineExceeded) => Err(Error::DeadlineExceeded),
        // etcd may deny Status to a user who is allowed to run the actual command.
        Err(_) => Ok(false),
    }
}

/// Prints why a server is unreachable, and returns the error that etcdctl reports for it. Other errors are unchanged.
pub(crate) fn unreachable_as_timeout(error: Error) -> Error {
    if !matches!(error, Error::Unreachable { .. }) {
        return error;
    }
    eprintln!("{error}");
    Error::DeadlineExceeded
}

/// Returns a password that the user has entered, unless it is empty.
pub(crate) fn require_password(entered: String) -> Result<String> {
    if entered.is_empty() {
        return Err(SettingsError::NoPassword.into());
    }
    Ok(entered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Exit;

    fn session(flags: Globals, env: &[(&str, &str)]) -> Result<Session> {
        session_of(flags, env, "")
    }

    fn session_of(flags: Globals, env: &[(&str, &str)], entered: &str) -> Result<Session> {
        let env = |name: &str| {
            env.iter()
                .find(|(n, _)| *n == name)
                .map(|(_, v)| OsString::from(v))
        };
        Session::new(&flags, env, |_| Ok(entered.to_owned()))
    }

    /// Returns the events of a client whose watch has been through one outage.
    async fn events_of_an_outage() -> Vec<ClientEvent> {
        let server = stentor_testkit::TestServer::start().await.unwrap();
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let builder = server.builder().on_event(move |event| {
            sender.send(event.clone()).ok();
        });
        let client = builder.build().unwrap();
        let _watch = client.watch(stentor_client::KeyRange::all()).await.unwrap();

        server.unreachable();
        let mut events = Vec::new();
        while !events.iter().any(is_up) || !events.iter().any(is_resumed) {
            let event = receiver.recv().await.unwrap();
            if is_down(&event) {
                server.reachable();
            }
            events.push(event);
        }
        events
    }

    fn is_down(event: &ClientEvent) -> bool {
        matches!(event, ClientEvent::EndpointDown { .. })
    }

    fn is_up(event: &ClientEvent) -> bool {
        matches!(event, ClientEvent::EndpointUp { .. })
    }

    fn is_resumed(event: &ClientEvent) -> bool {
        matches!(event, ClientEvent::WatchResumed { .. })
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_is_reported_once_per_outage() {
        let events = events_of_an_outage().await;
        let down = events.iter().find(|event| is_down(event)).unwrap();
        let up = events.iter().find(|event| is_up(event)).unwrap();
        let resumed = events.iter().find(|event| is_resumed(event)).unwrap();

        let outage = ReportedFailures::default();
        let lines = [down, up, down, up, resumed, down].map(|event| outage.report(event));
        assert_eq!(
            lines.each_ref().map(Option::is_some),
            [true, false, false, false, false, true]
        );
        assert!(
            lines
                .iter()
                .flatten()
                .all(|line| line.contains("stentor.test:2379")),
            "{lines:?}"
        );
    }

    #[cfg(unix)]
    #[test]
    fn a_variable_that_is_not_text_is_refused() {
        use std::os::unix::ffi::OsStringExt as _;

        let session = Session::new(
            &Globals::default(),
            |name| (name == "ETCDCTL_ENDPOINTS").then(|| OsString::from_vec(vec![0xff])),
            |_| unreachable!(),
        );

        let failure = format!("{:?}", session.err());
        assert!(
            failure.contains("ETCDCTL_ENDPOINTS is not UTF-8"),
            "{failure}"
        );
    }

    #[test]
    fn flags_override_the_environment_and_empty_variables_are_ignored() {
        let env = [
            ("ETCDCTL_ENDPOINTS", "a:1,b:2"),
            ("ETCDCTL_WRITE_OUT", "json"),
            ("ETCDCTL_DIAL_TIMEOUT", ""),
        ];
        let s = session(
            Globals {
                write_out: Some("fields".into()),
                ..Default::default()
            },
            &env,
        )
        .unwrap();
        assert_eq!(s.endpoints, ["a:1", "b:2"]);
        assert_eq!(s.printer.format, OutputFormat::Fields);
        assert_eq!(s.connection.dial_timeout, Duration::from_secs(2));
        assert_eq!(
            session(Globals::default(), &env).unwrap().printer.format,
            OutputFormat::Json
        );
    }

    #[test]
    fn every_global_flag_reaches_the_settings_under_its_own_name() {
        let command = <Globals as clap::Args>::augment_args(clap::Command::new("stentorctl"));
        for name in command.get_arguments().filter_map(clap::Arg::get_long) {
            let line = ["stentorctl", &format!("--{name}=value")];
            let matches = command.clone().get_matches_from(line);
            let flags = <Globals as clap::FromArgMatches>::from_arg_matches(&matches).unwrap();
            assert_eq!(flags.given(), [(name, "value".to_owned())]);
        }
    }

    #[test]
    fn unsupported_settings_are_refused_from_every_source() {
        for env in [
            ("ETCDCTL_DISCOVERY_SRV", "example.org"),
            ("ETCDCTL_DISCOVERY_SRV_NAME", "etcd"),
        ] {
            let failure = session(Globals::default(), &[env]).err().unwrap();
            assert_eq!(failure.exit, Exit::BadFeature, "{env:?}");
            assert!(failure.message.unwrap().contains("not supported yet"));
        }
    }

    #[test]
    fn tls_is_set_by_flags_or_the_environment() {
        let env = [
            ("ETCDCTL_CACERT", "ca.pem"),
            ("ETCDCTL_CERT", "c.pem"),
            ("ETCDCTL_KEY", "k.pem"),
            ("ETCDCTL_INSECURE_TRANSPORT", "false"),
            ("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true"),
        ];
        let flags = Globals {
            cacert: Some("mine.pem".into()),
            ..Default::default()
        };
        let tls = session(flags, &env).unwrap().connection.tls;
        assert_eq!(
            (tls.cacert.as_str(), tls.cert.as_str(), tls.key.as_str()),
            ("mine.pem", "c.pem", "k.pem")
        );
        assert!(!tls.insecure_transport && tls.insecure_skip_verify);
        // A certificate without its key.
        assert_eq!(
            session(Globals::default(), &env[1..2]).err().unwrap().exit,
            Exit::BadArgs
        );
    }

    #[test]
    fn a_directory_sets_the_tls_files_that_nothing_stronger_sets() {
        let files = |flags, env: &[(&str, &str)]| {
            let tls = session(flags, env).unwrap().connection.tls;
            [tls.cacert, tls.cert, tls.key]
        };
        let env = [("ETCDCTL_CERT_DIR", "env"), ("ETCDCTL_CACERT", "env.pem")];
        assert_eq!(
            files(Globals::default(), &env),
            ["env.pem", "env/tls.crt", "env/tls.key"]
        );
        let flags = Globals {
            cert_dir: Some("flag".into()),
            key: Some("my.key".into()),
            ..Default::default()
        };
        assert_eq!(
            files(flags, &env),
            ["flag/ca.crt", "flag/tls.crt", "my.key"]
        );
    }

    #[test]
    fn a_token_replaces_the_user_and_stays_with_its_cluster() {
        let session = session(
            Globals::default(),
            &[("ETCDCTL_USER", "a"), ("ETCDCTL_AUTH_JWT_TOKEN", "t")],
        )
        .unwrap();
        assert!(session.connection.login == Some(Login::Token("t".to_owned())));
        assert!(
            !session
                .for_cluster(Vec::new(), None, session.connection.tls.clone())
                .logs_in()
        );
    }

    #[test]
    fn timeouts_of_zero_dont_expire_at_once() {
        for zero in ["0", "0s", "-1s"] {
            let env = [
                ("ETCDCTL_DIAL_TIMEOUT", zero),
                ("ETCDCTL_KEEPALIVE_TIMEOUT", zero),
            ];
            let builder = format!(
                "{:?}",
                session(Globals::default(), &env).unwrap().builder(&[])
            );
            assert!(
                builder.contains("connect_timeout: 9000000000s, keep_alive: (10s, 20s)"),
                "{builder}"
            );
        }
    }

    #[test]
    fn only_a_given_timeout_limits_work_that_grows_with_the_store() {
        let settings = |session: Session| format!("{:?}", session.builder(&[]));
        let default = session(Globals::default(), &[]).unwrap();
        assert!(
            settings(default.long_running())
                .contains("call_timeout: Some(5s), try_timeout: 2s, waits_for_responses: true")
        );
        assert!(settings(default).contains("waits_for_responses: false"));
        let given = session(Globals::default(), &[("ETCDCTL_COMMAND_TIMEOUT", "9s")]).unwrap();
        assert!(
            settings(given.long_running())
                .contains("call_timeout: Some(9s), try_timeout: 9s, waits_for_responses: false")
        );
    }

    #[test]
    fn suggested_commands_have_no_password() {
        let endpoints = Some(vec!["a:1".into(), "b:2".into()]);
        let flags = Globals {
            endpoints,
            user: Some("root:secret".into()),
            ..Default::default()
        };
        assert_eq!(
            session(flags, &[]).unwrap().connection_flags,
            ["--endpoints=a:1,b:2", "--user=root"]
        );
    }

    fn password_login(session: Session) -> Option<(String, String)> {
        match session.connection.login? {
            Login::Password { user, password } => Some((user, password)),
            Login::Token(_) => None,
        }
    }

    #[test]
    fn passwords_have_four_sources() {
        let user = |user: &str, env: &[(&str, &str)]| {
            session(
                Globals {
                    user: Some(user.into()),
                    ..Default::default()
                },
                env,
            )
            .map(password_login)
        };
        let expected = Some(("root".to_owned(), "a:b".to_owned()));
        assert_eq!(user("root:a:b", &[]).unwrap(), expected);
        assert_eq!(
            user("root", &[("ETCDCTL_PASSWORD", "a:b")]).unwrap(),
            expected
        );
        assert_eq!(user("root", &[]).unwrap_err().exit, Exit::BadArgs);
        let named = Globals {
            user: Some("root".into()),
            ..Default::default()
        };
        let entered = session_of(named, &[], "a:b").unwrap();
        assert_eq!(password_login(entered), expected);
    }
}
