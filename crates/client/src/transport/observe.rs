//! Events and counters of a client, for the program's hooks and metrics.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::{Endpoint, Error};

/// Event in the life of a client. See [`ClientBuilder::on_event`](crate::ClientBuilder::on_event).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ClientEvent {
    /// An endpoint has failed. It is not used until it recovers. Reported again if it responds meanwhile but is
    /// unusable for another reason, for example because it belongs to another cluster.
    #[non_exhaustive]
    EndpointDown {
        /// The endpoint.
        endpoint: Endpoint,
        /// Failure of the call.
        reason: String,
    },
    /// An endpoint recovered.
    #[non_exhaustive]
    EndpointUp {
        /// The endpoint.
        endpoint: Endpoint,
    },
    /// A watch stream has ended, and its watchers wait for a new one.
    #[non_exhaustive]
    WatchInterrupted {
        /// Endpoint of the stream; `None` if it could not be opened.
        endpoint: Option<Endpoint>,
        /// Number of watchers on the stream.
        watchers: usize,
        /// Cause of the interruption.
        reason: Error,
    },
    /// Every watcher of a stream receives events again.
    #[non_exhaustive]
    WatchResumed {
        /// New endpoint of the stream.
        endpoint: Endpoint,
        /// Number of watchers on the stream.
        watchers: usize,
        /// Time since the interruption.
        gap: Duration,
    },
    /// A watch stream uses a member with known watch bugs that clients can't work around, according to its etcd
    /// version. Reported and logged once per client, for the first such member.
    #[non_exhaustive]
    FlawedServer {
        /// The endpoint.
        endpoint: Endpoint,
        /// Version of the member.
        version: String,
        /// Description of the bug.
        flaw: &'static str,
    },
    /// A connection was opened to replace one that had ended.
    #[non_exhaustive]
    Reconnected {
        /// New endpoint.
        endpoint: Endpoint,
    },
}

/// Counter of a client. Counters never decrease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Counter {
    /// Unary calls, without their retries.
    Calls,
    /// Retries of unary calls.
    Retries,
    /// Connections opened to replace one that had ended.
    Reconnects,
    /// Watchers created again after an interruption.
    Resumes,
    /// Events received again after a reconnect, and dropped.
    StaleEvents,
    /// Number of times that the buffer of a watch was full.
    Overflows,
    /// Watch streams that broke with watchers on them.
    Breaks,
    /// Revisions received in part when the stream broke.
    TornRevisions,
    /// Progress notifications that advanced a watcher.
    ProgressNotifications,
    /// Ignored progress notifications, because the server's version sends unreliable ones.
    UntrustedNotifications,
    /// Watch streams replaced because they were unresponsive.
    SilentStreams,
}

impl Counter {
    /// List of all counters.
    pub const ALL: &'static [Counter] = &[
        Counter::Calls,
        Counter::Retries,
        Counter::Reconnects,
        Counter::Resumes,
        Counter::StaleEvents,
        Counter::Overflows,
        Counter::Breaks,
        Counter::TornRevisions,
        Counter::ProgressNotifications,
        Counter::UntrustedNotifications,
        Counter::SilentStreams,
    ];

    /// Returns the name of the counter for a metrics exporter.
    ///
    /// ```
    /// assert_eq!(stentor_client::monitoring::Counter::StaleEvents.name(), "stentor_client_stale_events_total");
    /// ```
    pub fn name(self) -> &'static str {
        match self {
            Counter::Calls => "stentor_client_calls_total",
            Counter::Retries => "stentor_client_retries_total",
            Counter::Reconnects => "stentor_client_reconnects_total",
            Counter::Resumes => "stentor_client_resumes_total",
            Counter::StaleEvents => "stentor_client_stale_events_total",
            Counter::Overflows => "stentor_client_overflows_total",
            Counter::Breaks => "stentor_client_breaks_total",
            Counter::TornRevisions => "stentor_client_torn_revisions_total",
            Counter::ProgressNotifications => "stentor_client_progress_notifications_total",
            Counter::UntrustedNotifications => "stentor_client_untrusted_notifications_total",
            Counter::SilentStreams => "stentor_client_silent_streams_total",
        }
    }
}

/// Receives the counters of a client; see [`ClientBuilder::metrics`](crate::ClientBuilder::metrics). Implement it for
/// the metrics library of the program.
///
/// ```
/// use std::sync::atomic::{AtomicU64, Ordering};
/// use stentor_client::Client;
/// use stentor_client::monitoring::{Counter, Metrics};
///
/// /// Number of reconnects.
/// static RECONNECTS: AtomicU64 = AtomicU64::new(0);
///
/// struct Reconnects;
///
/// impl Metrics for Reconnects {
///     fn add(&self, counter: Counter, by: u64) {
///         if counter == Counter::Reconnects {
///             RECONNECTS.fetch_add(by, Ordering::Relaxed);
///         }
///     }
/// }
///
/// let client = Client::builder(["10.0.0.1:2379"]).metrics(Reconnects).build()?;
/// # Ok::<(), stentor_client::Error>(())
/// ```
pub trait Metrics: Send + Sync + 'static {
    /// Adds to a counter. Called from the client's tasks: it must neither block nor panic.
    fn add(&self, counter: Counter, by: u64);
}

type Hook = dyn Fn(&ClientEvent) + Send + Sync;

/// Hooks of the program. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct ClientHooks {
    pub(crate) hook: Option<Arc<Hook>>,
    pub(crate) metrics: Option<Arc<dyn Metrics>>,
    has_warned: Arc<AtomicBool>,
}

impl ClientHooks {
    /// Warns that the version of a member has known watch bugs. Only the first such member is reported.
    pub(crate) fn warn_of_flaw(
        &self,
        endpoint: &Endpoint,
        version: &impl fmt::Display,
        flaw: &'static str,
    ) {
        if self.has_warned.swap(true, Ordering::Relaxed) {
            return;
        }

        tracing::warn!(%endpoint, %version, "the server's version has known watch bugs: {flaw}");
        self.emit(|| ClientEvent::FlawedServer {
            endpoint: endpoint.clone(),
            version: version.to_string(),
            flaw,
        });
    }

    /// Reports an event, which is only constructed if a hook is installed.
    pub(crate) fn emit(&self, event: impl FnOnce() -> ClientEvent) {
        if let Some(hook) = &self.hook {
            hook(&event());
        }
    }

    pub(crate) fn count(&self, counter: Counter, by: u64) {
        if by > 0
            && let Some(metrics) = &self.metrics
        {
            metrics.add(counter, by);
        }
    }
}
