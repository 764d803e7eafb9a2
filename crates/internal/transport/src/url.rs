//! URLs of listeners and members, such as `http://127.0.0.1:2379` and `unix:///run/a.sock`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

/// URL to listen on or connect to. Keeps the original text, which is announced to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    text: String,
    secure: bool,
    host: String,
    port: u16,
    socket: Option<PathBuf>,
}

impl Url {
    /// Returns whether the scheme is https or unixs.
    pub fn is_secure(&self) -> bool {
        self.secure
    }

    /// Returns the path of a unix socket, or `None` for other URLs. Unix sockets have no host and port.
    pub fn socket(&self) -> Option<&Path> {
        self.socket.as_deref()
    }

    /// Returns the host: a name or an address, IPv6 without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns whether the URL can only be reached from this machine.
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self
                .host
                .parse()
                .is_ok_and(|address: IpAddr| address.is_loopback())
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the address on which a listen URL accepts connections: `::` for all addresses, however they are written.
    pub(crate) fn listen_address(&self) -> Option<IpAddr> {
        match self.host.as_str() {
            "" => Some(Ipv6Addr::UNSPECIFIED.into()),
            "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
            host => {
                let address = host.parse::<IpAddr>().ok()?.to_canonical();
                Some(if address.is_unspecified() {
                    Ipv6Addr::UNSPECIFIED.into()
                } else {
                    address
                })
            }
        }
    }

    /// Returns whether two listen URLs mean the same socket, whatever their schemes.
    pub fn is_same_socket(&self, other: &Url) -> bool {
        self.overlaps(other) && self.listen_address() == other.listen_address()
    }

    /// Returns whether two listen URLs conflict, so that they can't both be bound.
    pub fn overlaps(&self, other: &Url) -> bool {
        if self.socket.is_some() || other.socket.is_some() {
            return self.socket == other.socket;
        }

        let addresses = [self.listen_address(), other.listen_address()];
        let is_wildcard = addresses.iter().flatten().any(IpAddr::is_unspecified);
        self.port != 0 && self.port == other.port && (is_wildcard || addresses[0] == addresses[1])
    }

    /// Replaces port 0, which stands for any free port. Other URLs stay as they are.
    pub fn choose_port(&mut self, port: u16) {
        if self.port == 0
            && self.socket.is_none()
            && let Some((rest, _)) = self.text.rsplit_once(':')
        {
            self.text = format!("{rest}:{port}");
            self.port = port;
        }
    }

    /// Returns the URL in its original form.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Parses any URL.
    ///
    /// # Errors
    /// Returns the reason why the URL is invalid.
    pub fn parse(text: &str) -> Result<Url, UrlError> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("://").ok_or(UrlError::NoScheme)?;
        let secure = match scheme {
            "http" => false,
            "https" => true,
            "unix" | "unixs" => return Self::parse_socket(text, scheme == "unixs", rest),
            _ => return Err(UrlError::UnknownScheme(scheme.to_owned())),
        };

        let authority = rest.strip_suffix('/').unwrap_or(rest);
        if authority.contains(['/', '?', '#']) {
            return Err(UrlError::HasPath);
        }

        let (host, port) = authority.rsplit_once(':').ok_or(UrlError::NoPort)?;
        let port = port
            .parse()
            .map_err(|_| UrlError::InvalidPort(port.to_owned()))?;
        let host = match host.strip_prefix('[') {
            Some(v6) => v6.strip_suffix(']').ok_or(UrlError::UnclosedBracket)?,
            None if host.contains(':') => return Err(UrlError::NoBrackets),
            None => host,
        };

        Ok(Url {
            text: text.trim_end_matches('/').to_owned(),
            secure,
            host: host.to_owned(),
            port,
            socket: None,
        })
    }

    /// Parses the path after the scheme. It is relative unless it begins with a slash.
    fn parse_socket(text: &str, secure: bool, path: &str) -> Result<Url, UrlError> {
        if path.is_empty() {
            return Err(UrlError::NoPath);
        }

        Ok(Url {
            text: text.to_owned(),
            secure,
            host: String::new(),
            port: 0,
            socket: Some(path.into()),
        })
    }

    /// Parses the URL of a member, which other members connect to.
    ///
    /// # Errors
    /// Returns the reason why the URL is invalid. Unix sockets are refused.
    pub fn parse_peer(text: &str) -> Result<Url, UrlError> {
        let url = Url::parse(text)?;
        if url.socket.is_some() {
            return Err(UrlError::PeerSocket);
        }
        Ok(url)
    }

    /// Parses a URL to listen on.
    ///
    /// # Errors
    /// Returns the reason why the URL is invalid. Host names other than `localhost` are refused.
    pub fn parse_listen(text: &str) -> Result<Url, UrlError> {
        let url = Url::parse(text)?;
        url.listen_address().ok_or(UrlError::ListenHost)?;
        Ok(url)
    }
}

