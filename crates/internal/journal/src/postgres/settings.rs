//! Connection strings, with the keywords and environment variables of libpq.
//!
//! # Why not `tokio_postgres::Config`
//!
//! [`Config`](tokio_postgres::Config) performs the login (see `login.rs`), but its parser can't take
//! the strings that users bring from libpq and kine. As of version 0.7.19:
//!
//! - It refuses `sslmode=verify-full`, `verify-ca` and `allow`, the keywords that name files
//!   (`sslrootcert`, `sslcert`, `sslkey`, `sslcrl`, `passfile`), and settings of the server such as
//!   `search_path`. So no string could ask for a verified server.
//! - It reads neither `PG*` variables nor `.pgpass`. Not all variables can be applied afterwards: an
//!   omitted `sslmode` looks like `prefer`, and a host without a port in a URL gets 5432.
//! - A repeated `host` or `port` extends the list, where libpq replaces it.
//! - Its errors quote unknown keywords, which may be the rest of a password with a stray separator.
//!
//! Its tokenizers are private. To pass it only the keywords that it knows, this module would have
//! to split the string as it does now, and then quote the parts again.

mod syntax;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_postgres::config::ChannelBinding;

use self::syntax::Parameter;

/// The keywords, each with the variable that provides its default.
const KEYWORDS: &[(&str, &str)] = &[
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("options", "PGOPTIONS"),
    ("application_name", "PGAPPNAME"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslsni", "PGSSLSNI"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("gssencmode", "PGGSSENCMODE"),
];

/// Keywords that are accepted and ignored, since only one host is writable, values are binary, and every call has a
/// timeout. Some of them tune pgx, the driver that kine uses.
const IGNORED_KEYWORDS: &[&str] = &[
    "client_encoding",
    "default_query_exec_mode",
    "description_cache_capacity",
    "fallback_application_name",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "load_balance_hosts",
    "sslcompression",
    "statement_cache_capacity",
    "tcp_user_timeout",
];

/// Variables that are refused, since ignoring them would connect to another server, or less safely.
const UNSUPPORTED_VARIABLES: &[&str] = &[
    "PGSERVICE",
    "PGREQUIREAUTH",
    "PGREQUIREPEER",
    "PGREQUIRESSL",
    "PGSSLCRLDIR",
];

/// Directory of the server's socket in the packages of Debian and Red Hat.
const DEFAULT_HOST: &str = "/var/run/postgresql";
const DEFAULT_PORT: u16 = 5432;
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection string or a file that it names can't be used. No message contains a part of a password.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The text is neither a URL nor a list of pairs.
    #[error("invalid connection string: {0}")]
    Syntax(&'static str),
    /// A keyword or an environment variable isn't supported.
    #[error("{0} isn't supported for connections to PostgreSQL: see docs/reference/postgresql.md")]
    Unsupported(String),
    /// The value of this environment variable isn't text.
    #[error("the environment variable {0} is not UTF-8")]
    NotText(&'static str),
    /// A keyword has an invalid value, in the text or in its environment variable.
    #[error("`{keyword}` of the connection to PostgreSQL must be {expected}")]
    Value {
        /// The keyword.
        keyword: &'static str,
        /// Description of the valid values.
        expected: String,
    },
    /// A file is missing, or has invalid contents.
    #[error("can't use {path} as `{keyword}`: {cause}")]
    File {
        /// The keyword that names the file.
        keyword: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        cause: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Hosts and credentials of a connection to PostgreSQL. `Display` and `Debug` show a URL without the password.
///
/// ```
/// use stentor_journal::postgres::PostgresSettings;
///
/// let settings = PostgresSettings::parse("host=a,b user=stentor password=secret", &|_| None)?;
/// assert_eq!(settings.to_string(), "postgres://stentor@a:5432,b:5432/stentor");
/// # Ok::<(), stentor_journal::postgres::SettingsError>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct PostgresSettings {
    pub(crate) hosts: Vec<Host>,
    pub(crate) user: String,
    pub(crate) database: String,
    password: Option<String>,
    password_file: ConfiguredFile,
    pub(crate) options: String,
    pub(crate) application_name: Option<String>,
    pub(crate) connect_timeout: Duration,
    pub(crate) channel_binding: ChannelBinding,
    pub(crate) tls: TlsSettings,
}

/// One of the servers.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Host {
    /// A name, an IP address, or the directory of a socket.
    pub(crate) name: String,
    /// The value of `hostaddr`. If set, `name` isn't resolved.
    pub(crate) address: Option<IpAddr>,
    pub(crate) port: u16,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct TlsSettings {
    pub(crate) mode: SslMode,
    /// `None` stands for the authorities of the operating system.
    pub(crate) authorities: Option<ConfiguredFile>,
    pub(crate) revoked: ConfiguredFile,
    pub(crate) certificate: ConfiguredFile,
    pub(crate) key: ConfiguredFile,
    pub(crate) sends_sni: bool,
    pub(crate) needs_tls13: bool,
}

/// The values of `sslmode`, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// A file that is read for each connection, so that it can be replaced while the member runs.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ConfiguredFile {
    keyword: &'static str,
    path: Option<PathBuf>,
    /// True if the user didn't specify the path. Such a file may be missing.
    is_default: bool,
}

impl PostgresSettings {
    /// Parses a URL or `keyword=value` pairs. `environment` returns the value of a variable, such as `PGPASSWORD` or
    /// `HOME`. Uses neither the network nor the files that the text names.
    ///
    /// # Errors
    /// The text is invalid, or asks for something that isn't supported.
    pub fn parse(
        text: &str,
        environment: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<PostgresSettings, SettingsError> {
        let values = KeywordValues::collect(text, environment)?;

        // These keywords are only validated. The listed values match what happens anyway, and the rest are unsupported.
        values.one_of("target_session_attrs", &["any", "read-write", "primary"])?;
        values.one_of("sslnegotiation", &["postgres"])?;
        values.one_of("gssencmode", &["disable", "prefer"])?;

        let user = values.user()?;
        Ok(PostgresSettings {
            connect_timeout: values.connect_timeout()?,
            hosts: values.hosts()?,
            database: values.text("dbname").unwrap_or_else(|| user.clone()),
            user,
            password: values.text("password"),
            password_file: values.file("passfile", ".pgpass"),
            options: values.options(),
            application_name: values.text("application_name"),
            channel_binding: values.channel_binding()?,
            tls: values.tls()?,
        })
    }

    /// Reads the password file, the certificates and the key, as each connection does. Blocks on the disk.
    ///
    /// # Errors
    /// A file is missing or invalid.
    pub fn check_files(&self) -> Result<(), SettingsError> {
        for host in &self.hosts {
            self.password(host)?;
            super::tls::configure(&self.tls, host)?;
        }
        Ok(())
    }

    /// Returns whether `session_path` is the `search_path` that the settings request. Also true if they request none.
    pub(crate) fn accepts_search_path(&self, session_path: &str) -> bool {
        let Some((_, requested)) = self.options.rsplit_once("search_path=") else {
            return true;
        };

        // Other options may follow the path, after a space.
        match requested.strip_prefix(&escape(session_path)) {
            Some(rest) => rest.is_empty() || rest.starts_with(' '),
            None => false,
        }
    }

    /// Returns the password for a host. Blocks on the disk.
    pub(crate) fn password(&self, host: &Host) -> Result<Option<String>, SettingsError> {
        if self.password.is_some() {
            return Ok(self.password.clone());
        }
        let Some(file) = self.password_file.read()? else {
            return Ok(None);
        };

        // As in libpq, lines for `localhost` also apply to the default socket.
        let name = if host.name == DEFAULT_HOST {
            "localhost"
        } else {
            &host.name
        };
        let wanted = [name, &host.port.to_string(), &self.database, &self.user];
        // Comments and the lines for other servers may be in any encoding.
        let lines = stentor_conventions::text::decode_lossy(&file);
        Ok(syntax::find_password(&lines, wanted))
    }
}

impl fmt::Display for PostgresSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts: Vec<_> = self
            .hosts
            .iter()
            .map(|host| host.to_string().replace('/', "%2F"))
            .collect();
        write!(
            f,
            "postgres://{}@{}/{}",
            self.user,
            hosts.join(","),
            self.database
        )
    }
}

impl fmt::Debug for PostgresSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Host {
    /// Parses one item each of the lists `host`, `hostaddr` and `port`. An empty item stands for the default.
    fn parse(name: &str, address: &str, port: &str) -> Result<Host, SettingsError> {
        let name = match (name, address) {
            ("", "") => DEFAULT_HOST,
            ("", address) => address,
            (name, _) => name,
        };

        let address = match address.parse() {
            Ok(address) => Some(address),
            Err(_) if address.is_empty() => None,
            Err(_) => return Err(invalid("hostaddr", "an IP address")),
        };

        let port = match port.parse::<u16>() {
            Ok(port @ 1..) => port,
            Err(_) if port.is_empty() => DEFAULT_PORT,
            _ => return Err(invalid("port", "a number from 1 to 65535")),
        };

        Ok(Host {
            name: name.to_owned(),
            address,
            port,
        })
    }

    /// Returns the path of the host's Unix socket, or `None` for a TCP host.
    pub(crate) fn socket(&self) -> Option<PathBuf> {
        let is_directory = self.name.starts_with('/') && self.address.is_none();
        is_directory.then(|| Path::new(&self.name).join(format!(".s.PGSQL.{}", self.port)))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Host { name, port, .. } = self;
        if name.contains(':') {
            write!(f, "[{name}]:{port}")
        } else {
            write!(f, "{name}:{port}")
        }
    }
}

impl ConfiguredFile {
    /// Returns the contents, or `None` if this is a default file that isn't there.
    pub(crate) fn read(&self) -> Result<Option<Vec<u8>>, SettingsError> {
        let Some(path) = &self.path else {
            return Ok(None);
        };

        let missing_file_errors = [
            ErrorKind::NotFound,
            ErrorKind::NotADirectory,
            ErrorKind::PermissionDenied,
        ];
        match std::fs::read(path) {
            // The home directory of a service is often missing or inaccessible. A file that exists but can't be read is
            // an error.
            Err(error)
                if self.is_default
                    && missing_file_errors.contains(&error.kind())
                    && !path.exists() =>
            {
                Ok(None)
            }
            read => read.map(Some).map_err(|error| self.unusable(error)),
        }
    }

    pub(crate) fn unusable(
        &self,
        cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> SettingsError {
        SettingsError::File {
            keyword: self.keyword,
            path: self.path.clone().unwrap_or_default(),
            cause: cause.into(),
        }
    }
}

pub(crate) fn invalid(keyword: &'static str, expected: &str) -> SettingsError {
    SettingsError::Value {
        keyword,
        expected: expected.to_owned(),
    }
}

/// Returns whether a value may contain a password because of a wrong separator, as in `host=a;password=b` or
/// `dbname=postgres://a:b@c`.
fn may_hold_password(value: &str) -> bool {
    value.contains("://") || value.to_ascii_lowercase().contains("password=")
}

/// Returns whether an unknown keyword should be forwarded to the server as a session setting, as kine does.
///
/// The server rejects an unknown setting only after login, and quotes it in the error. So two kinds of keyword are held
/// back: a possibly misspelt security option, which must fail before login, and a possible fragment of a password.
fn is_server_setting(parameter: &Parameter) -> bool {
    if may_hold_password(&parameter.value) {
        return false;
    }

    let keyword = parameter.keyword.to_ascii_lowercase();
    let is_common = ["search_path", "timezone", "datestyle", "role", "jit"].contains(&&*keyword);
    let is_about_security = ["ssl", "gss", "auth", "scram", "pass", "bind"]
        .iter()
        .any(|part| keyword.contains(part));

    is_common
        || keyword.ends_with("_timeout")
        || (keyword.contains(['_', '.']) && !is_about_security && !parameter.may_be_secret)
}

/// Validates the value of one of the [`KEYWORDS`] in a connection string.
fn check_value(keyword: &'static str, value: &str) -> Result<(), SettingsError> {
    let is_logged = matches!(keyword, "host" | "user" | "dbname");
    let expected = if value.contains('\0') {
        "free of zero bytes"
    } else if is_logged && may_hold_password(value) {
        "a name; check the separators between the keywords"
    } else if keyword == "user" && value.contains(':') {
        "a name without a colon; don't escape the one before the password"
    } else {
        return Ok(());
    };
    Err(invalid(keyword, expected))
}

/// Returns the value of an environment variable. An empty one counts as unset.
fn variable(environment: &dyn Fn(&str) -> Option<OsString>, name: &str) -> Option<OsString> {
    environment(name).filter(|value| !value.is_empty())
}

/// Escapes a word of the keyword `options`.
fn escape(word: &str) -> String {
    word.replace('\\', r"\\")
        .replace(|c: char| c.is_ascii_whitespace(), r"\ ")
}

/// The value of each keyword, from the connection string or else from the environment.
struct KeywordValues {
    by_keyword: BTreeMap<&'static str, String>,
    home: Option<PathBuf>,
    /// Session settings to append to `options`, each as ` -c name=value`.
    server_settings: String,
}

impl KeywordValues {
    fn collect(
        text: &str,
        environment: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<KeywordValues, SettingsError> {
        let mut values = KeywordValues::from_environment(environment)?;
        for parameter in syntax::split(text)? {
            values.add(parameter)?;
        }
        Ok(values)
    }

    fn from_environment(
        environment: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<KeywordValues, SettingsError> {
        for name in UNSUPPORTED_VARIABLES {
            if variable(environment, name).is_some() {
                let subject = format!("the environment variable {name}");
                return Err(SettingsError::Unsupported(subject));
            }
        }

        let mut by_keyword = BTreeMap::new();
        for (keyword, name) in KEYWORDS {
            if let Some(value) = variable(environment, name) {
                let text = value
                    .into_string()
                    .map_err(|_| SettingsError::NotText(name))?;
                by_keyword.insert(*keyword, text);
            }
        }

        Ok(KeywordValues {
            by_keyword,
            home: variable(environment, "HOME").map(PathBuf::from),
            server_settings: String::new(),
        })
    }

    /// Adds a parameter of the connection string, replacing any earlier value of its keyword.
    fn add(&mut self, parameter: Parameter) -> Result<(), SettingsError> {
        let keyword = parameter.keyword.as_str();
        if let Some(&(known, _)) = KEYWORDS.iter().find(|(known, _)| *known == keyword) {
            check_value(known, &parameter.value)?;
            self.by_keyword.insert(known, parameter.value);
            return Ok(());
        }

        if IGNORED_KEYWORDS.contains(&keyword) {
            return Ok(());
        }

        if is_server_setting(&parameter) {
            self.server_settings
                .extend([" -c ", &escape(keyword), "=", &escape(&parameter.value)]);
            return Ok(());
        }

        let subject = if parameter.may_be_secret {
            "a keyword after the password".to_owned()
        } else {
            format!("the keyword `{keyword}`")
        };
        Err(SettingsError::Unsupported(subject))
    }

    /// Returns the value of a keyword, unless it is missing or empty.
    fn text(&self, keyword: &str) -> Option<String> {
        self.by_keyword
            .get(keyword)
            .filter(|value| !value.is_empty())
            .cloned()
    }

    /// Splits the value of a keyword at commas.
    fn list(&self, keyword: &str) -> Vec<&str> {
        match self.by_keyword.get(keyword) {
            Some(list) if !list.is_empty() => list.split(',').map(str::trim).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the value of a keyword, which must be one of the choices if it is given.
    fn one_of(
        &self,
        keyword: &'static str,
        choices: &[&'static str],
    ) -> Result<Option<&'static str>, SettingsError> {
        let Some(value) = self.text(keyword) else {
            return Ok(None);
        };

        match choices.iter().find(|choice| **choice == value) {
            Some(choice) => Ok(Some(choice)),
            None => Err(invalid(keyword, &choices.join(" or "))),
        }
    }

    /// Returns the file that `keyword` names, or else the default file in the home directory.
    fn file(&self, keyword: &'static str, default_in_home: &str) -> ConfiguredFile {
        match self.text(keyword) {
            Some(path) => ConfiguredFile {
                keyword,
                path: Some(path.into()),
                is_default: false,
            },
            None => ConfiguredFile {
                keyword,
                path: self.home.as_ref().map(|home| home.join(default_in_home)),
                is_default: true,
            },
        }
    }

    fn user(&self) -> Result<String, SettingsError> {
        if let Some(user) = self.text("user") {
            return Ok(user);
        }
        whoami::username()
            .map_err(|_| invalid("user", "given, since the user of this process has no name"))
    }

    fn options(&self) -> String {
        let options = self.text("options").unwrap_or_default() + &self.server_settings;
        options.trim_start().to_owned()
    }

    fn connect_timeout(&self) -> Result<Duration, SettingsError> {
        let Some(seconds) = self.text("connect_timeout") else {
            return Ok(DEFAULT_CONNECT_TIMEOUT);
        };

        match seconds.parse::<i32>() {
            Ok(seconds @ 1..) => Ok(Duration::from_secs(seconds.unsigned_abs().into())),
            // In libpq, zero means no limit. That isn't honoured, since an unresponsive host would block the search for
            // the primary forever.
            Ok(_) => Ok(DEFAULT_CONNECT_TIMEOUT),
            Err(_) => Err(invalid("connect_timeout", "a number of seconds")),
        }
    }

    fn channel_binding(&self) -> Result<ChannelBinding, SettingsError> {
        match self.one_of("channel_binding", &["disable", "prefer", "require"])? {
            Some("disable") => Ok(ChannelBinding::Disable),
            Some("require") => Ok(ChannelBinding::Require),
            _ => Ok(ChannelBinding::Prefer),
        }
    }

    fn hosts(&self) -> Result<Vec<Host>, SettingsError> {
        let names = self.list("host");
        let addresses = self.list("hostaddr");
        let ports = self.list("port");

        if !names.is_empty() && !addresses.is_empty() && names.len() != addresses.len() {
            return Err(invalid("hostaddr", "one address for each host"));
        }
        let count = names.len().max(addresses.len()).max(1);
        if ports.len() > 1 && ports.len() != count {
            return Err(invalid("port", "one number, or one for each host"));
        }

        let mut hosts = Vec::new();
        for n in 0..count {
            let name = names.get(n).unwrap_or(&"");
            let address = addresses.get(n).unwrap_or(&"");
            let port = ports.get(n).or(ports.first()).unwrap_or(&"");
            hosts.push(Host::parse(name, address, port)?);
        }
        Ok(hosts)
    }

    /// Returns whether the authorities of the operating system are trusted, instead of those in a file.
    fn trusts_system(&self) -> bool {
        self.text("sslrootcert").as_deref() == Some("system")
    }

    fn ssl_mode(&self) -> Result<SslMode, SettingsError> {
        let modes = [
            "disable",
            "allow",
            "prefer",
            "require",
            "verify-ca",
            "verify-full",
        ];
        let mode = match self.one_of("sslmode", &modes)? {
            Some("disable") => SslMode::Disable,
            Some("allow") => SslMode::Allow,
            Some("require") => SslMode::Require,
            Some("verify-ca") => SslMode::VerifyCa,
            Some("verify-full") => SslMode::VerifyFull,
            None if self.trusts_system() => SslMode::VerifyFull,
            _ => SslMode::Prefer,
        };

        // Anybody can get a certificate from a public authority, so the host name must be checked too.
        if self.trusts_system() && mode != SslMode::VerifyFull {
            return Err(invalid("sslmode", "verify-full with sslrootcert=system"));
        }
        Ok(mode)
    }

    fn tls(&self) -> Result<TlsSettings, SettingsError> {
        let mode = self.ssl_mode()?;
        let min_version = self.one_of(
            "ssl_min_protocol_version",
            &["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"],
        )?;
        let authorities = if self.trusts_system() {
            None
        } else {
            Some(self.file("sslrootcert", ".postgresql/root.crt"))
        };

        Ok(TlsSettings {
            mode,
            authorities,
            revoked: self.file("sslcrl", ".postgresql/root.crl"),
            certificate: self.file("sslcert", ".postgresql/postgresql.crt"),
            key: self.file("sslkey", ".postgresql/postgresql.key"),
            sends_sni: self.one_of("sslsni", &["0", "1"])? != Some("0"),
            needs_tls13: min_version == Some("TLSv1.3"),
        })
    }
}
