//! The console: a web page that shows the keys of a store, their history, and its watchers.
//!
//! The page is a set of static files, which are part of this crate. It gets all data from the JSON gateway of the same
//! origin, with the permissions of whoever has logged in. The crate therefore knows neither the store nor the protocol.
//!
//! ```
//! use stentor_console::Settings;
//!
//! # let gateway = axum::Router::new();
//! let app = gateway.merge(stentor_console::router(Settings { is_writable: false }));
//! ```

mod files;
#[cfg(test)]
mod tests;

use std::hash::{DefaultHasher, Hasher as _};

use axum::Router;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{MethodRouter, get};
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, StatusCode};

/// Allows only the page's own files and calls to its own origin. Trusted Types also forbid building markup from strings,
/// apart from the editor's colours, so a key can't become HTML even by mistake.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Settings of the page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Offers to edit, delete and restore keys. This only prevents accidents: the gateway accepts writes either way, and
    /// only permissions protect data.
    pub is_writable: bool,
}

/// Returns the endpoints of the page, at `/ui` and below. The page expects the JSON gateway at `/v3`.
pub fn router(settings: Settings) -> Router {
    let settings = if settings.is_writable { r#"{"is_writable":true}"# } else { r#"{"is_writable":false}"# };
    // The redirect is relative, so that it also works behind a proxy that adds a path.
    let mut router = Router::new().route("/ui", get(|| async { Redirect::temporary("ui/") }));
    for &(name, content) in files::FILES.iter().chain(&[("settings.json", settings.as_bytes())]) {
        let path = if name == "index.html" { "" } else { name };
        router = router.route(&format!("/ui/{path}"), serve(name, content));
    }
    router
}

fn serve(name: &'static str, content: &'static [u8]) -> MethodRouter {
    get(move |request: HeaderMap| async move { respond(name, content, &request) })
}

fn respond(name: &str, content: &'static [u8], request: &HeaderMap) -> Response {
    let mut hasher = DefaultHasher::new();
    hasher.write(content);
    let tag = format!("\"{:016x}\"", hasher.finish());
    let headers = [
        (CONTENT_TYPE, files::content_type(name)),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-referrer`, a browser may send `Origin: null`, which the server refuses.
        (REFERRER_POLICY, "same-origin"),
        // Browsers must ask each time, so that they don't mix the files of two versions after an upgrade.
        (CACHE_CONTROL, "no-cache"),
        (ETAG, &tag),
    ];
    // The header is a list, and a proxy that compresses may have marked the tag as weak.
    let is_cached = request.get(IF_NONE_MATCH).and_then(|tags| tags.to_str().ok()).is_some_and(|t| t.contains(&tag));
    if is_cached { (StatusCode::NOT_MODIFIED, headers).into_response() } else { (headers, content).into_response() }
}
