//! The console: a web page that shows the keys of a store, their history, and its watchers.
//!
//! The page is a set of static files that are embedded in the binary. It gets all data from the JSON gateway of the
//! same origin, with the permissions of the logged-in user. This module knows neither the store nor the protocol.

mod files;
#[cfg(test)]
mod tests;

use std::hash::{DefaultHasher, Hasher as _};
use std::io::Read as _;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::Bytes;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use flate2::Compression;
use flate2::read::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG,
    IF_NONE_MATCH, REFERRER_POLICY, VARY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, StatusCode};

use crate::config::ConsoleConfig;

/// Content security policy, which allows only the page's own files and calls to its own origin. Trusted Types also
/// forbid building markup from strings (except for the editor's syntax highlighting), so a key can't become HTML even
/// by mistake.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Returns the endpoints of the page, at `/ui` and below, and a redirect from `/`. The page expects the JSON gateway
/// at `/v3`.
pub(crate) fn router(settings: ConsoleConfig) -> Router {
    let settings = if settings.is_writable {
        r#"{"is_writable":true}"#
    } else {
        r#"{"is_writable":false}"#
    };

    // The redirect is relative, so that it also works behind a proxy that adds a path.
    let redirect = get(|| async { Redirect::temporary("ui/") });
    let mut router = Router::new()
        .route("/", redirect.clone())
        .route("/ui", redirect);

    let generated = [("settings.json", settings.as_bytes())];
    for &(name, content) in files::FILES.iter().chain(&generated) {
        let path = if name == "index.html" { "" } else { name };
        let file = Arc::new(ConsoleFile {
            name,
            content,
            compressed: OnceLock::new(),
        });
        let handler = get(|request: HeaderMap| async move { file.respond(&request) });
        router = router.route(&format!("/ui/{path}"), handler);
    }
    router
}

struct ConsoleFile {
    name: &'static str,
    content: &'static [u8],
    /// The gzipped content. It is computed on the first request, so that it doesn't delay startup, and cached because
    /// anybody can request files without logging in.
    compressed: OnceLock<Option<Bytes>>,
}

impl ConsoleFile {
    fn respond(&self, request: &HeaderMap) -> Response {
        let compressed = if accepts_gzip(request) {
            self.compressed.get_or_init(|| gzip(self.content))
        } else {
            &None
        };
        let body = compressed.clone().unwrap_or(self.content.into());
        let tag = entity_tag(&body);

        let headers = [
            (CONTENT_TYPE, files::content_type(self.name)),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            // With `no-referrer`, a browser may send `Origin: null`, which the server refuses.
            (REFERRER_POLICY, "same-origin"),
            // Browsers must revalidate on each use, so that they don't mix the files of two versions after an upgrade.
            (CACHE_CONTROL, "no-cache"),
            (ETAG, &tag),
            (VARY, "accept-encoding"),
        ];
        if is_cached(request, &tag) {
            return (StatusCode::NOT_MODIFIED, headers).into_response();
        }

        let encoding = compressed.is_some().then_some([(CONTENT_ENCODING, "gzip")]);
        (headers, encoding, body).into_response()
    }
}

/// Returns the ETag of a body. Pass the body after compression, since each encoding needs its own tag (RFC 9110,
/// section 8.8.3.3).
fn entity_tag(body: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(body);
    format!("\"{:016x}\"", hasher.finish())
}

/// Returns whether the browser already has the body with this tag.
fn is_cached(request: &HeaderMap, tag: &str) -> bool {
    let Some(tags) = request.get(IF_NONE_MATCH) else {
        return false;
    };
    // The header is a list, and a proxy that compresses may have marked the tag as weak.
    tags.to_str().is_ok_and(|tags| tags.contains(tag))
}

/// Returns whether a request lists gzip, with a weight other than 0 (RFC 9110, section 12.5.3).
fn accepts_gzip(request: &HeaderMap) -> bool {
    let list = request
        .get(ACCEPT_ENCODING)
        .and_then(|list| list.to_str().ok())
        .unwrap_or_default();

    list.to_lowercase().replace(' ', "").split(',').any(|item| {
        let (coding, weight) = item.split_once(";q=").unwrap_or((item, "1"));
        coding == "gzip" && weight.parse() != Ok(0.0)
    })
}

fn gzip(content: &[u8]) -> Option<Bytes> {
    let mut compressed = Vec::new();
    GzEncoder::new(content, Compression::default())
        .read_to_end(&mut compressed)
        .ok()?;
    Some(compressed.into())
}
