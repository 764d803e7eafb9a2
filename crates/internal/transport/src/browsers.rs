//! Keeps web pages from using the server through a visitor's browser.
//!
//! A browser lends its place in the network, and its client certificate, to every page that it shows. A page of another
//! origin is recognized by headers that it can't change. A page that has pointed its own host name at the server (DNS
//! rebinding) has the same origin, and is recognized by that name.

use std::net::IpAddr;

use axum::body::Body;
use axum::response::IntoResponse as _;
use http::header::{
    ACCEPT_LANGUAGE, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, HOST, ORIGIN, PRAGMA, SEC_WEBSOCKET_KEY, USER_AGENT, VARY,
    X_CONTENT_TYPE_OPTIONS,
};
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
const FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// Says which web pages may use a listener. By default, only its own may, at an IP address or `localhost`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrowserRules {
    /// Other origins whose pages are served, as returned by [`BrowserRules::parse_origin`].
    pub origins: Vec<String>,
    /// Serves the pages of all origins, except where they could use the browser's client certificate.
    pub allows_any_origin: bool,
    /// True if connections with TLS have client certificates.
    pub has_client_certificates: bool,
    /// Names of the server, besides IP addresses and `localhost`.
    pub hosts: Vec<String>,
    /// The clients that must use one of these names in requests without TLS.
    pub host_check: HostCheck,
}

/// The clients that must call the server by a known name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HostCheck {
    /// Every name is accepted.
    Nobody,
    /// Programs may use any name, such as that of a load balancer.
    #[default]
    Browsers,
    /// All requests are checked, except the gRPC calls of programs.
    Everybody,
}

/// Reason why a request is not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Refused {
    #[error(
        "Pages of other origins may not use this server. If you trust this page with all that the browser can do here, \
         add its origin to --cors."
    )]
    Origin,
    #[error(
        "This host name is not allowed without TLS, which protects from DNS rebinding. Use https, an IP address, or a \
         name in --advertise-client-urls. Or set --host-whitelist to all names of this server, including those that \
         programs use for HTTP."
    )]
    Host,
}

impl BrowserRules {
    /// Normalizes an origin by adding the default port, which browsers omit. `None` if the text is not an HTTP origin.
    pub fn parse_origin(text: &str) -> Option<String> {
        let uri: Uri = text.parse().ok()?;
        let scheme = uri.scheme_str()?;
        let host = uri.host()?;
        let port = match scheme {
            "http" => 80,
            "https" => 443,
            _ => return None,
        };
        let is_origin = uri.path() == "/" && uri.query().is_none();
        is_origin.then(|| {
            format!(
                "{scheme}://{}:{}",
                host.to_ascii_lowercase(),
                uri.port_u16().unwrap_or(port)
            )
        })
    }

    /// Returns whether a gRPC call may be served. Browsers can make one only over TLS, where they always identify
    /// themselves.
    pub(crate) fn allows_grpc<B>(&self, request: &Request<B>, is_encrypted: bool) -> bool {
        !names_its_page(request.headers()) || self.check(request, is_encrypted).is_ok()
    }

    /// Passes an HTTP request to `serve`, unless it is refused or is a CORS preflight request.
    pub(crate) async fn serve<F, E>(
        &self,
        request: Request<Body>,
        is_encrypted: bool,
        serve: impl FnOnce(Request<Body>) -> F,
    ) -> Result<Response<Body>, E>
    where
        F: Future<Output = Result<Response<Body>, E>>,
    {
        if let Err(refused) = self.check(&request, is_encrypted) {
            return Ok(refused.respond(&request));
        }
        let reader = match self.is_open(is_encrypted) {
            true => Some(HeaderValue::from_static("*")),
            false => request
                .headers()
                .get(ORIGIN)
                .filter(|origin| self.names(origin))
                .cloned(),
        };
        let mut response = if request.method() == Method::OPTIONS {
            Response::default()
        } else {
            serve(request).await?
        };
        if let Some(reader) = reader {
            let headers = response.headers_mut();
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, reader);
            headers.insert(
                ACCESS_CONTROL_ALLOW_METHODS,
                HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"),
            );
            headers.insert(
                ACCESS_CONTROL_ALLOW_HEADERS,
                HeaderValue::from_static("accept, content-type, authorization"),
            );
            headers.append(VARY, HeaderValue::from_static("origin"));
        }
        Ok(response)
    }

    fn check<B>(&self, request: &Request<B>, is_encrypted: bool) -> Result<(), Refused> {
        // With TLS, DNS rebinding fails earlier, since the server's certificate is for another name.
        let checks_host = !is_encrypted
            && match self.host_check {
                HostCheck::Nobody => false,
                HostCheck::Browsers => is_of_browser(request),
                HostCheck::Everybody => true,
            };
        if checks_host
            && !Authority::try_from(authority(request)).is_ok_and(|named| self.knows(named.host()))
        {
            return Err(Refused::Host);
        }
        let is_allowed = !is_of_other_origin(request, is_encrypted)
            || self.is_open(is_encrypted)
            || request
                .headers()
                .get(ORIGIN)
                .is_some_and(|origin| self.names(origin));
        if is_allowed {
            Ok(())
        } else {
            Err(Refused::Origin)
        }
    }

    fn is_open(&self, is_encrypted: bool) -> bool {
        self.allows_any_origin && !(is_encrypted && self.has_client_certificates)
    }

    fn names(&self, origin: &HeaderValue) -> bool {
        origin
            .to_str()
            .ok()
            .and_then(Self::parse_origin)
            .is_some_and(|origin| self.origins.contains(&origin))
    }

    fn knows(&self, host: &str) -> bool {
        // An attacker's DNS has no say about addresses and `localhost`.
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || self
                .hosts
                .iter()
                .map(String::as_str)
                .chain(["localhost"])
                .any(|name| name.eq_ignore_ascii_case(host))
    }
}

