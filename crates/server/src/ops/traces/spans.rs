//! Samples calls, and describes them as spans.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator as _};
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceContextExt as _, TraceFlags,
};
use opentelemetry::{Context, InstrumentationScope, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{IdGenerator as _, RandomIdGenerator, SpanData};
use stentor_transport::code_name;
use stentor_transport::timeline::{CallReport, CallStep, Trace, Tracer};
use tokio::time::Instant;
use tonic::Code;

use super::SpanQueue;

/// Maximum size of a trace context header; longer ones are ignored, since each span holds a copy. W3C Trace Context
/// asks for support of this size.
const MAX_CONTEXT_BYTES: usize = 512;

/// Follows the client's decision to trace a call, as etcd does, and otherwise chooses at random.
#[derive(Debug)]
pub(super) struct CallSampler {
    ratio: f64,
    queue: Arc<SpanQueue>,
}

impl CallSampler {
    pub(super) fn new(ratio: f64, queue: Arc<SpanQueue>) -> CallSampler {
        CallSampler { ratio, queue }
    }

    fn is_sampled(&self, parent: &SpanContext) -> bool {
        if parent.is_valid() {
            parent.is_sampled()
        } else {
            rand::random::<f64>() < self.ratio
        }
    }
}

impl Tracer for CallSampler {
    fn start(&self, metadata: &mut HeaderMap) -> Option<Arc<dyn Trace>> {
        let propagator = TraceContextPropagator::new();
        let mut metadata = Metadata(metadata);
        let received = propagator.extract_with_context(&Context::new(), &metadata);
        let parent = received.span().span_context().clone();
        if !self.is_sampled(&parent) {
            return None;
        }

        let ids = RandomIdGenerator::default();
        let trace_id = if parent.is_valid() {
            parent.trace_id()
        } else {
            ids.new_trace_id()
        };
        let context = SpanContext::new(
            trace_id,
            ids.new_span_id(),
            TraceFlags::SAMPLED,
            false,
            parent.trace_state().clone(),
        );

        // Put this span into the metadata, so that it becomes the parent if the call is forwarded.
        let forwarded = Context::new().with_remote_span_context(context.clone());
        propagator.inject_context(&forwarded, &mut metadata);
        Some(Arc::new(SampledCall {
            context,
            parent: parent.span_id(),
            queue: self.queue.clone(),
        }))
    }
}

struct Metadata<'a>(&'a mut HeaderMap);

impl Extractor for Metadata<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        let value = self.0.get(key)?.to_str().ok()?;
        (value.len() <= MAX_CONTEXT_BYTES).then_some(value)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

impl Injector for Metadata<'_> {
    fn set(&mut self, key: &str, value: String) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(key), HeaderValue::try_from(value)) {
            // This fails only if the client has filled the map.
            let _ = self.0.try_insert(name, value);
        }
    }
}

#[derive(Debug)]
struct SampledCall {
    context: SpanContext,
    /// The client's span. It is invalid if the trace starts here.
    parent: SpanId,
    queue: Arc<SpanQueue>,
}

impl SampledCall {
    /// Returns a span within that of the call.
    fn child(&self, name: impl Into<Cow<'static, str>>, time: Range<SystemTime>) -> SpanData {
        SpanData {
            span_context: SpanContext::new(
                self.context.trace_id(),
                RandomIdGenerator::default().new_span_id(),
                TraceFlags::SAMPLED,
                false,
                self.context.trace_state().clone(),
            ),
            parent_span_id: self.context.span_id(),
            parent_span_is_remote: false,
            span_kind: SpanKind::Internal,
            name: name.into(),
            start_time: time.start,
            end_time: time.end,
            attributes: Vec::new(),
            dropped_attributes_count: 0,
            events: Default::default(),
            links: Default::default(),
            status: Status::Unset,
            instrumentation_scope: InstrumentationScope::builder("stentor").build(),
        }
    }
}

