//! Connection strings, with the keywords and environment variables of libpq.

mod syntax;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_postgres::config::ChannelBinding;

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
const WITHOUT_EFFECT: &[&str] = &[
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
/// use stentor_journal::postgres::Settings;
///
/// let settings = Settings::parse("host=a,b user=stentor password=secret", &|_| None)?;
/// assert_eq!(settings.to_string(), "postgres://stentor@a:5432,b:5432/stentor");
/// # Ok::<(), stentor_journal::postgres::SettingsError>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    pub(crate) hosts: Vec<Host>,
    pub(crate) user: String,
    pub(crate) database: String,
    password: Option<String>,
    password_file: File,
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
    /// Replaces the lookup of the name.
    pub(crate) address: Option<IpAddr>,
    pub(crate) port: u16,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct TlsSettings {
    pub(crate) mode: SslMode,
    /// `None` stands for the authorities of the operating system.
    pub(crate) authorities: Option<File>,
    pub(crate) revoked: File,
    pub(crate) certificate: File,
    pub(crate) key: File,
    pub(crate) sends_name: bool,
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
pub(crate) struct File {
    keyword: &'static str,
    path: Option<PathBuf>,
    /// A default file may be missing.
    is_default: bool,
}

impl Settings {
    /// Parses a URL or `keyword=value` pairs. `environment` returns the value of a variable, such as `PGPASSWORD` or
    /// `HOME`. Uses neither the network nor the files that the text names.
    ///
    /// # Errors
    /// The text is invalid, or asks for something that isn't supported.
    pub fn parse(
        text: &str,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Settings, SettingsError> {
        let values = Values::collect(text, environment)?;
        values.choose("target_session_attrs", &["any", "read-write", "primary"])?;
        values.choose("sslnegotiation", &["postgres"])?;
        values.choose("gssencmode", &["disable", "prefer"])?;
        let user = values.text("user").or_else(|| whoami::username().ok());
        let user = user
            .ok_or_else(|| invalid("user", "given, since the user of this process has no name"))?;
        let seconds = values
            .text("connect_timeout")
            .map(|seconds| seconds.parse::<i32>())
            .transpose();
        let seconds = seconds.map_err(|_| invalid("connect_timeout", "a number of seconds"))?;
        Ok(Settings {
            hosts: values.hosts()?,
            database: values.text("dbname").unwrap_or_else(|| user.clone()),
            user,
            password: values.text("password"),
            password_file: values.file("passfile", ".pgpass"),
            options: (values.text("options").unwrap_or_default() + &values.server_settings)
                .trim_start()
                .to_owned(),
            application_name: values.text("application_name"),
            // In libpq, zero means no limit. The other hosts would never be tried.
            connect_timeout: match seconds {
                Some(seconds @ 1..) => Duration::from_secs(seconds.unsigned_abs().into()),
                _ => DEFAULT_CONNECT_TIMEOUT,
            },
            channel_binding: match values
                .choose("channel_binding", &["disable", "prefer", "require"])?
            {
                Some("disable") => ChannelBinding::Disable,
                Some("require") => ChannelBinding::Require,
                _ => ChannelBinding::Prefer,
            },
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

    /// Returns whether a session has the search path that was asked for, if any.
    pub(crate) fn accepts_search_path(&self, found: &str) -> bool {
        let asked = self.options.rsplit_once("search_path=");
        asked.is_none_or(|(_, rest)| format!("{rest} ").starts_with(&(escape(found) + " ")))
    }

    /// Returns the password for a host. Blocks on the disk.
    pub(crate) fn password(&self, host: &Host) -> Result<Option<String>, SettingsError> {
        if self.password.is_some() {
            return Ok(self.password.clone());
        }
        let Some(file) = self.password_file.read()? else {
            return Ok(None);
        };
        let name = if host.name == DEFAULT_HOST {
            "localhost"
        } else {
            &host.name
        };
        let wanted = [name, &host.port.to_string(), &self.database, &self.user];
        Ok(syntax::find_password(
            &String::from_utf8_lossy(&file),
            wanted,
        ))
    }
}

impl fmt::Display for Settings {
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

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Host {
    /// Returns the path of its Unix socket, if it isn't reached by TCP.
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

impl File {
    /// Returns the contents, or `None` if this is a default file that isn't there.
    pub(crate) fn read(&self) -> Result<Option<Vec<u8>>, SettingsError> {
        let Some(path) = &self.path else {
            return Ok(None);
        };
        let absent = [
            ErrorKind::NotFound,
            ErrorKind::NotADirectory,
            ErrorKind::PermissionDenied,
        ];
        match std::fs::read(path) {
            // The home directory of a service is often missing or inaccessible. A file that exists but can't be read is
            // an error.
            Err(error) if self.is_default && absent.contains(&error.kind()) && !path.exists() => {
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

/// Returns whether a wrong separator has made a password part of a value, as in `host=a;password=b` or
/// `dbname=postgres://a:b@c`.
fn may_hold_password(value: &str) -> bool {
    value.contains("://") || value.to_ascii_lowercase().contains("password=")
}

/// Returns whether an unknown keyword is passed on as a setting of the session, as kine does. The server refuses
/// unknown ones only after the login, and quotes them. That is too late for those about security, and for parts of a
/// password.
fn is_server_setting(keyword: &str, may_be_secret: bool) -> bool {
    let keyword = keyword.to_ascii_lowercase();
    let is_common = ["search_path", "timezone", "datestyle", "role", "jit"].contains(&&*keyword);
    let is_about_security = ["ssl", "gss", "auth", "scram", "pass", "bind"]
        .iter()
        .any(|part| keyword.contains(part));
    is_common
        || keyword.ends_with("_timeout")
        || (keyword.contains(['_', '.']) && !is_about_security && !may_be_secret)
}

/// Escapes a word of the keyword `options`.
fn escape(word: &str) -> String {
    word.replace('\\', r"\\")
        .replace(|c: char| c.is_ascii_whitespace(), r"\ ")
}

/// The value of each keyword, from the text or else from the environment.
struct Values {
    by_keyword: BTreeMap<&'static str, String>,
    home: Option<PathBuf>,
    /// Additions to `options`.
    server_settings: String,
}

impl Values {
    fn collect(
        text: &str,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Values, SettingsError> {
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        if let Some(name) = UNSUPPORTED_VARIABLES
            .iter()
            .find(|name| variable(name).is_some())
        {
            return Err(SettingsError::Unsupported(format!(
                "the environment variable {name}"
            )));
        }
        let mut by_keyword = BTreeMap::new();
        let mut server_settings = String::new();
        for (keyword, name) in KEYWORDS {
            if let Some(value) = variable(name) {
                by_keyword.insert(*keyword, value);
            }
        }
        for syntax::Parameter {
            keyword,
            value,
            may_be_secret,
        } in syntax::split(text)?
        {
            match KEYWORDS
                .iter()
                .map(|(known, _)| *known)
                .find(|known| *known == keyword)
            {
                Some(keyword) if value.contains('\0') => {
                    return Err(invalid(keyword, "free of zero bytes"));
                }
                // These are shown in logs.
                Some(keyword @ ("host" | "user" | "dbname")) if may_hold_password(&value) => {
                    return Err(invalid(
                        keyword,
                        "a name; check the separators between the keywords",
                    ));
                }
                Some("user") if value.contains(':') => {
                    return Err(invalid(
                        "user",
                        "a name without a colon; don't escape the one before the password",
                    ));
                }
                Some(keyword) => drop(by_keyword.insert(keyword, value)),
                None if WITHOUT_EFFECT.contains(&&*keyword) => {}
                None if is_server_setting(&keyword, may_be_secret)
                    && !may_hold_password(&value) =>
                {
                    server_settings.extend([" -c ", &escape(&keyword), "=", &escape(&value)]);
                }
                None if may_be_secret => {
                    return Err(SettingsError::Unsupported(
                        "a keyword after the password".into(),
                    ));
                }
                None => {
                    return Err(SettingsError::Unsupported(format!(
                        "the keyword `{keyword}`"
                    )));
                }
            }
        }
        Ok(Values {
            by_keyword,
            server_settings,
            home: variable("HOME").map(PathBuf::from),
        })
    }

    fn text(&self, keyword: &str) -> Option<String> {
        self.by_keyword
            .get(keyword)
            .filter(|value| !value.is_empty())
            .cloned()
    }

    fn choose(
        &self,
        keyword: &'static str,
        choices: &[&'static str],
    ) -> Result<Option<&'static str>, SettingsError> {
        let Some(value) = self.text(keyword) else {
            return Ok(None);
        };
        let choice = choices.iter().find(|choice| **choice == value);
        choice
            .map(|choice| Some(*choice))
            .ok_or_else(|| invalid(keyword, &choices.join(" or ")))
    }

    fn file(&self, keyword: &'static str, in_home: &str) -> File {
        match self.text(keyword) {
            Some(path) => File {
                keyword,
                path: Some(path.into()),
                is_default: false,
            },
            None => File {
                keyword,
                path: self.home.as_ref().map(|home| home.join(in_home)),
                is_default: true,
            },
        }
    }

    fn hosts(&self) -> Result<Vec<Host>, SettingsError> {
        let list = |keyword| match self.by_keyword.get(keyword) {
            Some(list) if !list.is_empty() => list.split(',').map(str::trim).collect(),
            _ => Vec::new(),
        };
        let (names, addresses, ports): (Vec<&str>, _, _) =
            (list("host"), list("hostaddr"), list("port"));
        if !names.is_empty() && !addresses.is_empty() && names.len() != addresses.len() {
            return Err(invalid("hostaddr", "one address for each host"));
        }
        let count = names.len().max(addresses.len()).max(1);
        if ports.len() > 1 && ports.len() != count {
            return Err(invalid("port", "one number, or one for each host"));
        }
        let mut hosts = Vec::new();
        for n in 0..count {
            let [name, address, port] = [
                names.get(n),
                addresses.get(n),
                ports.get(n).or(ports.first()),
            ]
            .map(|item| item.copied().filter(|item| !item.is_empty()));
            let name = name.or(address).unwrap_or(DEFAULT_HOST);
            let port = port
                .map_or(Some(DEFAULT_PORT), |port| port.parse().ok())
                .filter(|port| *port != 0);
            hosts.push(Host {
                name: name.to_owned(),
                address: address
                    .map(str::parse)
                    .transpose()
                    .map_err(|_| invalid("hostaddr", "an IP address"))?,
                port: port.ok_or_else(|| invalid("port", "a number from 1 to 65535"))?,
            });
        }
        Ok(hosts)
    }

    fn tls(&self) -> Result<TlsSettings, SettingsError> {
        let trusts_system = self
            .text("sslrootcert")
            .is_some_and(|file| file == "system");
        let modes = [
            "disable",
            "allow",
            "prefer",
            "require",
            "verify-ca",
            "verify-full",
        ];
        let mode = match self.choose("sslmode", &modes)? {
            Some("verify-full") => SslMode::VerifyFull,
            None if trusts_system => SslMode::VerifyFull,
            // Anybody can get a certificate from a public authority.
            _ if trusts_system => {
                return Err(invalid("sslmode", "verify-full with sslrootcert=system"));
            }
            Some("disable") => SslMode::Disable,
            Some("allow") => SslMode::Allow,
            Some("require") => SslMode::Require,
            Some("verify-ca") => SslMode::VerifyCa,
            _ => SslMode::Prefer,
        };
        let oldest = self.choose(
            "ssl_min_protocol_version",
            &["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"],
        )?;
        Ok(TlsSettings {
            mode,
            authorities: (!trusts_system).then(|| self.file("sslrootcert", ".postgresql/root.crt")),
            revoked: self.file("sslcrl", ".postgresql/root.crl"),
            certificate: self.file("sslcert", ".postgresql/postgresql.crt"),
            key: self.file("sslkey", ".postgresql/postgresql.key"),
            sends_name: self.choose("sslsni", &["0", "1"])? != Some("0"),
            needs_tls13: oldest == Some("TLSv1.3"),
        })
    }
}