impl Refused {
    fn respond(self, request: &Request<Body>) -> Response<Body> {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        tracing::warn!(
            origin = request.headers().get(ORIGIN).map(|origin| text(origin.as_bytes())),
            host = text(authority(request)),
            help = %self,
            "refused a request that may come from a foreign web page"
        );
        let status = match self {
            Refused::Origin => StatusCode::FORBIDDEN,
            Refused::Host => StatusCode::MISDIRECTED_REQUEST,
        };
        (
            status,
            [(X_CONTENT_TYPE_OPTIONS, "nosniff")],
            format!("{self}\n"),
        )
            .into_response()
    }
}

/// Returns the host and port by which the client calls the server.
fn authority<B>(request: &Request<B>) -> &[u8] {
    let of_uri = request
        .uri()
        .authority()
        .map(|authority| authority.as_str().as_bytes());
    of_uri
        .or_else(|| request.headers().get(HOST).map(HeaderValue::as_bytes))
        .unwrap_or_default()
}

/// Returns whether a browser says which page has caused the request. It always does, except in a GET without TLS.
fn names_its_page(headers: &HeaderMap) -> bool {
    headers.contains_key(ORIGIN) || headers.contains_key(FETCH_SITE)
}

fn is_of_browser<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    // A page can change Accept-Language, but can't remove it. Node.js sends it too, but with Sec-Fetch-Mode, which a
    // page can't set, and which a browser sends only with Sec-Fetch-Site.
    let has_language = headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key(FETCH_MODE);
    // Every browser claims to be Gecko, or like it. Some let a page replace this header, so it isn't enough.
    let is_gecko = |agent: &HeaderValue| agent.to_str().is_ok_and(|agent| agent.contains("Gecko"));
    // WebSocket libraries send Origin too. A page can't set Sec-WebSocket-Key in other requests, nor change the headers of
    // a handshake, which include Pragma (the WebSockets Standard requires the cache mode "no-store").
    let is_of_library = headers.contains_key(SEC_WEBSOCKET_KEY) && !headers.contains_key(PRAGMA);
    headers.contains_key(FETCH_SITE)
        || (headers.contains_key(ORIGIN) && !is_of_library)
        || (request.method().is_safe() && has_language)
        || headers.get(USER_AGENT).is_some_and(is_gecko)
}