/// Reason why a URL is invalid. The message continues a sentence that begins with the URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// There is no `://`.
    #[error("has no scheme: write it as http://HOST:PORT")]
    NoScheme,
    /// The scheme is not supported.
    #[error("has the scheme {0:?}, not http, https, unix or unixs")]
    UnknownScheme(String),
    /// There is something after the port.
    #[error("must not contain a path")]
    HasPath,
    /// The port is missing. There is no default.
    #[error("has no port: write it as http://HOST:PORT")]
    NoPort,
    /// The port is not a number of 16 bits.
    #[error("has the port {0:?}, not a number up to 65535")]
    InvalidPort(String),
    /// The bracket before an IPv6 address is not closed.
    #[error("has an unclosed bracket")]
    UnclosedBracket,
    /// IPv6 addresses need brackets, since they contain colons.
    #[error("has an IPv6 address without brackets")]
    NoBrackets,
    /// The URL of a unix socket is empty.
    #[error("has no path: write it as unix:///PATH")]
    NoPath,
    /// A member can't be reached through a unix socket.
    #[error("is a Unix socket, but members must be reachable over the network")]
    PeerSocket,
    /// Listening needs an address of this machine.
    #[error("contains a host name: to listen, use an IP address or localhost")]
    ListenHost,
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_urls_and_reports_errors() {
        for (text, host, port) in [
            ("http://127.0.0.1:2379", "127.0.0.1", 2379),
            (" http://localhost:0/ ", "localhost", 0),
            ("https://[::1]:1", "::1", 1),
            ("http://:2379", "", 2379),
        ] {
            let url = Url::parse_listen(text).unwrap();
            assert_eq!((url.host(), url.port()), (host, port), "{text}");
        }

        for (text, why) in [
            ("127.0.0.1:2379", "no scheme"),
            ("ftp://a:1", "scheme"),
            ("unix://", "no path"),
            ("http://127.0.0.1", "no port"),
            ("http://127.0.0.1:99999", "port"),
            ("http://127.0.0.1:1/path", "path"),
            ("http://::1:1", "brackets"),
            ("http://example.org:1", "IP address"),
        ] {
            let error = Url::parse_listen(text).unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }

        assert_eq!(Url::parse_peer("unix:///a"), Err(UrlError::PeerSocket));
        assert_eq!(
            Url::parse("http://example.org:1").unwrap().host(),
            "example.org"
        );
    }

    #[test]
    fn listen_urls_are_compared_by_their_sockets() {
        for (one, other, is_same, overlaps) in [
            ("http://localhost:1", "https://127.0.0.1:1", true, true),
            ("http://0.0.0.0:1", "http://[::]:1", true, true),
            ("unix:///a", "unixs:///a", true, true),
            ("http://:1", "http://[::1]:1", false, true),
            ("http://127.0.0.1:1", "http://[::1]:1", false, false),
            ("http://127.0.0.1:0", "https://127.0.0.1:0", false, false),
            ("unix:///a", "unix:///b", false, false),
        ] {
            let one = Url::parse(one).unwrap();
            let other = Url::parse(other).unwrap();
            assert_eq!(
                (one.is_same_socket(&other), one.overlaps(&other)),
                (is_same, overlaps),
                "{one} and {other}"
            );
        }
    }

    #[test]
    fn a_unix_socket_is_a_path() {
        for (text, path, secure) in [
            ("unix:///run/a.sock", "/run/a.sock", false),
            ("unixs:///run/a.sock", "/run/a.sock", true),
            ("unix://localhost:1", "localhost:1", false),
        ] {
            let url = Url::parse_listen(text).unwrap();
            assert_eq!(
                (url.socket(), url.is_secure()),
                (Some(Path::new(path)), secure),
                "{text}"
            );
            assert_eq!(url.as_str(), text);
        }
    }
}
