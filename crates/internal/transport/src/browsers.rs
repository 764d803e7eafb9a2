//! Keeps web pages from using the server through a visitor's browser.
//!
//! Every page that a browser shows can use the browser's network access and client certificate. A page of another
//! origin is recognized by headers that it can't change. A page that points its own host name at the server (DNS
//! rebinding) has the same origin, and is recognized by that host name.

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

/// Determines which web pages may use a listener. By default, only the server's own pages may, at an IP address or
/// `localhost`.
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
    /// Only browsers are checked. Other clients may use any name, such as that of a load balancer.
    #[default]
    Browsers,
    /// All requests are checked, except gRPC calls that don't come from a browser.
    Everybody,
}

/// Reason why a request is not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum BrowserRefusal {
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
        let default_port = match scheme {
            "http" => 80,
            "https" => 443,
            _ => return None,
        };
        if uri.path() != "/" || uri.query().is_some() {
            return None;
        }

        let host = host.to_ascii_lowercase();
        let port = uri.port_u16().unwrap_or(default_port);
        Some(format!("{scheme}://{host}:{port}"))
    }

    /// Returns whether a gRPC call may be served. Browsers can make one only over TLS, where they always identify
    /// themselves.
    pub(crate) fn allows_grpc<B>(&self, request: &Request<B>, is_encrypted: bool) -> bool {
        !has_origin_headers(request.headers())
            || self.check_host_and_origin(request, is_encrypted).is_ok()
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
        if let Err(refused) = self.check_host_and_origin(&request, is_encrypted) {
            return Ok(refused.respond(&request));
        }

        let allowed_origin = if self.is_open_to_all(is_encrypted) {
            Some(HeaderValue::from_static("*"))
        } else {
            self.listed_origin(request.headers()).cloned()
        };

        let mut response = if request.method() == Method::OPTIONS {
            Response::default()
        } else {
            serve(request).await?
        };

        if let Some(origin) = allowed_origin {
            add_cors_headers(response.headers_mut(), origin);
        }
        Ok(response)
    }

    fn check_host_and_origin<B>(
        &self,
        request: &Request<B>,
        is_encrypted: bool,
    ) -> Result<(), BrowserRefusal> {
        // With TLS, DNS rebinding fails earlier, since the server's certificate is for another name.
        if !is_encrypted && self.checks_host_of(request) && !self.has_known_host(request) {
            return Err(BrowserRefusal::Host);
        }

        if is_cross_origin(request, is_encrypted)
            && !self.is_open_to_all(is_encrypted)
            && self.listed_origin(request.headers()).is_none()
        {
            return Err(BrowserRefusal::Origin);
        }
        Ok(())
    }

    fn checks_host_of<B>(&self, request: &Request<B>) -> bool {
        match self.host_check {
            HostCheck::Nobody => false,
            HostCheck::Browsers => is_from_browser(request),
            HostCheck::Everybody => true,
        }
    }

    fn has_known_host<B>(&self, request: &Request<B>) -> bool {
        let Ok(authority) = Authority::try_from(authority(request)) else {
            return false;
        };
        let host = authority.host();

        // IP addresses and `localhost` don't go through DNS, so an attacker can't rebind them.
        let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        is_address
            || host.eq_ignore_ascii_case("localhost")
            || self
                .hosts
                .iter()
                .any(|name| name.eq_ignore_ascii_case(host))
    }

    fn is_open_to_all(&self, is_encrypted: bool) -> bool {
        self.allows_any_origin && !(is_encrypted && self.has_client_certificates)
    }

    /// Returns the `Origin` header if it names one of [`BrowserRules::origins`].
    fn listed_origin<'h>(&self, headers: &'h HeaderMap) -> Option<&'h HeaderValue> {
        let header = headers.get(ORIGIN)?;
        let origin = Self::parse_origin(header.to_str().ok()?)?;
        self.origins.contains(&origin).then_some(header)
    }
}

/// Lets the pages of `origin` read a response.
fn add_cors_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(
        ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"),
    );
    headers.insert(
        ACCESS_CONTROL_ALLOW_HEADERS,
        HeaderValue::from_static("accept, content-type, authorization, last-event-id"),
    );
    headers.append(VARY, HeaderValue::from_static("origin"));
}

impl BrowserRefusal {
    fn respond(self, request: &Request<Body>) -> Response<Body> {
        let origin = header(request, ORIGIN).map(String::from_utf8_lossy);
        let host = String::from_utf8_lossy(authority(request));
        tracing::warn!(
            origin = origin.as_deref(),
            host = &*host,
            help = %self,
            "refused a request that may come from a foreign web page"
        );

        let status = match self {
            BrowserRefusal::Origin => StatusCode::FORBIDDEN,
            BrowserRefusal::Host => StatusCode::MISDIRECTED_REQUEST,
        };
        let headers = [(X_CONTENT_TYPE_OPTIONS, "nosniff")];
        (status, headers, format!("{self}\n")).into_response()
    }
}

