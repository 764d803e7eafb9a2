//! Routes the requests of a connection to the services.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;

use axum::body::Body;
use axum::{BoxError, Router};
use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Extensions, HeaderMap, HeaderValue, Request, Response, Version};
use http_body::Body as _;
use stentor_conventions::cpu;
use stentor_proto::grpc::framing::PREFIX_BYTES;
use tokio::time::{Instant, Sleep, sleep};
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::Service;

use crate::browsers::BrowserRules;
use crate::budget::{Charge, Priority};
use crate::call::ahead::read_ahead;
use crate::call::executor::RequestExecutor;
use crate::call::intake::{Intake, refuse_call};
use crate::call::interceptor::{Admitted, CallInfo, Interceptor, Interruption};
use crate::call::local::LocalGrpc;
use crate::call::messages::MessageAssembler;
use crate::call::request::{JSON_FACTOR, RequestBody, read_http};
use crate::call::response::{EndConditions, Pace, ResponseBody};
use crate::call::style::WireStyle;
use crate::client::ClientId;
use crate::metrics::{MeteredCall, MethodKind, Traffic};
use crate::settings::TransportSettings;
use crate::state::{ConnectionState, OpenRequest, ServerState};
use crate::status;
use crate::timeline::{self, CallObserver, CallStep, CallTimeline, Tracer};
use crate::usage::{ConnectionUsage, Meter, UsageTable};

const GRPC: &str = "application/grpc";
/// The long form of [`GRPC`], which etcd repeats in its response.
const GRPC_PROTO: &str = "application/grpc+proto";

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
    pub(crate) usage: Option<Arc<UsageTable>>,
    /// False if only HTTP handlers may call the gRPC services, through [`LocalGrpc`].
    serves_grpc: bool,
    browsers: BrowserRules,
}