fn is_of_other_origin<B>(request: &Request<B>, is_encrypted: bool) -> bool {
    let header = |name| request.headers().get(name).map(HeaderValue::as_bytes);
    match (header(FETCH_SITE), header(ORIGIN)) {
        // This is right even behind a proxy that changes the host.
        (Some(b"same-origin"), _) | (None | Some(b"none"), None) => false,
        // Without TLS, the page may still have it, through a proxy.
        (None, Some(origin)) => {
            let host = origin
                .strip_prefix(b"https://")
                .or(origin.strip_prefix(b"http://").filter(|_| !is_encrypted));
            !host.is_some_and(|host| host.eq_ignore_ascii_case(authority(request)))
        }
        // Other sites may link to the server: that changes nothing, and they don't see the response.
        (Some(_), None) => {
            !(request.method() == Method::GET && matches!(header(FETCH_DEST), Some(b"document")))
        }
        (Some(_), Some(_)) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a request that is written as its method and headers, such as `GET|host: a`.
    fn check(rules: &BrowserRules, text: &str, is_encrypted: bool) -> Result<(), Refused> {
        let mut parts = text.split('|');
        let request = Request::builder().method(parts.next().unwrap());
        let headers = parts.map(|header| header.split_once(": ").unwrap());
        let request = headers.fold(request, |request, (name, value)| {
            request.header(name, value)
        });
        rules.check(&request.body(()).unwrap(), is_encrypted)
    }

    #[test]
    fn only_the_own_origin_is_served_by_default() {
        for (request, is_served) in [
            ("POST|host: a:1", true),
            ("POST|host: a:1|origin: https://a:1", true),
            (
                "POST|host: a:1|origin: https://proxy|sec-fetch-site: same-origin",
                true,
            ),
            ("GET|host: a:1|sec-fetch-site: none", true),
            (
                "GET|host: a:1|sec-fetch-site: cross-site|sec-fetch-dest: document",
                true,
            ),
            ("POST|host: a:1|origin: http://a:1", false),
            ("POST|host: a:1|origin: https://a:2", false),
            ("POST|host: a:1|origin: https://a:1.evil", false),
            ("POST|host: a:1|origin: null", false),
            (
                "POST|host: a:1|origin: chrome-extension://a|sec-fetch-site: none",
                false,
            ),
            (
                "POST|host: a:1|sec-fetch-site: cross-site|sec-fetch-dest: document",
                false,
            ),
            (
                "GET|host: a:1|sec-fetch-site: cross-site|sec-fetch-dest: iframe",
                false,
            ),
            ("GET|host: a:1|sec-fetch-site: same-site", false),
        ] {
            let expected = if is_served {
                Ok(())
            } else {
                Err(Refused::Origin)
            };
            assert_eq!(
                check(&BrowserRules::default(), request, true),
                expected,
                "{request}"
            );
        }
    }

    #[test]
    fn only_named_origins_may_use_a_client_certificate() {
        let origins = vec!["https://b:443".to_owned()];
        let rules = BrowserRules {
            origins,
            allows_any_origin: true,
            has_client_certificates: true,
            ..<_>::default()
        };
        assert_eq!(
            check(&rules, "POST|host: localhost|origin: https://b", true),
            Ok(())
        );
        assert_eq!(
            check(&rules, "POST|host: localhost|origin: https://c", true),
            Err(Refused::Origin)
        );
        assert_eq!(
            check(&rules, "POST|host: localhost|origin: https://c", false),
            Ok(())
        );
    }

    /// CVE-2018-5702: DNS rebinding lets a web page access a local server.
    #[test]
    fn browsers_must_use_a_known_name_without_tls() {
        let rules = |host_check| BrowserRules {
            hosts: vec!["a.example".to_owned()],
            host_check,
            ..<_>::default()
        };
        for (request, is_browser) in [
            ("GET|user-agent: curl/8.5.0|accept: */*", false),
            (
                "GET|user-agent: python-requests/2.31.0|accept-encoding: gzip, deflate|connection: keep-alive",
                false,
            ),
            (
                "GET|user-agent: node|accept-language: *|sec-fetch-mode: cors",
                false,
            ),
            (
                "GET|user-agent: Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4.0",
                false,
            ),
            ("POST|user-agent: Deno/2.0.0|accept-language: *", false),
            ("GET|user-agent: node|accept-language: *", true),
            ("GET|user-agent: curl/8.5.0|accept-language: ", true),
            (
                "GET|user-agent: Mozilla/5.0 (X11; rv:128.0) Gecko/20100101 Firefox/128.0",
                true,
            ),
            ("GET|sec-fetch-site: same-origin", true),
        ] {
            let at = |host_check, host, tls| {
                check(&rules(host_check), &format!("{request}|host: {host}"), tls).is_ok()
            };
            for known in ["A.example:2379", "localhost", "10.0.0.1:2379", "[::1]:2379"] {
                assert!(
                    at(HostCheck::Everybody, known, false),
                    "{request} at {known}"
                );
            }
            for other in [
                "evil.example:2379",
                "a.example.evil",
                "127.0.0.1.evil",
                "evil.example/a.example",
                "",
            ] {
                assert_eq!(
                    at(HostCheck::Browsers, other, false),
                    !is_browser,
                    "{request} at {other}"
                );
                assert!(
                    !at(HostCheck::Everybody, other, false),
                    "{request} at {other}"
                );
                assert!(
                    at(HostCheck::Everybody, other, true) && at(HostCheck::Nobody, other, false)
                );
            }
        }
    }
}
