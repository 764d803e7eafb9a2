//! The audit log: the user, method, keys and result of each call.
//!
//! It wraps the services, so that no method can be forgotten, and never delays a call:
//!
//! 1. `layer.rs` notes what is known of a call, and keeps its request message as it is. Calls that the interceptor of
//!    the services refuses don't get there, and are noted separately.
//! 2. `queue.rs` passes these entries to the thread of the log. If the thread can't keep up, for example because the
//!    disk is full, entries are dropped and counted.
//! 3. `writer.rs`, on that thread, decodes the requests (`details.rs`), selects what to record, and writes a line of
//!    JSON for each call (`line.rs`).

mod details;
mod entry;
mod layer;
mod line;
mod queue;
mod writer;

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use axum::middleware;
use stentor_grpc::{Audit, Method, methods};
use stentor_node::Accounts;
use stentor_transport::Interceptor;
use tonic::service::Routes;

use crate::config::AuditConfig;
use crate::logging::LogFile;
use crate::metrics::AuditMetrics;

use entry::{Entry, Outcome, Request};
pub(crate) use line::unescape;
use queue::Queue;
use writer::Writer;

/// Maximum memory for entries that have not been written yet, in bytes.
const QUEUE_BYTES: usize = 64 << 20;

/// Maximum time to write the last entries when the log is closed.
const CLOSE_TIME: Duration = Duration::from_secs(1);

/// An open audit log. It is closed when dropped, which waits up to a second for its last lines.
#[derive(Debug)]
pub struct AuditLog {
    recorder: Recorder,
    /// Taken when the log is closed.
    thread: Option<JoinHandle<()>>,
}

impl AuditLog {
    /// Opens the file and starts the thread that writes it.
    ///
    /// # Errors
    /// Returns an error if the file can't be opened or the thread can't be started.
    pub fn open(config: &AuditConfig, metrics: &AuditMetrics) -> io::Result<AuditLog> {
        let file = LogFile::open_private(&config.path, config.rotation)?;
        let queue = Arc::new(Queue::new(QUEUE_BYTES, metrics.dropped.clone()));
        let writer = Writer::new(queue.clone(), file, config, metrics.clone());
        let thread = thread::Builder::new().name("audit-log".to_owned()).spawn(move || writer.run())?;
        Ok(AuditLog { recorder: Recorder { queue, reads: config.reads }, thread: Some(thread) })
    }

    /// Returns a function that opens the file again, after another program has moved it.
    pub fn reopener(&self) -> impl Fn() + Send + Sync + use<> {
        let queue = self.recorder.queue.clone();
        move || queue.reopen()
    }

    /// Records the calls of these services.
    pub(crate) fn wrap(&self, routes: Routes) -> Routes {
        let layer = middleware::from_fn_with_state(self.recorder.clone(), layer::record);
        Routes::from(routes.into_axum_router().layer(layer))
    }

    /// Records the calls that the interceptor refuses.
    pub(crate) fn observe(&self, interceptor: Interceptor, accounts: Arc<Accounts>) -> Interceptor {
        let recorder = self.recorder.clone();
        interceptor.on_refusal(move |call, status| {
            if let Some(method) = audited(call.path) {
                let entry = Entry {
                    user: stentor_dataplane::user(&accounts, call),
                    outcome: Outcome::Failed(Box::new(status.clone())),
                    ..Entry::new(method, call.extensions, Request::Unread)
                };
                recorder.record(Box::new(entry));
            }
        })
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        if !self.recorder.queue.close(CLOSE_TIME) {
            // The disk may never respond.
            tracing::warn!("the last records of the audit log may be lost, because the disk doesn't respond");
        } else if let Some(thread) = self.thread.take() {
            // The thread has nothing left to do. A panic has been reported already.
            let _ = thread.join();
        }
    }
}

/// Returns the method at `path`, unless none of its calls are recorded.
fn audited(path: &str) -> Option<&'static Method> {
    methods::find(path).filter(|method| method.audit != Audit::Never)
}

/// Adds entries to the audit log.
#[derive(Clone, Debug)]
struct Recorder {
    queue: Arc<Queue>,
    /// True if successful reads are recorded.
    reads: bool,
}

impl Recorder {
    /// Queues an entry, unless it is certain that it won't be recorded.
    fn record(&self, entry: Box<Entry>) {
        let is_wanted = match entry.method.audit {
            Audit::Always => true,
            Audit::Reads if self.reads => true,
            // The writer determines whether the failure is a refusal.
            _ => matches!(entry.outcome, Outcome::Failed(_)),
        };
        if is_wanted {
            self.queue.push(entry);
        }
    }
}