impl App {
    /// Creates an app that serves gRPC and HTTP on the same port.
    pub fn new(grpc: Routes, http: Router) -> App {
        App {
            grpc: grpc.into_axum_router().fallback(unknown_service),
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
            usage: None,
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

    /// Counts what each client costs in `table`.
    pub fn with_usage(self, table: Arc<UsageTable>) -> App {
        App {
            usage: Some(table),
            ..self
        }
    }

    /// Calls `interceptor` before each gRPC call.
    pub fn with_interceptor(self, interceptor: Interceptor) -> App {
        App {
            interceptor: Some(interceptor),
            ..self
        }
    }
}

async fn unknown_service(request: Request<Body>) -> Response<Body> {
    let (service, _) = service_and_method(request.uri().path());
    Status::unimplemented(format!("unknown service {service}")).into_http()
}

/// Splits the path of a gRPC call. The service is empty if the path has none.
fn service_and_method(path: &str) -> (&str, &str) {
    let path = path.trim_start_matches('/');
    path.rsplit_once('/').unwrap_or(("", path))
}

/// The source of a gRPC call.
pub(crate) enum CallOrigin {
    /// A connection. The executor runs futures in the connection's task.
    Connection(RequestExecutor),
    /// An HTTP handler, which charges the memory of the request itself.
    Local,
}

/// The client of one connection, with the services that it may call.
#[derive(Debug)]
pub(crate) struct ConnectedClient {
    pub(crate) server: Arc<ServerState>,
    pub(crate) app: Arc<App>,
    pub(crate) connection: Arc<ConnectionState>,
    pub(crate) usage: Option<Arc<ConnectionUsage>>,
    pub(crate) id: ClientId,
    pub(crate) certificate: Option<CertificateName>,
    pub(crate) is_encrypted: bool,
}

impl ConnectedClient {
    /// Serves a request. `executor` runs futures in the connection's task.
    pub(crate) fn serve<B>(
        self: &Arc<Self>,
        request: Request<B>,
        executor: &RequestExecutor,
    ) -> BoxFuture<'static, Served>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        cpu::note_request();
        self.connection.set_established();
        let open_request = OpenRequest::new(&self.connection);

        let meter = self.start_meter(request.headers());

        // A gRPC call from a foreign web page goes to `serve_http`, which refuses it.
        if self.app.serves_grpc
            && is_grpc(&request)
            && self.app.browsers.allows_grpc(&request, self.is_encrypted)
        {
            let origin = CallOrigin::Connection(executor.clone());
            let serving = serve_grpc(self.clone(), request, open_request, meter.clone(), origin);
            Box::pin(meter.scope(serving))
        } else {
            let serving = serve_http(self.clone(), request, open_request, meter.clone());
            Box::pin(meter.scope(serving))
        }
    }

    /// Counts a call for its client, and returns its meter.
    pub(crate) fn start_meter(&self, headers: &HeaderMap) -> Meter {
        match &self.usage {
            Some(usage) => usage.start_call(headers),
            None => Meter::default(),
        }
    }

    /// Adds the client's identity and memory account to the extensions of a request.
    fn add_client_extensions(&self, extensions: &mut Extensions) {
        extensions.insert(self.id);
        if let Some(certificate) = &self.certificate {
            extensions.insert(certificate.clone());
        }
        extensions.insert(self.connection.account.clone());
    }

    /// Starts to record the steps of a call, if it may be logged as slow or is traced.
    fn start_timeline(&self, call: Option<&mut MeteredCall>, parts: &mut Parts) -> CallTimeline {
        let Some(call) = call else {
            return CallTimeline::default();
        };

        let settings = &self.server.settings;
        let may_be_slow = call.traffic.method.kind == MethodKind::Unary
            && !settings.waiting_calls.contains(&parts.uri.path())
            && !settings.slow_call.is_zero();
        let slow_threshold = may_be_slow.then_some(settings.slow_call);

        let tracer = self.app.tracer.as_deref();
        call.observer =
            CallObserver::start(self.id.peer(), &mut parts.headers, slow_threshold, tracer);
        call.observer
            .as_ref()
            .map(CallObserver::timeline)
            .unwrap_or_default()
    }

    /// Returns the body from which a service reads a stream of requests.
    fn request_stream<B>(
        &self,
        origin: CallOrigin,
        body: B,
        traffic: Option<Traffic>,
        messages: MessageAssembler,
        charge: Charge,
        meter: Meter,
    ) -> Body
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
    {
        match origin {
            CallOrigin::Connection(executor) => {
                let (body, reading) = read_ahead(Body::new(body), self.connection.clone());
                executor.execute(reading);
                RequestBody::new(body, traffic, messages, charge).into_stream(meter)
            }
            CallOrigin::Local => {
                RequestBody::new(body, traffic, messages, charge).into_stream(meter)
            }
        }
    }

    /// Waits until there is room for the response of a call, and then lets the interceptor decide.
    async fn admit(
        &self,
        class: CallClass,
        parts: &Parts,
        framed_request: &Bytes,
    ) -> Result<Admitted, Status> {
        // Wait before the service runs. Afterwards, the response would already be in memory.
        let account = &self.connection.account;
        if class.pace == Pace::Whole && class.priority == Priority::Normal && account.must_wait() {
            account.wait_for_room().await;
        }

        let Some(interceptor) = &self.app.interceptor else {
            return Ok(Admitted::default());
        };
        let call = CallInfo {
            path: parts.uri.path(),
            kind: class.kind,
            headers: &parts.headers,
            extensions: &parts.extensions,
            message: framed_request.get(PREFIX_BYTES..).unwrap_or_default(),
        };
        interceptor.intercept(call).await
    }

    /// Returns etcd's error for a call of an unknown method, if its service is known. The routes would blame the service,
    /// or give no text.
    fn unknown_method(&self, path: &str) -> Option<Status> {
        let (service, method) = service_and_method(path);
        self.server.metrics.grpc.has_service(service).then(|| {
            Status::unimplemented(format!("unknown method {method} for service {service}"))
        })
    }

    fn end_conditions(
        &self,
        class: CallClass,
        deadline: Option<Pin<Box<Sleep>>>,
        interruption: Option<Interruption>,
    ) -> EndConditions {
        let mut ends = EndConditions {
            deadline,
            interruption,
            ..EndConditions::default()
        };
        if class.kind.is_some_and(MethodKind::server_streams) {
            ends.stop = Some(Box::pin(self.server.stop.clone().cancelled_owned()));
        }
        ends
    }
}

/// How a gRPC call is served, which follows from its method and its origin.
#[derive(Clone, Copy)]
struct CallClass {
    /// `None` if there is no such method.
    kind: Option<MethodKind>,
    priority: Priority,
    pace: Pace,
    style: WireStyle,
    /// Content type of the response.
    content_type: &'static str,
}

impl CallClass {
    fn new(
        settings: &TransportSettings,
        request: &Parts,
        kind: Option<MethodKind>,
        origin: &CallOrigin,
    ) -> CallClass {
        let priority = if settings.urgent_calls.contains(&request.uri.path()) {
            Priority::Urgent
        } else {
            Priority::Normal
        };

        let pace = if !kind.is_some_and(MethodKind::server_streams) {
            Pace::Whole
        } else if priority == Priority::Normal && matches!(origin, CallOrigin::Connection(_)) {
            Pace::Stream
        } else {
            Pace::Unpaced
        };

        let style = match origin {
            CallOrigin::Connection(_) => WireStyle::of(&request.headers),
            CallOrigin::Local => WireStyle::Packed,
        };
        let content_type = match request.headers.get(CONTENT_TYPE) {
            Some(content_type) if content_type == GRPC_PROTO => GRPC_PROTO,
            _ => GRPC,
        };

        CallClass {
            kind,
            priority,
            pace,
            style,
            content_type,
        }
    }

