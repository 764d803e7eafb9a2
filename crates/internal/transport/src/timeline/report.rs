//! Reports a call that has ended: in the log if it was slow, and to its trace if it has one.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use http::header::USER_AGENT;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Code;

use super::{CallRecord, CallStep, CallTimeline};
use crate::status::code_name;

/// Decides which calls are traced.
pub trait Tracer: Debug + Send + Sync {
    /// Returns the trace of a call, if it is sampled. Also updates `metadata` to name this call as the parent span, in
    /// case the call is forwarded. This must not block.
    fn start(&self, metadata: &mut HeaderMap) -> Option<Arc<dyn Trace>>;
}

/// Receives the spans of one call. No method may block.
pub trait Trace: Debug + Send + Sync {
    /// Reports a part of a stream at once, since the stream may last for days.
    fn add_span(&self, name: &'static str, time: Range<Instant>, counts: &[(&'static str, u64)]);

    /// Reports the call and its steps.
    fn finish(&self, call: CallReport<'_>);
}

/// A call that has ended. It has no values or credentials, nor an error message that could quote them.
#[derive(Debug)]
pub struct CallReport<'a> {
    /// Path of the method.
    pub path: &'a str,
    /// Status of the response.
    pub code: Code,
    /// Start and end of the call.
    pub time: Range<Instant>,
    /// The steps in order.
    pub steps: &'a [(CallStep, Range<Instant>)],
    /// Address of the client.
    pub peer: SocketAddr,
    /// Name of the user, if it is known.
    pub user: Option<&'a str>,
    /// Start of the client's user agent.
    pub user_agent: Option<String>,
    /// Start of the first key.
    pub key: Option<String>,
    /// Size of what was sent of the response.
    pub response_bytes: u64,
}

/// Owns the record of a call.
#[derive(Debug)]
pub(crate) struct CallObserver {
    record: Arc<Mutex<CallRecord>>,
    peer: SocketAddr,
    begun: Instant,
    /// Duration above which the call is logged.
    slow_threshold: Option<Duration>,
    pub(crate) response_bytes: u64,
}

impl CallObserver {
    /// Starts to record a call, unless it could never be reported.
    pub(crate) fn start(
        peer: SocketAddr,
        metadata: &mut HeaderMap,
        slow_threshold: Option<Duration>,
        tracer: Option<&dyn Tracer>,
    ) -> Option<CallObserver> {
        let trace = tracer.and_then(|tracer| tracer.start(metadata));
        if slow_threshold.is_none() && trace.is_none() {
            return None;
        }

        let begun = Instant::now();
        let mut record = CallRecord::new(begun, trace);
        if let Some(user_agent) = metadata.get(USER_AGENT) {
            record.user_agent.set(user_agent.as_bytes());
        }

        Some(CallObserver {
            record: Arc::new(Mutex::new(record)),
            peer,
            begun,
            slow_threshold,
            response_bytes: 0,
        })
    }

    pub(crate) fn timeline(&self) -> CallTimeline {
        CallTimeline(Some(self.record.clone()))
    }

    /// Reports the call, even if its client has given up.
    pub(crate) fn finish(&self, path: &str, code: Code, ended: Instant) {
        let mut record = self.record.lock();
        record.switch(CallStep::Other, ended);

        let took = ended - self.begun;
        if let Some(slow_threshold) = self.slow_threshold
            && took > slow_threshold
        {
            tracing::warn!(
                method = path,
                took_ms = took.as_millis() as u64,
                expected_ms = slow_threshold.as_millis() as u64,
                slowest_step = record.totals.slowest().name(),
                steps = %record.totals,
                code = code_name(code),
                key = record.key.escaped(),
                response_bytes = self.response_bytes,
                user = record.user.as_deref(),
                remote = %self.peer,
                user_agent = record.user_agent.escaped(),
                "call took longer than expected"
            );
        }

        if let Some(trace) = &record.trace {
            trace.finish(CallReport {
                path,
                code,
                time: self.begun..ended,
                steps: &record.steps,
                peer: self.peer,
                user: record.user.as_deref(),
                user_agent: record.user_agent.escaped(),
                key: record.key.escaped(),
                response_bytes: self.response_bytes,
            });
        }
    }
}
