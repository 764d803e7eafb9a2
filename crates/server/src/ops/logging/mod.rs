//! Log output: each line is a JSON object, or text for humans.
//!
//! `{"level":"info","ts":"2026-01-02T15:04:05.999999Z","caller":"server/main.rs:12","msg":"...",...}`
//!
//! Lines that are repeated too often are suppressed and counted, and long texts are truncated, regardless of their
//! cause. Log files can be rotated and reopened. Logging never waits for an output.

mod file;
mod limit;
mod output;
mod record;
mod rotated;
#[cfg(test)]
mod tests;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io;
use std::panic::PanicHookInfo;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::config::LogConfig;
pub(crate) use file::LogFile;
use limit::Limiter;
pub(crate) use output::DROPPED_LINES;
use output::QueuedOutput;
use record::LogRecord;

/// Interval at which to call [`Logger::report_suppressed`].
pub const REPORT_SUPPRESSED_EVERY: Duration = limit::WINDOW;

/// Maximum time by which a stuck output delays the end of the process. Docker kills it 10 s after SIGTERM.
const FLUSH_TIME: Duration = Duration::from_secs(2);

/// Prefix of this project's crates. Other crates log only warnings and errors.
const OWN_TARGET_PREFIX: &str = "stentor";

/// Starts to write the log lines of this process to the configured outputs.
///
/// # Errors
/// Returns an error if a file can't be opened, or if logging was already started.
pub fn init(config: &LogConfig) -> io::Result<Logger> {
    let logger = Logger::open(config)?;
    install_panic_hook(logger.clone());

    tracing_subscriber::registry()
        .with(logger.clone())
        .try_init()
        .map_err(io::Error::other)?;
    Ok(logger)
}

/// Makes a panic in any thread abort the process, since the thread may leave inconsistent state behind. The panic is
/// logged in one line.
fn install_panic_hook(logger: Logger) {
    std::panic::set_hook(Box::new(move |info| {
        logger.write(&describe_panic(info));
        logger.flush();
        std::process::abort();
    }));
}

fn describe_panic(info: &PanicHookInfo<'_>) -> LogRecord {
    let payload = info.payload();
    let why = match payload.downcast_ref::<&str>() {
        Some(text) => text,
        None => payload.downcast_ref().map_or("unknown", String::as_str),
    };
    let caller = match info.location() {
        Some(at) => record::caller(at.file(), at.line()),
        None => String::new(),
    };
    let thread = std::thread::current();

    // The level is not "fatal", since some start scripts for etcd delete the data directory when they read that.
    let record = LogRecord::new("panic", caller, "panic: the process ends")
        .with("error", why.into())
        .with("thread", thread.name().unwrap_or("unnamed").into());

    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => record.with("backtrace", backtrace.to_string().into()),
        _ => record,
    }
}

/// Writes log lines. Clones share their state.
#[derive(Clone, Debug)]
pub struct Logger(Arc<LoggerState>);

#[derive(Debug)]
struct LoggerState {
    level: LevelFilter,
    outputs: Vec<QueuedOutput>,
    limiter: Mutex<Limiter>,
}

impl Logger {
    fn open(config: &LogConfig) -> io::Result<Logger> {
        let mut outputs = Vec::new();
        for output in &config.outputs {
            outputs.push(QueuedOutput::open(output, config)?);
        }

        let limiter = Mutex::new(Limiter::new(Instant::now()));
        Ok(Logger(Arc::new(LoggerState {
            level: config.level,
            outputs,
            limiter,
        })))
    }

    /// Reopens all log files, after another program has moved them. If one can't be opened, logs the error and keeps
    /// using the previous file.
    pub fn reopen(&self) {
        for output in &self.0.outputs {
            output.reopen();
        }
        tracing::info!("reopened log files");
    }

    /// Blocks until the queued lines are written, unless an output is stuck. Call it before the process ends.
    pub fn flush(&self) {
        self.flush_until(Instant::now() + FLUSH_TIME);
    }

    fn flush_until(&self, deadline: Instant) {
        for output in &self.0.outputs {
            output.flush(deadline);
        }
    }

    /// Logs how many repeated lines were suppressed, if the current counting period is over. New log lines also trigger
    /// this report.
    pub fn report_suppressed(&self) {
        let suppressed = self.0.limiter.lock().next_window(Instant::now());
        for record in &suppressed {
            self.write(record);
        }
    }

    fn write(&self, record: &LogRecord) {
        for output in &self.0.outputs {
            output.push(record);
        }
    }
}

impl<S: Subscriber> Layer<S> for Logger {
    fn enabled(&self, metadata: &tracing::Metadata<'_>, _: Context<'_, S>) -> bool {
        let max_level = if metadata.target().starts_with(OWN_TARGET_PREFIX) {
            self.0.level
        } else {
            self.0.level.min(LevelFilter::WARN)
        };
        *metadata.level() <= max_level
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.0.level)
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let record = LogRecord::of(event);

        // Debug logging is never rate-limited.
        if *event.metadata().level() <= Level::INFO {
            self.report_suppressed();
            let callsite = event.metadata().callsite();
            if !self.0.limiter.lock().admit(callsite, &record) {
                return;
            }
        }

        self.write(&record);
    }
}
