//! The console: a web page that shows the keys of a store, their history, and its watchers.
//!
//! The page is a set of static files, which are part of the program. It gets all data from the JSON gateway of the same
//! origin, with the permissions of whoever has logged in. This module knows neither the store nor the protocol.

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

/// Allows only the page's own files and calls to its own origin. Trusted Types also forbid building markup from
/// strings, apart from the editor's colours, so a key can't become HTML even by mistake.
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
    for &(name, content) in files::FILES
        .iter()
        .chain(&[("settings.json", settings.as_bytes())])
    {
        let path = if name == "index.html" { "" } else { name };
        let file = Arc::new(File {
            name,
            content,
            compressed: OnceLock::new(),
        });
        router = router.route(
            &format!("/ui/{path}"),
            get(|request: HeaderMap| async move { file.respond(&request) }),
        );
    }
    router
}

struct File {
    name: &'static str,
    content: &'static [u8],
    /// Made for the first request, so that it delays no start. Kept, since requests for files need no login.
    compressed: OnceLock<Option<Bytes>>,
}

impl File {
    fn respond(&self, request: &HeaderMap) -> Response {
        let compressed = if accepts_gzip(request) {
            self.compressed.get_or_init(|| gzip(self.content))
        } else {
            &None
        };
        let body = compressed.clone().unwrap_or(self.content.into());
        // Each encoding needs its own tag (RFC 9110, section 8.8.3.3).
        let mut hasher = DefaultHasher::new();
        hasher.write(&body);
        let tag = format!("\"{:016x}\"", hasher.finish());
        let headers = [
            (CONTENT_TYPE, files::content_type(self.name)),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            // With `no-referrer`, a browser may send `Origin: null`, which the server refuses.
            (REFERRER_POLICY, "same-origin"),
            // Browsers must ask each time, so that they don't mix the files of two versions after an upgrade.
            (CACHE_CONTROL, "no-cache"),
            (ETAG, &tag),
            (VARY, "accept-encoding"),
        ];
        // The header is a list, and a proxy that compresses may have marked the tag as weak.
        if request
            .get(IF_NONE_MATCH)
            .and_then(|tags| tags.to_str().ok())
            .is_some_and(|tags| tags.contains(&tag))
        {
            return (StatusCode::NOT_MODIFIED, headers).into_response();
        }
        (
            headers,
            compressed.is_some().then_some([(CONTENT_ENCODING, "gzip")]),
            body,
        )
            .into_response()
    }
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
