//! The audit log: the user, method, keys and result of each call.
//!
//! It wraps the services, so that no method and no endpoint can be forgotten:
//!
//! 1. `layer.rs` receives the request of a call, and serves it when there is room for its entry. Calls that the
//!    interceptor of the services refuses don't get there, and are noted separately.
//! 2. `queue.rs` shares this room between the clients, and passes the entries to the thread of the log.
//! 3. `writer.rs`, on that thread, decodes the requests (`details.rs`) and the beginnings of their responses
//!    (`response.rs`), selects what to record, and writes a line of JSON for each call (`line.rs`). Floods of calls
//!    without effect are only counted (`summary.rs`).
//!
//! If the log is required, the thread also syncs the file, and a successful call's response waits for that.

mod details;
mod entry;
mod layer;
mod line;
mod queue;
mod response;
mod summary;
mod writer;

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use axum::middleware;
use stentor_node::Accounts;
use stentor_proto::grpc::{Audit, GrpcMethod, methods};
use stentor_relay::requests::RelayLayer;
use stentor_transport::Interceptor;
use tonic::Status;
use tonic::service::Routes;

use crate::config::AuditConfig;
use crate::ops::logging::LogFile;
use crate::ops::metrics::AuditMetrics;

use details::{AuditSelection, Details};
use entry::{AuditEntry, AuditOutcome};
use queue::AuditQueue;
use writer::AuditWriter;

/// Maximum time for the disk to respond when the log is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Methods that are recorded like writes, but still succeed if the log can't be written, since an operator needs them
/// to deal with a full disk.
const REPAIR_METHODS: [&str; 6] = [
    "Authenticate",
    "Alarm",
    "Compact",
    "Defragment",
    "MoveLeader",
    "Snapshot",
];

/// An open audit log. It is closed when dropped, which waits for its last lines unless the disk hangs.
#[derive(Debug)]
pub struct AuditLog {
    recorder: Arc<Recorder>,
    thread: Option<JoinHandle<()>>,
}

impl AuditLog {
    /// Opens the file and starts the thread that writes it.
    ///
    /// # Errors
    /// Returns an error if the file can't be opened or the thread can't be started.
    pub fn open(config: &AuditConfig, metrics: &AuditMetrics) -> io::Result<AuditLog> {
        let file = LogFile::open(&config.path, config.rotation, 0o600)?;

        let queue = AuditQueue::new(
            config.is_required,
            config.stuck_time,
            metrics.dropped.clone(),
        );
        let recorder = Arc::new(Recorder {
            queue,
            selection: AuditSelection::new(config),
        });

        let writer = AuditWriter::open(recorder.clone(), file, metrics.clone());
        let thread = thread::Builder::new()
            .name("audit-log".to_owned())
            .spawn(move || writer.run())?;

        Ok(AuditLog {
            recorder,
            thread: Some(thread),
        })
    }

    /// Returns a function that opens the file again, after another program has moved it.
    pub fn reopener(&self) -> impl Fn() + Send + Sync + use<> {
        let recorder = self.recorder.clone();
        move || recorder.queue.reopen()
    }

    /// Wraps services so that their calls are recorded. On a relay, `relay` identifies the callers, who are users of
    /// the source.
    pub(crate) fn wrap(&self, routes: Routes, relay: Option<RelayLayer>) -> Routes {
        let layer = middleware::from_fn_with_state((self.recorder.clone(), relay), layer::record);
        Routes::from(routes.into_axum_router().layer(layer))
    }

