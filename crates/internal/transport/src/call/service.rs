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
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::rt::Executor as _;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tower::Service;

use crate::browsers::BrowserRules;
use crate::budget::MemoryAccount;
use crate::call::ahead::read_ahead;
use crate::call::interceptor::{CallInfo, Interceptor};
use crate::call::local::LocalGrpc;
use crate::call::messages::Messages;
use crate::call::request::{JSON_FACTOR, Received, RequestBody, head_bytes, read_http};
use crate::call::response::{EndConditions, Pace, ResponseBody};
use crate::call::status;
use crate::client::ClientId;
use crate::connection::requests::Begun;
use crate::metrics::{Call, MethodKind, Metrics};
use crate::state::{ConnectionState, OpenStream};

const GRPC: &str = "application/grpc";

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
    pub(crate) max_message_bytes: usize,
    /// Tasks of the server, which end before it does.
    pub(crate) tasks: TaskTracker,
}

/// Answers the requests of one connection.
#[derive(Clone)]
pub(crate) struct ConnectionService {
    shared: Arc<Shared>,
    state: Arc<ConnectionState>,
    client: Client,
    begun: Begun,
}

/// The way by which a gRPC call has arrived.
pub(crate) enum Entrance {
    /// A connection. The executor runs futures in the connection's task.
    Connection(Begun),
    /// An HTTP handler, which has charged what it hasn't passed on yet.
    Local,
}

/// Information about a client, which becomes part of its requests' extensions.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    id: ClientId,
    certificate: Option<CertificateName>,
}

impl Client {
    fn describe(&self, extensions: &mut Extensions) {
        extensions.insert(self.id);
        if let Some(certificate) = &self.certificate {
            extensions.insert(certificate.clone());
        }
    }
}

impl ConnectionService {
    pub(crate) fn new(shared: Arc<Shared>, id: ClientId, certificate: Option<String>, account: MemoryAccount) -> Self {
        let certificate = certificate.map(|name| CertificateName(name.into()));
        let client = Client { id, certificate };
        ConnectionService { shared, state: Arc::new(ConnectionState::new(account)), client, begun: Begun::default() }
    }

    /// Returns the executor for the requests of the connection.
    pub(crate) fn begun(&self) -> &Begun {
        &self.begun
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
            let entrance = Entrance::Connection(self.begun.clone());
            Box::pin(answer_grpc(Arc::clone(&self.shared), request, self.client.clone(), open, entrance))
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
    let (parts, body) = request.into_parts();
    let mut charge = open.account().for_request();
    charge.set(head_bytes(&parts));
    let limit = shared.max_message_bytes.saturating_mul(JSON_FACTOR);
    let body = match read_http(body, limit, &mut charge).await {
        Ok(whole) => Body::from(whole),
        // The handler knows the format in which its clients expect errors.
        Err(status) => {
            charge.set(head_bytes(&parts));
            Body::from_stream(futures::stream::iter([Err::<Bytes, _>(status)]))
        }
    };
    let mut request = Request::from_parts(parts, body);
    request.extensions_mut().insert(open.account().clone());
    request.extensions_mut().insert(LocalGrpc::new(shared.clone(), open.connection().clone(), client.clone()));
    client.describe(request.extensions_mut());
    let serve = |request| shared.app.http.clone().call(request);
    let response = shared.app.browsers.answer(request, shared.is_encrypted, serve).await?;
    let pace = if response.body().size_hint().exact().is_some() { Pace::Whole } else { Pace::Stream };
    Ok(response.map(|body| ResponseBody::new(body, None, EndConditions::default(), pace, [Some(charge), None], open)))
}

pub(crate) async fn answer_grpc<B>(
    shared: Arc<Shared>,
    request: Request<B>,
    client: Client,
    open: OpenStream,
    entrance: Entrance,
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

    let pace = match (kind.is_some_and(MethodKind::server_streams), &entrance) {
        (false, _) => Pace::Whole,
        (true, Entrance::Connection(_)) => Pace::Stream,
        (true, Entrance::Local) => Pace::LocalStream,
    };
    let account = open.account();
    let (mut head, mut message) = (account.for_request(), None);
    let (mut parts, body) = request.into_parts();
    client.describe(&mut parts.extensions);
    if kind == Some(MethodKind::ServerStream) {
        parts.extensions.insert(account.clone());
    }
    let messages = Messages::new(shared.max_message_bytes, account.for_request(), &mut parts.headers);
    let answered = {
        let answer = pin!(async {
            if let Err(refusal) = head.try_set(head_bytes(&parts)) {
                return Ok((refusal.into_http(), None));
            }
            // Requests are read before anything else may wait, since bytes that stay in the HTTP/2 library can't be charged.
            let body = match entrance {
                _ if kind.is_some_and(|kind| !kind.client_streams()) => {
                    match RequestBody::new(body, received, messages).single().await {
                        Ok((bytes, charge)) => {
                            message = Some(charge);
                            Body::from(bytes)
                        }
                        Err(refusal) => return Ok((refusal.into_http(), None)),
                    }
                }
                Entrance::Connection(begun) => {
                    let (body, reading) = read_ahead(Body::new(body), account.for_request());
                    begun.execute(reading);
                    Body::new(RequestBody::new(body, received, messages))
                }
                Entrance::Local => Body::new(RequestBody::new(body, received, messages)),
            };
            if pace == Pace::Whole && account.must_wait() {
                account.room().await;
            }
            let mut request = Request::from_parts(parts, body);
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
        within(answer, &mut deadline).await
    };
    let (mut response, interruption) = match answered {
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
    let idle = response.extensions_mut().remove();
    Ok(response.map(|body| ResponseBody::new(body, grpc, ends, pace, [Some(head), message], open).with_idle(idle)))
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