impl Trace for SampledCall {
    fn add_span(&self, name: &'static str, time: Range<Instant>, counts: &[(&'static str, u64)]) {
        let mut span = self.child(name, Clocks::now().wall_time(&time));
        for &(key, count) in counts {
            span.attributes.push(KeyValue::new(key, count as i64));
        }
        self.queue.push(vec![span]);
    }

    fn finish(&self, call: CallReport<'_>) {
        let clocks = Clocks::now();
        let mut spans = Vec::with_capacity(call.steps.len() + 1);
        for (step, time) in call.steps {
            // `Other` needs no span, since trace viewers show the gaps between children as the call's own time.
            if *step != CallStep::Other {
                spans.push(self.child(step.name(), clocks.wall_time(time)));
            }
        }

        let name = call.path.trim_start_matches('/');
        let time = clocks.wall_time(&call.time);
        spans.push(SpanData {
            span_context: self.context.clone(),
            parent_span_id: self.parent,
            parent_span_is_remote: self.parent != SpanId::INVALID,
            span_kind: SpanKind::Server,
            status: status(call.code),
            attributes: attributes(name, call),
            ..self.child(name.to_owned(), time)
        });
        self.queue.push(spans);
    }
}

/// One reading of both clocks, so that the spans of a call fit together exactly.
struct Clocks {
    monotonic: Instant,
    wall: SystemTime,
}

impl Clocks {
    fn now() -> Clocks {
        Clocks {
            monotonic: Instant::now(),
            wall: SystemTime::now(),
        }
    }

    fn wall_time(&self, time: &Range<Instant>) -> Range<SystemTime> {
        let start = self.wall - (self.monotonic - time.start);
        start..start + (time.end - time.start)
    }
}

/// Describes a call. The attributes `rpc.*` are those of etcd 3.7.
fn attributes(name: &str, call: CallReport<'_>) -> Vec<KeyValue> {
    let mut attributes = vec![
        KeyValue::new("rpc.system.name", "grpc"),
        KeyValue::new("rpc.method", name.to_owned()),
        KeyValue::new("rpc.response.status_code", canonical_name(call.code)),
        KeyValue::new("client.address", call.peer.ip().to_string()),
        KeyValue::new("client.port", i64::from(call.peer.port())),
        KeyValue::new("stentor.response_bytes", call.response_bytes as i64),
    ];

    let optional = [
        ("user.name", call.user.map(str::to_owned)),
        ("user_agent.original", call.user_agent),
        ("stentor.key", call.key),
    ];
    for (key, value) in optional {
        attributes.extend(value.map(|value| KeyValue::new(key, value)));
    }
    attributes
}

/// Returns the name of a code in gRPC's specification, such as `DEADLINE_EXCEEDED`.
fn canonical_name(code: Code) -> String {
    let mut name = String::new();
    for letter in format!("{code:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

/// By OpenTelemetry's conventions, a server's span fails only with the codes that aren't the client's fault.
fn status(code: Code) -> Status {
    match code {
        Code::Unknown
        | Code::DeadlineExceeded
        | Code::Unimplemented
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => Status::error(code_name(code)),
        _ => Status::Unset,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    #[test]
    fn hostile_clients_fill_only_a_bounded_queue() {
        let (sender, mut spans) = tokio::sync::mpsc::channel(1);
        let dropped = Default::default();
        let sampler = CallSampler::new(0.0, Arc::new(SpanQueue { sender, dropped }));

        let mut metadata = HeaderMap::new();
        let parent = format!("00-{}-{}-01", "1".repeat(32), "2".repeat(16));
        let state = format!("a={0},b={0},c={0}", "x".repeat(200));
        metadata.insert("traceparent", parent.parse().unwrap());
        metadata.insert("tracestate", state.parse().unwrap());
        let trace = sampler.start(&mut metadata).unwrap();
        for _ in 0..3 {
            trace.add_span("step", Instant::now()..Instant::now(), &[]);
        }

        assert_eq!(sampler.queue.dropped.load(Relaxed), 2);
        let queued = spans.try_recv().unwrap();
        assert_eq!(queued.span_context.trace_state().header(), "");
    }

    #[test]
    fn codes_have_their_canonical_names() {
        let names = [Code::Ok, Code::Cancelled, Code::DataLoss].map(canonical_name);
        assert_eq!(names, ["OK", "CANCELLED", "DATA_LOSS"]);
    }
}
