//! Routes the requests of a connection to the services.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::{BoxError, Router};
use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Extensions, HeaderMap, HeaderValue, Request, Response, Version};
use http_body::Body as _;
use stentor_proto::grpc::framing::PREFIX_BYTES;
use tokio::time::{Instant, sleep};
use tonic::service::Routes;
use tower::Service;

use crate::budget::Priority;
use crate::call::ahead::read_ahead;
use crate::call::intake::Intake;
use crate::call::local::LocalGrpc;
use crate::call::messages::Messages;
use crate::call::request::{RequestBody, read_http};
use crate::call::response::{EndConditions, Pace, ResponseBody};
use crate::call::status;
use crate::connection::requests::RequestExecutor;
use crate::metrics::Call;
use crate::server::ServerState;
use crate::state::{ConnectionState, OpenStream};
use crate::timeline::{self, Observer, Step, Tracer};
use crate::{Admitted, BrowserRules, CallInfo, ClientId, Interceptor, JSON_FACTOR, MethodKind};

const GRPC: &str = "application/grpc";

/// Common name of the client's verified certificate, as an extension of the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateName(pub Arc<str>);

/// Services of a listener: gRPC, recognized by its content type, and HTTP.
#[derive(Clone, Debug)]
pub struct App {
    pub(crate) grpc: Router,
    http: Router,
    interceptor: Option<Interceptor>,
    tracer: Option<Arc<dyn Tracer>>,
    /// False if only HTTP handlers may call the gRPC services, through [`LocalGrpc`].
    serves_grpc: bool,
    browsers: BrowserRules,
}

impl App {
    /// Creates an app that serves gRPC and HTTP on the same port.
    pub fn new(grpc: Routes, http: Router) -> App {
        App {
            grpc: grpc_router(grpc),
            ..App::http_only(http)
        }
    }

    /// Creates an app that serves only HTTP.
    pub fn http_only(http: Router) -> App {
        App {
            grpc: Router::new(),
            http,
            interceptor: None,
            tracer: None,
            serves_grpc: true,
            browsers: BrowserRules::default(),
        }
    }

    /// Refuses gRPC requests of clients. HTTP handlers can still call the services through [`LocalGrpc`].
    pub fn with_local_grpc_only(self) -> App {
        App {
            serves_grpc: false,
            ..self
        }
    }

    /// Serves the web pages that these rules allow.
    pub fn with_browser_rules(self, browsers: BrowserRules) -> App {
        App { browsers, ..self }
    }

    /// Lets `tracer` sample the gRPC calls.
    pub fn with_tracer(self, tracer: Option<Arc<dyn Tracer>>) -> App {
        App { tracer, ..self }
    }

    /// Calls `interceptor` before each gRPC call.
    pub fn with_interceptor(self, interceptor: Interceptor) -> App {
        App {
            interceptor: Some(interceptor),
            ..self
        }
    }
}

fn grpc_router(routes: Routes) -> Router {
    routes
        .into_axum_router()
        .fallback(|request: Request<Body>| async move {
            let service = request
                .uri()
                .path()
                .trim_start_matches('/')
                .rsplit_once('/')
                .map_or("", |(service, _)| service);
            tonic::Status::unimplemented(format!("unknown service {service}")).into_http::<Body>()
        })
}

/// The source of a gRPC call.
pub(crate) enum Origin {
    /// A connection. The executor runs futures in the connection's task.
    Connection(RequestExecutor),
    /// An HTTP handler, which has charged what it hasn't passed on yet.
    Local,
}

/// The client of one connection, with the services that it may call.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) server: Arc<ServerState>,
    pub(crate) app: Arc<App>,
    pub(crate) connection: Arc<ConnectionState>,
    pub(crate) id: ClientId,
    pub(crate) certificate: Option<CertificateName>,
    pub(crate) is_encrypted: bool,
}

