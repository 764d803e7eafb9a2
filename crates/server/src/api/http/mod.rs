//! The HTTP endpoints: /health, /livez and /readyz (`health.rs`), /version and /metrics. They learn the state of the
//! member through a `Probe`. The [`gateway`] adds the gRPC services as JSON, below /v3.

pub mod gateway;
mod health;
mod probe;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use http::header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{Method, StatusCode, Uri};
use stentor_node::Consistency;

pub(crate) use probe::{MemberProbe, Probe};

use crate::ops::metrics::{self, MemberMetrics};
use crate::version;

const PLAIN: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

/// State shared by the handlers.
#[derive(Clone)]
struct Context {
    probe: Arc<dyn Probe>,
    metrics: MemberMetrics,
}

/// Returns the HTTP endpoints for client and metrics ports, including those of `gateway`.
pub(crate) fn router(probe: Arc<dyn Probe>, metrics: MemberMetrics, gateway: Router) -> Router {
    Router::new()
        .route("/health", any(health))
        .route("/livez", any(checks))
        .route("/livez/{check}", any(checks))
        .route("/readyz", any(checks))
        .route("/readyz/{check}", any(checks))
        .route("/version", any(version))
        .route("/metrics", any(metrics_text))
        .fallback(|| async { not_found() })
        .with_state(Context { probe, metrics })
        .merge(gateway)
}

async fn health(State(context): State<Context>, method: Method, uri: Uri) -> Response {
    if method != Method::GET {
        return not_allowed();
    }

    let is_serializable = parameter_values(&uri, "serializable").ends_with(&["true"]);
    let consistency = Consistency::from_serializable(is_serializable);
    let excluded_alarms = parameter_values(&uri, "exclude");

    match health::health(&*context.probe, &excluded_alarms, consistency).await {
        Ok(()) => {
            context.metrics.health_success.inc();
            let body = r#"{"health":"true","reason":""}"#.to_owned();
            reply(StatusCode::OK, PLAIN, body)
        }
        Err(reason) => {
            context.metrics.health_failures.inc();
            tracing::warn!(reason, "health check failed");
            let body = serde_json::json!({ "health": "false", "reason": reason }).to_string();
            reply(StatusCode::SERVICE_UNAVAILABLE, PLAIN, body)
        }
    }
}

/// Serves /livez and /readyz, which may be followed by the name of one check.
async fn checks(State(context): State<Context>, method: Method, uri: Uri) -> Response {
    let Some(wanted) = wanted_checks(&uri) else {
        return not_found();
    };
    if method != Method::GET {
        return not_allowed();
    }

    let (passed, lines) = health::run(&*context.probe, &wanted).await;
    if !passed {
        tracing::warn!(checks = lines.trim_end(), "readiness check failed");
        return reply(StatusCode::SERVICE_UNAVAILABLE, PLAIN, lines);
    }

    let body = if parameter_values(&uri, "verbose").is_empty() {
        "ok\n".to_owned()
    } else {
        lines + "ok\n"
    };
    reply(StatusCode::OK, PLAIN, body)
}

/// Returns the checks that a request asks for, or `None` if it names an unknown check.
fn wanted_checks(uri: &Uri) -> Option<Vec<health::HealthCheck>> {
    let available = if uri.path().starts_with("/livez") {
        health::LIVE
    } else {
        health::READY
    };

    if let Some(name) = uri.path().split('/').nth(2) {
        let check = available.iter().find(|check| check.name() == name)?;
        return Some(vec![*check]);
    }

    let excluded = parameter_values(uri, "exclude");
    let wanted = available
        .iter()
        .filter(|check| !excluded.contains(&check.name()));
    Some(wanted.copied().collect())
}

/// Serves /version, on all ports.
pub(super) async fn version(method: Method) -> Response {
    if method != Method::GET {
        return not_allowed();
    }

    let body = format!(
        r#"{{"etcdserver":"{}","etcdcluster":"{cluster}.0","storage":"{}","stentor":"{}"}}"#,
        version::ETCD_VERSION,
        version::STORAGE_VERSION,
        version::STENTOR_VERSION,
        cluster = version::CLUSTER_VERSION,
    );
    reply(StatusCode::OK, JSON, body)
}

async fn metrics_text(State(context): State<Context>) -> Response {
    context.probe.measure();
    reply(
        StatusCode::OK,
        metrics::CONTENT_TYPE,
        context.metrics.text(),
    )
}

fn reply(status: StatusCode, kind: &'static str, body: String) -> Response {
    let headers = [(CONTENT_TYPE, kind), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    (status, headers, body).into_response()
}

fn not_found() -> Response {
    reply(StatusCode::NOT_FOUND, PLAIN, "404 page not found\n".into())
}

fn not_allowed() -> Response {
    let body = "Method Not Allowed\n".to_owned();
    let response = reply(StatusCode::METHOD_NOT_ALLOWED, PLAIN, body);
    ([(ALLOW, "GET")], response).into_response()
}

/// Returns all values of a query parameter. Names of checks and alarms contain no characters that need escaping.
fn parameter_values<'u>(uri: &'u Uri, wanted: &str) -> Vec<&'u str> {
    let pairs = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs
        .filter(|(name, _)| *name == wanted)
        .map(|(_, value)| value)
        .collect()
}