    /// Records the calls that the interceptor refuses.
    pub(crate) fn observe(&self, interceptor: Interceptor, accounts: Arc<Accounts>) -> Interceptor {
        let recorder = self.recorder.clone();
        interceptor.on_refusal(move |call, status| {
            if let Some(method) = audited(call.path) {
                let user = stentor_kv_watch::user(&accounts, call);
                let outcome = AuditOutcome::failed(status);
                recorder.record(Box::new(AuditEntry {
                    user,
                    outcome,
                    ..AuditEntry::new(method, call.extensions, None)
                }));
            }
        })
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        self.recorder.queue.close();
        let Some(thread) = self.thread.take() else {
            return;
        };

        let begun = Instant::now();
        // Give up only if the disk hangs. With an overall timeout, a client could cause a gap in the log by filling the
        // queue.
        while !thread.is_finished() {
            if begun.elapsed() > CLOSE_TIMEOUT
                && self.recorder.queue.disk().is_busy_for(CLOSE_TIMEOUT)
            {
                tracing::warn!(
                    "the last records of the audit log may be lost, because the disk doesn't respond"
                );
                return;
            }
            thread::sleep(Duration::from_millis(1));
        }

        // A panic was reported by its hook.
        let _ = thread.join();
    }
}

/// Returns the method at `path`, unless none of its calls are recorded.
fn audited(path: &str) -> Option<&'static GrpcMethod> {
    methods::find(path).filter(|method| method.audit != Audit::Never)
}

/// Whether a response waits until the call's audit line is on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LineSync {
    /// The response doesn't wait.
    Skipped,
    /// The response waits, but is sent even if the disk fails.
    Awaited,
    /// The call succeeds only if its line is on disk.
    Required,
}

impl LineSync {
    /// Chooses the mode for a recorded call, given that the log is required.
    fn of(method: &GrpcMethod, details: &Details) -> LineSync {
        let is_write = method.audit == Audit::Always && !details.only_reads;
        if is_write && !REPAIR_METHODS.contains(&method.name) {
            LineSync::Required
        } else {
            LineSync::Awaited
        }
    }
}

/// Adds entries to the audit log.
#[derive(Debug)]
struct Recorder {
    queue: AuditQueue,
    selection: AuditSelection,
}

impl Recorder {
    /// Waits until the queue has room for the call's entry. Cancel safe.
    ///
    /// # Errors
    /// Returns the refusal of a call that can't be recorded, if the log is required.
    async fn admit(&self, entry: &mut AuditEntry) -> Result<(), Status> {
        let has_room = self.queue.reserve(entry).await;
        if self.must_refuse(entry, has_room) {
            return Err(Status::unavailable(
                "stentor: the call was refused, because this member can't write its audit log: try another member",
            ));
        }
        Ok(())
    }

    /// Decides whether a call must be refused, because the log is required and may fail to record it.
    fn must_refuse(&self, entry: &AuditEntry, has_room: bool) -> bool {
        if !self.queue.is_required || (has_room && !self.queue.is_failing()) {
            return false;
        }
        let Some(details) = self.selection.details(entry) else {
            return false;
        };

        // While the disk fails, reads and the `REPAIR_METHODS` are still served if their entries fit into the queue.
        !has_room || LineSync::of(entry.method, &details) == LineSync::Required
    }

    /// Returns whether the response to a finished call must wait until its line is on disk.
    fn sync_for(&self, entry: &AuditEntry) -> LineSync {
        let has_succeeded = matches!(entry.outcome, AuditOutcome::Succeeded(_));
        if !self.queue.is_required || !has_succeeded || !self.selection.has_method(entry.method) {
            return LineSync::Skipped;
        }

        match self.selection.details(entry) {
            Some(details) => LineSync::of(entry.method, &details),
            None => LineSync::Skipped,
        }
    }

    /// Waits until the response to a recorded call may be sent. Cancel safe.
    ///
    /// # Errors
    /// Returns the status that replaces the response to a write whose line isn't on disk.
    async fn sync(&self, sync: LineSync) -> Result<(), Status> {
        if sync == LineSync::Skipped {
            return Ok(());
        }

        let is_synced = self.queue.flush().await;
        if !is_synced && sync == LineSync::Required {
            return Err(Status::unavailable(
                "stentor: the call was applied, but this member can't write its audit log",
            ));
        }
        Ok(())
    }

    /// Queues an entry, unless it is certain that it won't be recorded.
    fn record(&self, entry: Box<AuditEntry>) {
        if self.selection.has_method(entry.method) || entry.is_refused() {
            self.queue.push(entry);
        }
    }
}
