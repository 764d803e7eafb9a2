//! Sends the [timelines](stentor_transport::timeline) of sampled calls to an OpenTelemetry collector.
//!
//! A call only adds its spans to a bounded queue, or drops them if that is full. One task of the member
//! exports them. The SDK's own processor would add a thread that the member doesn't own.

mod spans;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::future::BoxFuture;
use opentelemetry::KeyValue;
use opentelemetry_otlp::{ExporterBuildError, SpanExporter, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use stentor_transport::timeline::Tracer;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;
use tracing::{info, warn};

use self::spans::CallSampler;
use crate::config::TraceConfig;

/// Maximum number of spans that wait for the collector. They take a few megabytes.
const QUEUED_SPANS: usize = 8_192;

/// Maximum number of spans in a request, which stays well below the 4 MiB that collectors accept.
const BATCH_SPANS: usize = 1_024;
const _: () = assert!(BATCH_SPANS <= QUEUED_SPANS);

/// Pause after a batch that wasn't full, so that the next calls share a request.
const BATCH_PAUSE: Duration = Duration::from_millis(100);

/// Maximum time for one batch. This is OTLP's default.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time by which the last spans delay a shutdown.
const STOP_TIME: Duration = Duration::from_millis(500);

/// Reason why traces can't be exported.
#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error("--distributed-tracing-address must be HOST:PORT or unix:PATH")]
    Address(#[from] tonic::transport::Error),
    #[error("check the variables OTEL_EXPORTER_OTLP_*: {0}")]
    Exporter(#[from] ExporterBuildError),
}

/// Returns the tracer for calls, and the task that exports their spans until `stop`. A mistake in the
/// settings is only logged, since etcd starts with any address.
pub(crate) fn start(
    config: &TraceConfig,
    stop: CancellationToken,
) -> Option<(Arc<dyn Tracer>, BoxFuture<'static, ()>)> {
    let exporter = exporter(config)
        .inspect_err(|error| warn!(%error, "distributed tracing is disabled"))
        .ok()?;

    let (sender, spans) = mpsc::channel(QUEUED_SPANS);
    let queue = Arc::new(SpanQueue {
        sender,
        dropped: AtomicU64::new(0),
    });
    let tracer = CallSampler::new(config.sampling_ratio, queue.clone());
    let task = ExportTask {
        exporter,
        spans,
        queue,
        is_failing: false,
    };
    Some((Arc::new(tracer), Box::pin(task.run(stop))))
}

fn exporter(config: &TraceConfig) -> Result<SpanExporter, SetupError> {
    let channel = Endpoint::from_shared(config.url.clone())?
        .connect_timeout(EXPORT_TIMEOUT)
        .connect_lazy();
    let mut exporter = SpanExporter::builder()
        .with_tonic()
        .with_channel(channel)
        .build()?;

    let resource = Resource::builder()
        .with_service_name(config.service_name.clone())
        .with_attribute(KeyValue::new(
            "service.instance.id",
            config.instance_id.clone(),
        ))
        .build();
    exporter.set_resource(&resource);
    Ok(exporter)
}

/// The spans that wait for the collector.
#[derive(Debug)]
struct SpanQueue {
    sender: mpsc::Sender<SpanData>,
    /// Number of lost spans that weren't logged yet.
    dropped: AtomicU64,
}

impl SpanQueue {
    /// Adds all of the spans or none, since a call with missing steps would mislead.
    fn push(&self, spans: Vec<SpanData>) {
        let Ok(permits) = self.sender.try_reserve_many(spans.len()) else {
            self.dropped.fetch_add(spans.len() as u64, Relaxed);
            return;
        };
        for (permit, span) in permits.zip(spans) {
            permit.send(span);
        }
    }
}

struct ExportTask {
    exporter: SpanExporter,
    spans: mpsc::Receiver<SpanData>,
    queue: Arc<SpanQueue>,
    /// True if the last export failed. An outage is logged once.
    is_failing: bool,
}

impl ExportTask {
    async fn run(mut self, stop: CancellationToken) {
        let deadline = async {
            stop.cancelled().await;
            sleep(STOP_TIME).await;
        };
        tokio::select! {
            biased;
            () = deadline => {}
            () = self.export_all(&stop) => {}
        }
    }

    /// Exports spans until the member stops and none are left.
    async fn export_all(&mut self, stop: &CancellationToken) {
        loop {
            let mut batch = Vec::new();
            let count = tokio::select! {
                biased;
                count = self.spans.recv_many(&mut batch, BATCH_SPANS) => count,
                () = stop.cancelled() => return,
            };

            self.export(batch).await;
            if count < BATCH_SPANS {
                stop.run_until_cancelled(sleep(BATCH_PAUSE)).await;
            }
        }
    }

    async fn export(&mut self, batch: Vec<SpanData>) {
        let count = batch.len() as u64;
        let error = match timeout(EXPORT_TIMEOUT, self.exporter.export(batch)).await {
            Ok(Ok(())) => return self.report_losses(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the collector doesn't respond".to_owned(),
        };

        self.queue.dropped.fetch_add(count, Relaxed);
        if !std::mem::replace(&mut self.is_failing, true) {
            warn!(
                error,
                "can't send traces: check the collector at --distributed-tracing-address"
            );
        }
    }

    /// After a successful export, logs the end of an outage or the number of dropped spans, if any.
    fn report_losses(&mut self) {
        let dropped_spans = self.queue.dropped.swap(0, Relaxed);
        if std::mem::take(&mut self.is_failing) {
            info!(dropped_spans, "the collector accepts traces again");
        } else if dropped_spans > 0 {
            warn!(
                dropped_spans,
                "traces arise faster than they can be sent: sample fewer calls"
            );
        }
    }
}
