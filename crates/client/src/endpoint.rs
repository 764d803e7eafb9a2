use std::fmt;

use http::Uri;

/// Address of a member, as given to the client or reported by the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Endpoint {
    given: String,
    pub(crate) scheme: Scheme,
    /// Always has the scheme `http`, since this crate encrypts connections itself, below HTTP.
    pub(crate) uri: Uri,
}

/// Scheme of an address, which determines encryption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Scheme {
    /// No scheme: encrypted if the client has TLS settings.
    Unstated,
    /// Unencrypted.
    Http,
    /// Encrypted.
    Https,
}

/// An address that is invalid, or that doesn't match the settings of the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid endpoint {endpoint:?}: {reason}")]
pub struct InvalidEndpoint {
    pub(crate) endpoint: String,
    pub(crate) reason: String,
}

impl InvalidEndpoint {
    fn new(endpoint: &str, reason: impl Into<String>) -> InvalidEndpoint {
        InvalidEndpoint {
            endpoint: endpoint.to_owned(),
            reason: reason.into(),
        }
    }
}

const EXPECTED: &str = "expected host:port, http://host:port or https://host:port";

impl Endpoint {
    /// Parses `host:port`, `http://host:port` or `https://host:port`, with or without a trailing slash. White space
    /// around it is ignored.
    pub(crate) fn parse(text: &str) -> Result<Endpoint, InvalidEndpoint> {
        let text = text.trim();
        let (scheme, address) = match text.split_once("://") {
            None => (Scheme::Unstated, text),
            Some(("http", address)) => (Scheme::Http, address),
            Some(("https", address)) => (Scheme::Https, address),
            Some(("unix" | "unixs", _)) => {
                return Err(InvalidEndpoint::new(
                    text,
                    "expected HOST:PORT. Only Rust programs can use a Unix socket, by giving the client a `connector`",
                ));
            }
            Some(_) => return Err(InvalidEndpoint::new(text, EXPECTED)),
        };

        let address = address.strip_suffix('/').unwrap_or(address);
        let uri = match format!("http://{address}").parse::<Uri>() {
            Ok(uri) if uri.port_u16().is_some() && uri.path() == "/" => uri,
            _ => return Err(InvalidEndpoint::new(text, EXPECTED)),
        };

        Ok(Endpoint {
            given: text.to_owned(),
            scheme,
            uri,
        })
    }

    /// Returns the original text of the address.
    pub fn as_str(&self) -> &str {
        &self.given
    }

    /// Returns `host:port`.
    pub fn authority(&self) -> &str {
        self.uri.authority().map_or("", |a| a.as_str())
    }

    /// Returns the origin for requests over an encrypted connection.
    pub(crate) fn origin_of_tls(&self) -> Uri {
        let mut parts = self.uri.clone().into_parts();
        parts.scheme = Some(http::uri::Scheme::HTTPS);
        Uri::from_parts(parts).unwrap_or_else(|_| self.uri.clone())
    }

    /// Returns the host: a name or an IP address, IPv6 without brackets.
    #[cfg(feature = "tls")]
    pub(crate) fn host(&self) -> &str {
        let host = self.uri.host().unwrap_or_default();
        host.strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
            .unwrap_or(host)
    }

    /// Creates the error for an address that doesn't match the settings of the client.
    pub(crate) fn invalid(&self, reason: impl Into<String>) -> InvalidEndpoint {
        InvalidEndpoint::new(&self.given, reason)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.given)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_with_and_without_scheme() {
        for (text, scheme) in [
            ("127.0.0.1:2379", Scheme::Unstated),
            ("http://127.0.0.1:2379", Scheme::Http),
            ("http://127.0.0.1:2379/", Scheme::Http),
            ("https://127.0.0.1:2379", Scheme::Https),
        ] {
            let endpoint = Endpoint::parse(text).unwrap();
            assert_eq!(endpoint.scheme, scheme);
            assert_eq!(endpoint.authority(), "127.0.0.1:2379");
            assert_eq!(endpoint.to_string(), text);
        }
        assert_eq!(Endpoint::parse(" a:1\r\n"), Endpoint::parse("a:1"));
        assert_eq!(
            Endpoint::parse("[::1]:2379").unwrap().authority(),
            "[::1]:2379"
        );
    }

    #[test]
    fn invalid_addresses_are_refused_with_a_reason() {
        for (text, word) in [
            ("", "host:port"),
            ("bogus", "host:port"),
            ("http://a:1/path", "host:port"),
            ("a b:1", "host:port"),
            ("ftp://a:1", "host:port"),
            ("http://http://a:1", "host:port"),
            ("unix:///tmp/s", "connector"),
        ] {
            let error = Endpoint::parse(text).unwrap_err().to_string();
            assert!(error.contains(word), "{text}: {error}");
        }
    }
}
