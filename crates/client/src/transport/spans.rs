//! Tracing spans. Their names and fields are listed in the documentation of the crate.
//!
//! Each field is recorded only once, since subscribers print a field again each time it is recorded.

use tracing::Span;
use tracing::field::{Empty, display};

use crate::{Endpoint, KeyRange, Revision};

/// Creates the span of a unary call with all its attempts. `request` is the path of a type.
pub(crate) fn call(request: &'static str) -> Span {
    tracing::debug_span!(target: "stentor_client", "call", request = without_module(request), endpoint = Empty, tries = Empty)
}

fn without_module(path: &str) -> &str {
    path.rsplit_once("::").map_or(path, |(_, name)| name)
}

/// Records the end of a call with the endpoint of its last attempt.
pub(crate) fn called(span: &Span, endpoint: &Endpoint, tries: u32) {
    span.record("endpoint", display(endpoint))
        .record("tries", tries);
}

/// Creates the span of an attempt to connect. It has no parent, since it may outlast the call that started it.
pub(crate) fn dial(endpoint: &Endpoint) -> Span {
    let span = tracing::debug_span!(target: "stentor_client", parent: None, "dial", %endpoint);
    span.follows_from(Span::current());
    span
}

/// Creates the span of a watch, from its start to its end.
pub(crate) fn watch(range: &KeyRange) -> Span {
    tracing::debug_span!(target: "stentor_client", "watch", ?range)
}

/// Records that the server has created the watcher, starting at this revision.
pub(crate) fn served(span: &Span, id: i64, endpoint: &Endpoint, from: Option<Revision>) {
    let from = from.map(Revision::get);
    span.in_scope(
        || tracing::debug!(target: "stentor_client", id, %endpoint, from, "the watch is served"),
    );
}

/// Records that the watch is interrupted.
pub(crate) fn interrupted(span: &Span, why: &dyn std::fmt::Debug) {
    span.in_scope(|| tracing::debug!(target: "stentor_client", ?why, "the watch is interrupted"));
}

/// Records that the watch ended with an error.
pub(crate) fn failed(span: &Span, error: &crate::Error) {
    span.in_scope(|| tracing::debug!(target: "stentor_client", error = format_args!("{error:#}"), "the watch ends"));
}
