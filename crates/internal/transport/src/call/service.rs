//! Routes the requests of a connection to the services.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::body::Body;
use axum::{BoxError, Router};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Extensions, HeaderValue, Request, Response, Version};
use hyper::body::Incoming;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tower::Service;

use crate::browsers::BrowserRules;
use crate::call::body::{EndConditions, Received, RequestBody, ResponseBody};
use crate::call::interceptor::{CallInfo, Interceptor};
use crate::call::local::LocalGrpc;
use crate::call::messages::{MessageLimits, Messages};
use crate::call::status;
use crate::client::ClientId;
use crate::metrics::{Call, MethodKind, Metrics};
use crate::state::{ConnectionState, OpenStream};

const GRPC: &str = "application/grpc";

/// Marks requests that arrived over TLS, as an extension of the request.
#[derive(Clone, Copy, Debug)]
pub struct Encrypted;

/// Common name of the client's verified certificate, as an extension of the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateName(pub Arc<str>);

/// Services of a listener: gRPC, recognized by its content type, and HTTP.
#[derive(Clone, Debug)]
pub struct App {
    grpc: Router,
    http: Router,
    interceptor: Option<Interceptor>,
    /// False if only HTTP handlers may call the gRPC services, through [`LocalGrpc`].
    serves_grpc: bool,
    browsers: BrowserRules,
}

impl App {
    /// Creates an app that serves gRPC and HTTP on the same port.
    pub fn new(grpc: Routes, http: Router) -> App {
        App { grpc: grpc_router(grpc), ..App::http_only(http) }
    }

    /// Creates an app that serves only gRPC.
    pub fn grpc_only(grpc: Routes) -> App {
        App::new(grpc, Router::new())
    }

    /// Creates an app that serves only HTTP.
    pub fn http_only(http: Router) -> App {
        App { grpc: Router::new(), http, interceptor: None, serves_grpc: true, browsers: BrowserRules::default() }
    }

    /// Refuses gRPC requests of clients. HTTP handlers can still call the services through [`LocalGrpc`].
    pub fn with_local_grpc_only(self) -> App {
        App { serves_grpc: false, ..self }
    }

    /// Serves the web pages that these rules allow.
    pub fn with_browser_rules(self, browsers: BrowserRules) -> App {
        App { browsers, ..self }
    }

    /// Calls `interceptor` before each gRPC call.
    pub fn with_interceptor(self, interceptor: Interceptor) -> App {
        App { interceptor: Some(interceptor), ..self }
    }

    /// Creates an app with a handler in place of the gRPC services.
    #[cfg(test)]
    pub(crate) fn raw(grpc: Router) -> App {
        App { grpc, ..App::http_only(Router::new()) }
    }
}

fn grpc_router(routes: Routes) -> Router {
    routes.into_axum_router().fallback(|request: Request<Body>| async move {
        let service = request.uri().path().trim_start_matches('/').rsplit_once('/').map_or("", |(service, _)| service);
        tonic::Status::unimplemented(format!("unknown service {service}")).into_http::<Body>()
    })
}

/// State shared by the connections of a listener.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) app: App,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) stop: CancellationToken,
    pub(crate) slow_call: Duration,
    pub(crate) waiting_calls: &'static [&'static str],
    pub(crate) is_encrypted: bool,
    /// `None` if the size of messages is unlimited; see
    /// [`Settings::max_message_bytes`](crate::Settings::max_message_bytes).
    pub(crate) messages: Option<MessageLimits>,
    /// Tasks of the server, which end before it does.
    pub(crate) tasks: TaskTracker,
    /// Aborts these tasks.
    pub(crate) kill: CancellationToken,
}

/// Answers the requests of one connection.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionService {
    shared: Arc<Shared>,
    state: Arc<ConnectionState>,
    client: Client,
}

/// Information about a client, which becomes part of its requests' extensions.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    id: ClientId,
    certificate: Option<CertificateName>,
    is_encrypted: bool,
}

impl Client {
    fn describe(&self, extensions: &mut Extensions) {
        extensions.insert(self.id);
        if self.is_encrypted {
            extensions.insert(Encrypted);
        }
        if let Some(certificate) = &self.certificate {
            extensions.insert(certificate.clone());
        }
    }
}

impl ConnectionService {
    pub(crate) fn new(shared: Arc<Shared>, id: ClientId, certificate: Option<String>) -> Self {
        let certificate = certificate.map(|name| CertificateName(name.into()));
        let client = Client { id, certificate, is_encrypted: shared.is_encrypted };
        ConnectionService { shared, state: Arc::default(), client }
    }

    pub(crate) fn state(&self) -> &Arc<ConnectionState> {
        &self.state
    }
}

type Answer = Result<Response<ResponseBody>, Infallible>;

impl hyper::service::Service<Request<Incoming>> for ConnectionService {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Answer> + Send>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        self.state.set_established();
        let open = OpenStream::new(&self.state);
        let Shared { app, is_encrypted, .. } = &*self.shared;
        // A call of a foreign web page is refused like its other requests.
        if app.serves_grpc && is_grpc(&request) && app.browsers.allows_grpc(&request, *is_encrypted) {
            Box::pin(answer_grpc(Arc::clone(&self.shared), request, self.client.clone(), open))
        } else {
            Box::pin(answer_http(Arc::clone(&self.shared), request, self.client.clone(), open))
        }
    }
}