    fn has_single_request(self) -> bool {
        self.kind.is_some_and(|kind| !kind.client_streams())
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

async fn serve_http<B>(
    client: Arc<ConnectedClient>,
    request: Request<B>,
    open_request: OpenRequest,
    meter: Meter,
) -> Served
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

    // HTTP requests are urgent, since health checks are among them.
    let mut intake = Intake::new(
        &client.connection,
        &meter,
        &parts,
        Priority::Urgent,
        Some(window),
    );
    let body = match read_http(body, limit, &mut intake).await {
        Ok(bytes) => Body::from(bytes),
        // Pass the error to the handler as a failing body, since only the handler knows how its clients expect errors.
        Err(status) => {
            intake.discard_body();
            Body::from_stream(futures::stream::iter([Err::<Bytes, _>(status)]))
        }
    };

    let mut request = Request::from_parts(parts, body);
    request.extensions_mut().insert(LocalGrpc(client.clone()));
    client.add_client_extensions(request.extensions_mut());

    let handler = client
        .app
        .browsers
        .serve(request, client.is_encrypted, |request| {
            client.app.http.clone().call(request)
        });
    let response = intake.serve(pin!(handler)).await?;

    let pace = if response.body().size_hint().exact().is_some() {
        Pace::Whole
    } else {
        Pace::Stream
    };
    let request_charge = intake.into_request_charge();
    Ok(response.map(|body| {
        ResponseBody::new(
            body,
            None,
            EndConditions::default(),
            pace,
            request_charge,
            open_request,
        )
        .with_meter(meter)
    }))
}

/// Serves a gRPC call until its response begins.
pub(crate) async fn serve_grpc<B>(
    client: Arc<ConnectedClient>,
    request: Request<B>,
    mut open_request: OpenRequest,
    meter: Meter,
    origin: CallOrigin,
) -> Served
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static,
{
    // 1. Classify the call.
    let settings = &client.server.settings;
    let (mut parts, body) = request.into_parts();
    let method = client.server.metrics.grpc.method(parts.uri.path());
    let kind = method.map(|method| method.kind);
    let class = CallClass::new(settings, &parts, kind, &origin);

    // 2. Start to account for its time and memory.
    let mut call = method.map(MeteredCall::start);
    let traffic = call.as_ref().map(|call| call.traffic.clone());
    let mut deadline = status::timeout(&parts.headers).map(|time| Box::pin(sleep(time)));
    client.add_client_extensions(&mut parts.extensions);
    let messages = MessageAssembler::new(settings.max_message_bytes, &mut parts.headers);
    let window = match origin {
        CallOrigin::Connection(_) => Some(settings.stream_window_bytes as usize),
        CallOrigin::Local => None,
    };
    let mut intake = Intake::new(&client.connection, &meter, &parts, class.priority, window);
    let timeline = client.start_timeline(call.as_mut(), &mut parts);
    let may_wait_forever = settings.waiting_calls.contains(&parts.uri.path());
    let stop = may_wait_forever.then(|| Box::pin(client.server.stop.cancelled()));

    let (mut response, interruption) = {
        let serving = pin!(timeline.scope(async {
            // 3. Read the request. Don't await anything before this, since unread bytes in the HTTP/2 library would go
            // uncounted.
            intake.admit(0)?;
            if class.pace != Pace::Whole && !open_request.try_count_as_stream() {
                return Err(refuse_stream(client.id));
            }
            let charge = open_request.account().for_request();
            let mut framed_request = Bytes::new();
            let body = if class.has_single_request() {
                let body = RequestBody::new(body, traffic, messages, charge);
                framed_request = body.read_single_message(&mut intake, class.style).await?;
                Body::from(framed_request.clone())
            } else {
                client.request_stream(origin, body, traffic, messages, charge, meter.clone())
            };
            intake.complete();

            // 4. Admit the call.
            timeline::switch(CallStep::Admission, Instant::now());
            let admitted = intake
                .serve(pin!(client.admit(class, &parts, &framed_request)))
                .await?;
            drop(framed_request);
            parts.extensions.extend(admitted.extensions);
            intake
                .make_room_for_decoding(admitted.decoded_bytes)
                .await?;

            // 5. Run the service.
            timeline::switch(CallStep::Other, Instant::now());
            if kind.is_none()
                && let Some(refusal) = client.unknown_method(parts.uri.path())
            {
                return Err(refusal);
            }
            let request = Request::from_parts(parts, body);
            let handler = pin!(client.app.grpc.clone().call(request));
            let Ok(response) = intake.serve(handler).await;

            timeline::switch(CallStep::Send, Instant::now());
            Ok::<_, Status>((response, admitted.interruption))
        }));

        // The deadline is only borrowed, since it also applies to the body of the response.
        tokio::select! {
            biased;
            served = serving => served.unwrap_or_else(|refusal| (refusal.into_http(), None)),
            Some(()) = OptionFuture::from(deadline.as_mut()) => (status_response(status::DEADLINE), None),
            Some(()) = OptionFuture::from(stop) => (status_response(status::STOPPED), None),
        }
    };

    // 6. Hand the call over to the body of its response.
    let content_type = HeaderValue::from_static(class.content_type);
    if let Some(of_service) = response.headers_mut().get_mut(CONTENT_TYPE) {
        *of_service = content_type;
    }
    let code = status::normalize_code(response.headers_mut());
    if let (Some(call), Some(code)) = (&mut call, code) {
        call.code = code;
    }
    let ends = client.end_conditions(class, deadline, interruption);
    let idle = response.extensions_mut().remove();
    let request_charge = intake.into_request_charge();
    Ok(response.map(|body| {
        ResponseBody::new(body, call, ends, class.pace, request_charge, open_request)
            .with_style(class.style)
            .with_idle(idle)
            .with_meter(meter)
    }))
}

fn refuse_stream(client: ClientId) -> Status {
    tracing::warn!(
        client = %client.peer(),
        "refusing a stream, since too many are open: let the client close some, or raise --memory-bytes"
    );
    refuse_call()
}

fn status_response((code, message): (Code, &'static str)) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(GRPC));
    status::write(response.headers_mut(), code, message);
    response
}