impl Client {
    /// Serves a request. `executor` runs futures in the connection's task.
    pub(crate) fn serve<B>(
        self: &Arc<Self>,
        request: Request<B>,
        executor: &RequestExecutor,
    ) -> BoxFuture<'static, Served>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        self.connection.set_established();
        let open = OpenStream::new(&self.connection);
        // A call of a foreign web page is refused like its other requests.
        if self.app.serves_grpc
            && is_grpc(&request)
            && self.app.browsers.allows_grpc(&request, self.is_encrypted)
        {
            Box::pin(serve_grpc(
                self.clone(),
                request,
                open,
                Origin::Connection(executor.clone()),
            ))
        } else {
            Box::pin(serve_http(self.clone(), request, open))
        }
    }

    fn describe(&self, extensions: &mut Extensions) {
        extensions.insert(self.id);
        if let Some(certificate) = &self.certificate {
            extensions.insert(certificate.clone());
        }
    }
}

pub(crate) type Served = Result<Response<ResponseBody>, Infallible>;

/// Returns whether a request is a gRPC call. gRPC requires HTTP/2.
fn is_grpc<B>(request: &Request<B>) -> bool {
    request.version() == Version::HTTP_2 && has_grpc_content(request.headers())
}

pub(crate) fn has_grpc_content(headers: &HeaderMap) -> bool {
    headers
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(GRPC.as_bytes()))
}

async fn serve_http<B>(client: Arc<Client>, request: Request<B>, open: OpenStream) -> Served
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    let settings = &client.server.settings;
    let (parts, body) = request.into_parts();
    let limit = settings.max_message_bytes.saturating_mul(JSON_FACTOR);
    let window = if parts.version == Version::HTTP_2 {
        settings.stream_window_bytes as usize
    } else {
        0
    };
    // Health checks arrive here.
    let mut intake = Intake::new(&client.connection, &parts, Priority::Urgent, Some(window));
    let body = match read_http(body, limit, &mut intake).await {
        Ok(whole) => Body::from(whole),
        // The handler knows the format in which its clients expect errors.
        Err(status) => {
            intake.discard_body();
            Body::from_stream(futures::stream::iter([Err::<Bytes, _>(status)]))
        }
    };
    let mut request = Request::from_parts(parts, body);
    request.extensions_mut().insert(open.account().clone());
    request.extensions_mut().insert(LocalGrpc(client.clone()));
    client.describe(request.extensions_mut());
    let serve = |request| client.app.http.clone().call(request);
    let response = intake
        .serve(pin!(client.app.browsers.serve(
            request,
            client.is_encrypted,
            serve
        )))
        .await?;
    let pace = if response.body().size_hint().exact().is_some() {
        Pace::Whole
    } else {
        Pace::Stream
    };
    let kept = intake.into_kept();
    Ok(response
        .map(|body| ResponseBody::new(body, None, EndConditions::default(), pace, kept, open)))
}