/// Returns whether a request is a gRPC call. gRPC requires HTTP/2.
fn is_grpc(request: &Request<Incoming>) -> bool {
    if request.version() != Version::HTTP_2 {
        return false;
    }
    let kind = request.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    kind.is_some_and(|kind| kind.starts_with(GRPC.as_bytes()))
}

async fn answer_http(shared: Arc<Shared>, request: Request<Incoming>, client: Client, open: OpenStream) -> Answer {
    let mut request = request.map(|body| Body::new(RequestBody::http(body)));
    request.extensions_mut().insert(LocalGrpc::new(shared.clone(), open.connection().clone(), client.clone()));
    client.describe(request.extensions_mut());
    let serve = |request| shared.app.http.clone().call(request);
    let response = shared.app.browsers.answer(request, shared.is_encrypted, serve).await?;
    let unsent = &shared.metrics.unsent_answer_bytes;
    Ok(response.map(|body| ResponseBody::new(body, None, EndConditions::default(), unsent, open)))
}

pub(crate) async fn answer_grpc<B>(
    shared: Arc<Shared>,
    mut request: Request<B>,
    client: Client,
    open: OpenStream,
) -> Answer
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    let method = shared.metrics.grpc.method(request.uri().path()).cloned();
    let kind = method.as_ref().map(|method| method.kind);
    let call = method.as_ref().map(Call::start);
    let received = method.zip(call.as_ref()).map(|(method, call)| Received {
        method,
        bytes: shared.metrics.received_bytes.clone(),
        client_left: call.client_left(),
    });
    let mut grpc = call.map(|call| (call, shared.metrics.sent_bytes.clone()));
    let mut deadline = status::timeout(request.headers()).map(|time| Box::pin(sleep(time)));
    let path = request.uri().path();
    let may_be_slow = kind == Some(MethodKind::Unary) && !shared.waiting_calls.contains(&path);
    let path = may_be_slow.then(|| path.to_owned());
    let begun = Instant::now();

    let is_stream = shared.messages.is_none() || kind.is_some_and(MethodKind::client_streams);
    let limits = shared.messages.clone();
    let messages = limits.map(|limits| Messages::new(limits, open.connection().clone(), request.headers_mut()));
    let mut request = request.map(|body| Body::new(RequestBody::grpc(body, received, messages, is_stream)));
    client.describe(request.extensions_mut());
    let answer = pin!(async {
        let mut interruption = None;
        if let Some(interceptor) = &shared.app.interceptor {
            let (parts, body) = request.into_parts();
            let Parts { uri, headers, extensions, .. } = &parts;
            let info = CallInfo { path: uri.path(), kind, headers, extensions };
            let admitted = match interceptor.intercept(info).await {
                Ok(admitted) => admitted,
                Err(refusal) => return Ok((refusal.into_http(), None)),
            };
            interruption = admitted.interruption;
            request = Request::from_parts(parts, body);
            request.extensions_mut().extend(admitted.extensions);
        }
        let response = shared.app.grpc.clone().call(request).await?;
        Ok::<_, Infallible>((response, interruption))
    });
    let (mut response, interruption) = match within(answer, &mut deadline).await {
        Some(answered) => answered?,
        None => (deadline_response(), None),
    };
    let code = status::settle(response.headers_mut());
    if let (Some((call, _)), Some(code)) = (&mut grpc, code) {
        call.set_code(code);
    }
    if let Some(path) = path {
        warn_if_slow(&path, begun.elapsed(), shared.slow_call, client.id);
    }
    let stop = kind.is_some_and(MethodKind::server_streams).then(|| Box::pin(shared.stop.clone().cancelled_owned()));
    let ends = EndConditions { deadline, stop, interruption, ..EndConditions::default() };
    Ok(response.map(|body| ResponseBody::new(body, grpc, ends, &shared.metrics.unsent_answer_bytes, open)))
}

/// Returns the result of `future`, or `None` if the deadline expires first.
async fn within<F: Future>(mut future: Pin<&mut F>, deadline: &mut Option<Pin<Box<Sleep>>>) -> Option<F::Output> {
    std::future::poll_fn(|cx| {
        if let Poll::Ready(output) = future.as_mut().poll(cx) {
            return Poll::Ready(Some(output));
        }
        match deadline {
            Some(due) => due.as_mut().poll(cx).map(|()| None),
            None => Poll::Pending,
        }
    })
    .await
}

fn deadline_response() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
    let (code, message) = status::DEADLINE;
    status::write(response.headers_mut(), code, message);
    response
}

fn warn_if_slow(path: &str, took: Duration, limit: Duration, client: ClientId) {
    if took > limit && !limit.is_zero() {
        tracing::warn!(
            method = path,
            took_ms = took.as_millis() as u64,
            expected_ms = limit.as_millis() as u64,
            remote = %client.peer(),
            "call took longer than expected"
        );
    }
}