/// Returns the host and port by which the client calls the server.
fn authority<B>(request: &Request<B>) -> &[u8] {
    match request.uri().authority() {
        Some(authority) => authority.as_str().as_bytes(),
        None => header(request, HOST).unwrap_or_default(),
    }
}

fn header<B>(request: &Request<B>, name: HeaderName) -> Option<&[u8]> {
    request.headers().get(name).map(HeaderValue::as_bytes)
}

/// Returns whether the request says which page caused it. Browsers always do, except in a GET without TLS.
fn has_origin_headers(headers: &HeaderMap) -> bool {
    headers.contains_key(ORIGIN) || headers.contains_key(FETCH_SITE)
}

fn is_from_browser<B>(request: &Request<B>) -> bool {
    let headers = request.headers();

    // Browsers send Accept-Language, and a page can't remove it. Node.js sends it too, but together with
    // Sec-Fetch-Mode. A page can't fake that: browsers send Sec-Fetch-Mode only with Sec-Fetch-Site, which is checked
    // below.
    let has_browser_language =
        headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key(FETCH_MODE);

    // WebSocket libraries send Origin too, but lack the Pragma that browsers add to the handshake (the WebSockets
    // Standard requires the cache mode "no-store"). A page can't fake that: it can neither change the headers of a
    // handshake, nor set Sec-WebSocket-Key in other requests.
    let is_websocket_library =
        headers.contains_key(SEC_WEBSOCKET_KEY) && !headers.contains_key(PRAGMA);

    headers.contains_key(FETCH_SITE)
        || (headers.contains_key(ORIGIN) && !is_websocket_library)
        || (request.method().is_safe() && has_browser_language)
        || headers.get(USER_AGENT).is_some_and(is_gecko)
}

/// Returns whether the user agent mentions Gecko, as that of every browser does. That alone doesn't detect all
/// browsers, since some let a page replace the user agent.
fn is_gecko(user_agent: &HeaderValue) -> bool {
    user_agent
        .to_str()
        .is_ok_and(|agent| agent.contains("Gecko"))
}

fn is_cross_origin<B>(request: &Request<B>, is_encrypted: bool) -> bool {
    match (header(request, FETCH_SITE), header(request, ORIGIN)) {
        // Trust Sec-Fetch-Site, which is correct even behind a proxy that changes the host.
        (Some(b"same-origin"), _) | (None | Some(b"none"), None) => false,
        (None, Some(origin)) => !is_own_origin(origin, authority(request), is_encrypted),
        // Other sites may link to the server: that changes nothing, and they don't see the response.
        (Some(_), None) => {
            let is_link = request.method() == Method::GET
                && matches!(header(request, FETCH_DEST), Some(b"document"));
            !is_link
        }
        (Some(_), Some(_)) => true,
    }
}

fn is_own_origin(origin: &[u8], authority: &[u8], is_encrypted: bool) -> bool {
    // An https page may cause an unencrypted request, if a proxy terminates TLS.
    if let Some(host) = origin.strip_prefix(b"https://") {
        return host.eq_ignore_ascii_case(authority);
    }

    match origin.strip_prefix(b"http://") {
        Some(host) if !is_encrypted => host.eq_ignore_ascii_case(authority),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a request that is written as its method and headers, such as `GET|host: a`.
    fn check_host_and_origin(
        rules: &BrowserRules,
        text: &str,
        is_encrypted: bool,
    ) -> Result<(), BrowserRefusal> {
        let mut parts = text.split('|');
        let mut request = Request::builder().method(parts.next().unwrap());
        for header in parts {
            let (name, value) = header.split_once(": ").unwrap();
            request = request.header(name, value);
        }

        rules.check_host_and_origin(&request.body(()).unwrap(), is_encrypted)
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
                Err(BrowserRefusal::Origin)
            };
            assert_eq!(
                check_host_and_origin(&BrowserRules::default(), request, true),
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
            check_host_and_origin(&rules, "POST|host: localhost|origin: https://b", true),
            Ok(())
        );
        assert_eq!(
            check_host_and_origin(&rules, "POST|host: localhost|origin: https://c", true),
            Err(BrowserRefusal::Origin)
        );
        assert_eq!(
            check_host_and_origin(&rules, "POST|host: localhost|origin: https://c", false),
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
                check_host_and_origin(&rules(host_check), &format!("{request}|host: {host}"), tls)
                    .is_ok()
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
