//! The places where a call can wait for a scarce resource. docs/design/admission.md describes each of them.

mod stuck;

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use self::stuck::GateTraffic;
pub use self::stuck::WaitingCall;
use crate::metrics::Register as _;
use crate::timeline::{self, CallStep, Entered};

/// A place where a call can wait, in the order in which a call meets them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    /// A connection with much to send, or with a large batch of calls, waits for the other busy connections.
    BusyConnections,
    /// A large request waits for memory before it is read.
    Uploads,
    /// A call waits until its own client has read earlier responses.
    UnreadResponses,
    /// A request waits for the memory by which it grows when it is decoded.
    Decoding,
    /// A connection whose short reads or checks were expensive waits before it makes another.
    AsyncThreads,
    /// A long read, a replay or the check of a password waits for a thread.
    BlockingThreads,
    /// A login waits because its address has sent wrong passwords.
    Logins,
    /// A write waits for the watchers or the compaction that it would put further behind.
    Backpressure,
    /// A write waits until the applier has time for it.
    Applier,
    /// A write waits for a leader, or for room in the replicated log.
    Log,
}

impl Gate {
    const ALL: [Gate; Gate::Log as usize + 1] = [
        Gate::BusyConnections,
        Gate::Uploads,
        Gate::UnreadResponses,
        Gate::Decoding,
        Gate::AsyncThreads,
        Gate::BlockingThreads,
        Gate::Logins,
        Gate::Backpressure,
        Gate::Applier,
        Gate::Log,
    ];

    /// Counts the current call as waiting at this gate, until it [passes](GateWait::pass) or the guard is dropped. The
    /// time appears in the gate's metric, in the usage of the call's client, and in the call's timeline.
    pub fn enter(self) -> GateWait {
        GateWait {
            call: WaitingCall::at(self),
            since: Instant::now(),
            _step: timeline::enter(self.step()),
        }
    }

    fn step(self) -> CallStep {
        match self {
            Gate::Backpressure => CallStep::Backpressure,
            Gate::Log => CallStep::Queue,
            _ => CallStep::Admission,
        }
    }

    /// Returns the name in the metric and in the log.
    fn name(self) -> &'static str {
        match self {
            Gate::BusyConnections => "busy_connections",
            Gate::Uploads => "uploads",
            Gate::UnreadResponses => "unread_responses",
            Gate::Decoding => "decoding",
            Gate::AsyncThreads => "async_threads",
            Gate::BlockingThreads => "blocking_threads",
            Gate::Logins => "logins",
            Gate::Backpressure => "backpressure",
            Gate::Applier => "applier",
            Gate::Log => "log",
        }
    }
}

// The metrics are created in the order of `Gate::ALL`, and looked up by a gate's number.
const _: () = {
    let mut number = 0;
    while number < Gate::ALL.len() {
        assert!(Gate::ALL[number] as usize == number);
        number += 1;
    }
};

/// A wait at a gate, which ends when this is dropped.
#[must_use = "the wait ends when this is dropped"]
#[derive(Debug)]
pub struct GateWait {
    call: WaitingCall,
    since: Instant,
    _step: Entered,
}

impl GateWait {
    /// Ends the wait of a call that may go on. A call that only drops the guard has given up.
    pub fn pass(self) {
        self.call.count_pass();
    }
}

impl Drop for GateWait {
    fn drop(&mut self) {
        let WaitingCall { gate, meter } = &self.call;
        meter.add_wait(*gate, self.since.elapsed());
    }
}

/// What the gates have done to all clients together.
#[derive(Debug)]
pub(crate) struct GateMetrics {
    waited_seconds: [Counter<f64, AtomicU64>; Gate::ALL.len()],
    traffic: [GateTraffic; Gate::ALL.len()],
    pub(crate) refused_calls: Counter,
}

impl GateMetrics {
    pub(crate) fn new(registry: &mut Registry) -> GateMetrics {
        let waited: Family<_, _> = registry.add(
            "stentor_gate_wait_seconds",
            "Time for which calls have waited at each gate of admission control. A wait counts when it ends",
        );
        GateMetrics {
            waited_seconds: Gate::ALL.map(|gate| waited.get_or_create_owned(&[("gate", gate.name())])),
            traffic: Default::default(),
            refused_calls: registry.add(
                "stentor_calls_refused_for_memory",
                "Number of calls that got \"too many requests\" because the memory for waiting calls was full",
            ),
        }
    }

    pub(crate) fn add_wait(&self, gate: Gate, time: Duration) {
        self.waited_seconds[gate as usize].inc_by(time.as_secs_f64());
    }
}