pub(crate) async fn serve_grpc<B>(
    client: Arc<Client>,
    request: Request<B>,
    open: OpenStream,
    origin: Origin,
) -> Served
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    let ServerState {
        settings,
        metrics,
        stop,
        ..
    } = &*client.server;
    let method = metrics.grpc.method(request.uri().path());
    let kind = method.map(|method| method.kind);
    let mut call = method.map(Call::start);
    let received = call.as_ref().map(|call| call.traffic.clone());
    let mut deadline = status::timeout(request.headers()).map(|time| Box::pin(sleep(time)));
    let path = request.uri().path();
    let may_be_slow = kind == Some(MethodKind::Unary) && !settings.waiting_calls.contains(&path);
    let priority = if settings.urgent_calls.contains(&path) {
        Priority::Urgent
    } else {
        Priority::Normal
    };

    let pace = match (kind.is_some_and(MethodKind::server_streams), &origin) {
        (false, _) => Pace::Whole,
        (true, Origin::Connection(_)) if priority == Priority::Normal => Pace::Stream,
        (true, _) => Pace::Unpaced,
    };
    let account = open.account();
    let (mut parts, body) = request.into_parts();
    client.describe(&mut parts.extensions);
    parts.extensions.insert(account.clone());
    let messages = Messages::new(settings.max_message_bytes, &mut parts.headers);
    let window = settings.stream_window_bytes as usize;
    let is_remote = matches!(origin, Origin::Connection(_));
    let mut intake = Intake::new(
        &client.connection,
        &parts,
        priority,
        is_remote.then_some(window),
    );

    if let Some(call) = &mut call {
        let limit = (may_be_slow && !settings.slow_call.is_zero()).then_some(settings.slow_call);
        let tracer = client.app.tracer.as_deref();
        call.observer = Observer::start(client.id.peer(), &mut parts.headers, limit, tracer);
    }
    let observer = call.as_ref().and_then(|call| call.observer.as_ref());
    let timeline = observer.map(Observer::timeline).unwrap_or_default();

    let (mut response, interruption) = {
        let serving = pin!(timeline.scope(async {
            intake.admit(0)?;
            let charge = account.for_request();
            // Requests are read before anything else may wait, since bytes that stay in the HTTP/2 library can't be counted.
            let mut single = Bytes::new();
            let body = match origin {
                _ if kind.is_some_and(|kind| !kind.client_streams()) => {
                    single = RequestBody::new(body, received, messages, charge)
                        .single(&mut intake)
                        .await?;
                    Body::from(single.clone())
                }
                Origin::Connection(executor) => {
                    let (body, reading) = read_ahead(Body::new(body), client.connection.clone());
                    executor.execute(reading);
                    Body::new(RequestBody::new(body, received, messages, charge))
                }
                Origin::Local => Body::new(RequestBody::new(body, received, messages, charge)),
            };
            intake.complete();

            timeline::switch(Step::Admission, Instant::now());
            let admitted = {
                let admission = pin!(async {
                    // Waits before the service runs: afterwards, the response would already be in memory.
                    if pace == Pace::Whole && priority == Priority::Normal && account.must_wait() {
                        account.room().await;
                    }
                    let Some(interceptor) = &client.app.interceptor else {
                        return Ok(Admitted::default());
                    };
                    let Parts {
                        uri,
                        headers,
                        extensions,
                        ..
                    } = &parts;
                    let message = single.get(PREFIX_BYTES..).unwrap_or_default();
                    interceptor
                        .intercept(CallInfo {
                            path: uri.path(),
                            kind,
                            headers,
                            extensions,
                            message,
                        })
                        .await
                });
                intake.serve(admission).await?
            };
            drop(single);
            parts.extensions.extend(admitted.extensions);
            intake
                .make_room_for_decoding(admitted.decoded_bytes)
                .await?;

            timeline::switch(Step::Other, Instant::now());
            let handler = pin!(
                client
                    .app
                    .grpc
                    .clone()
                    .call(Request::from_parts(parts, body))
            );
            let Ok(response) = intake.serve(handler).await;

            timeline::switch(Step::Send, Instant::now());
            Ok::<_, tonic::Status>((response, admitted.interruption))
        }));
        // The deadline is only borrowed, since it also applies to the body of the response.
        tokio::select! {
            biased;
            served = serving => served.unwrap_or_else(|refusal| (refusal.into_http(), None)),
            Some(()) = OptionFuture::from(deadline.as_mut()) => (deadline_response(), None),
        }
    };
    let code = status::settle(response.headers_mut());
    if let (Some(call), Some(code)) = (&mut call, code) {
        call.code = code;
    }
    let stop = kind
        .is_some_and(MethodKind::server_streams)
        .then(|| Box::pin(stop.clone().cancelled_owned()));
    let ends = EndConditions {
        deadline,
        stop,
        interruption,
        ..EndConditions::default()
    };
    let idle = response.extensions_mut().remove();
    let kept = intake.into_kept();
    Ok(response.map(|body| ResponseBody::new(body, call, ends, pace, kept, open).with_idle(idle)))
}

fn deadline_response() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
    let (code, message) = status::DEADLINE;
    status::write(response.headers_mut(), code, message);
    response
}
