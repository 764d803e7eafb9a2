use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use stentor_client::raw::Client;
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use tokio::time::Instant;

use crate::failure::{CliFailure, Exit, Result, text};
use crate::go;
use crate::print::show;
use crate::progress::count_bar;
use crate::session::Session;

mod memory;
mod report;

use report::LoadReport;

/// Measure the performance of a cluster by writing to it
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CheckCommand {
    /// Write at a constant rate, and check throughput and latency
    #[command(after_help = "Example:\n  stentorctl check perf --load=m")]
    Perf {
        #[command(flatten)]
        common: Common,
        /// Prefix of the written keys, which are deleted afterwards
        #[arg(long, default_value = "/etcdctl-check-perf/")]
        prefix: String,
        /// Duration of the test
        #[arg(long, default_value = "60s", value_parser = go::parse_duration)]
        duration: Duration,
    },
    /// Write a fixed number of keys, and show how much memory the server needs for them
    #[command(after_help = "Example:\n  stentorctl check datascale --load=s")]
    Datascale {
        #[command(flatten)]
        common: Common,
        /// Prefix of the written keys, which are deleted afterwards
        #[arg(long, default_value = "/etcdctl-check-datascale/")]
        prefix: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Common {
    /// Size of the load: s(mall), m(edium), l(arge) or xl(arge)
    #[arg(long, default_value = "s")]
    load: String,
    /// Compact afterwards. That deletes the history of all keys, not only of those that the test has written
    #[arg(long)]
    auto_compact: bool,
    /// Defragment the server afterwards
    #[arg(long)]
    auto_defrag: bool,
}

/// Parameters of a load.
#[derive(Clone, Copy, Debug)]
struct Load {
    /// Maximum number of concurrent writes.
    writers: usize,
    /// The rate of `perf`.
    writes_per_second: u32,
    /// The number of keys that `datascale` writes.
    keys: u64,
}

const VALUE_BYTES: usize = 1024;

fn load_by_name(name: &str) -> Result<Load> {
    let (writers, writes_per_second, keys) = match name {
        "s" | "small" => (50, 150, 10_000),
        "m" | "medium" => (200, 1_000, 100_000),
        "l" | "large" => (500, 8_000, 1_000_000),
        "xl" | "xLarge" => (1_000, 15_000, 3_000_000),
        _ => {
            return Err(CliFailure::unsupported(format!(
                "unknown load option {name}"
            )));
        }
    };
    Ok(Load {
        writers,
        writes_per_second,
        keys,
    })
}

impl CheckCommand {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        match self {
            CheckCommand::Perf {
                common,
                prefix,
                duration,
            } => perf(session, &common, prefix, duration).await,
            CheckCommand::Datascale { common, prefix } => datascale(session, &common, prefix).await,
        }
    }
}

async fn perf(
    session: &Session,
    common: &Common,
    prefix: String,
    duration: Duration,
) -> Result<()> {
    let Load {
        writers,
        writes_per_second: rate,
        ..
    } = load_by_name(&common.load)?;
    let check_keys = CheckKeys::reserve(session, prefix).await?;

    let report = run_at_rate(writers, rate, duration, |index, due| {
        check_keys.put(index, due)
    })
    .await;
    check_keys.clean_up(common).await?;

    let (text, passed) = report.evaluate(rate);
    show(text)?;
    if passed {
        Ok(())
    } else {
        Err(CliFailure::silent(Exit::Error))
    }
}

/// Starts `rate` writes per second, with at most `writers` in flight. `put` gets each write's index and due time.
async fn run_at_rate<F>(
    writers: usize,
    rate: u32,
    duration: Duration,
    put: impl Fn(u64, Instant) -> F,
) -> LoadReport
where
    F: Future<Output = TimedWrite>,
{
    let mut report = LoadReport::default();
    let bar = count_bar(duration.as_secs(), "seconds");
    let start = Instant::now();
    let mut tick = tokio::time::interval(Duration::from_secs(1).div_f64(f64::from(rate)));
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Burst);

    let mut writes = FuturesUnordered::new();
    let mut next_index = 0;
    loop {
        // Process responses immediately. Otherwise the latency would include the wait for the next write.
        let due = tokio::select! {
            Some(write) = writes.next() => {
                report.record(write);
                continue;
            }
            // Measure from the time at which the write was due, even if no writer was free then.
            due = tick.tick(), if writes.len() < writers => due,
        };
        if start.elapsed() >= duration {
            break;
        }

        writes.push(put(next_index, due));
        next_index += 1;
        bar.set_position(start.elapsed().as_secs());
    }

    while let Some(write) = writes.next().await {
        report.record(write);
    }
    report.took = start.elapsed();
    report
}

async fn datascale(session: &Session, common: &Common, prefix: String) -> Result<()> {
    let Load { writers, keys, .. } = load_by_name(&common.load)?;
    let check_keys = CheckKeys::reserve(session, prefix).await?;
    show(format!(
        "Start data scale check for work load [{keys} key-value pairs, {VALUE_BYTES} bytes per key-value, {writers} \
         concurrent clients].\n"
    ))?;
    let bytes_before = server_memory(session, &check_keys.client).await?;

    let mut report = LoadReport::default();
    let bar = count_bar(keys, "keys");
    let mut puts =
        futures::stream::iter((0..keys).map(|index| check_keys.put(index, Instant::now())))
            .buffer_unordered(writers);
    while let Some(write) = puts.next().await {
        report.record(write);
        bar.inc(1);
    }
    drop(bar);

    let bytes_after = server_memory(session, &check_keys.client).await?;
    check_keys.clean_up(common).await?;

    if !report.errors.is_empty() {
        show(report.errors_text())?;
        return Err(CliFailure::silent(Exit::Error));
    }
    let megabytes = (bytes_after as f64 - bytes_before as f64) / f64::from(1 << 20);
    show(format!(
        "PASS: Approximate system memory used : {megabytes:.2} MB.\n"
    ))
}

/// Returns the server's resident memory in bytes, or fails the check.
async fn server_memory(session: &Session, client: &Client) -> Result<u64> {
    memory::resident_bytes(session, client)
        .await
        .map_err(|why| {
            CliFailure::error(format!(
                "FAIL: Could not read process_resident_memory_bytes: {why}"
            ))
        })
}

/// Result of a write: its duration or error.
type TimedWrite = Result<Duration, String>;

/// Keys below a prefix that only this check uses.
struct CheckKeys {
    client: Client,
    prefix: String,
    value: bytes::Bytes,
}

impl CheckKeys {
    /// Reserves a prefix. Fails if it contains keys, because cleaning up would delete them.
    async fn reserve(session: &Session, prefix: String) -> Result<CheckKeys> {
        let client = session.connect().await?;
        let (key, range_end) = KeyInterval::prefix(prefix.clone()).to_wire();
        let first_key = RangeRequest {
            key,
            range_end,
            limit: 1,
            ..Default::default()
        };

        let found = client.call(first_key).await?;
        if !found.kvs.is_empty() {
            let quoted = go::quote(prefix.as_bytes());
            let message = format!(
                "prefix {quoted} has keys. Delete with \"stentorctl del --prefix {prefix}\" first."
            );
            return Err(CliFailure::new(Exit::Interrupted, message));
        }

        Ok(CheckKeys {
            client,
            prefix,
            value: vec![b'x'; VALUE_BYTES].into(),
        })
    }

    async fn put(&self, index: u64, due: Instant) -> TimedWrite {
        let key = format!("{}{index:016x}", self.prefix).into();
        let request = PutRequest {
            key,
            value: self.value.clone(),
            ..Default::default()
        };

        match self.client.call(request).await {
            Ok(_) => Ok(due.elapsed()),
            Err(error) => Err(text(&error)),
        }
    }

    /// Deletes the written keys. Then compacts and defragments, if the flags ask for that.
    async fn clean_up(&self, common: &Common) -> Result<()> {
        let (key, range_end) = KeyInterval::prefix(self.prefix.clone()).to_wire();
        let delete = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        };
        let deleted = self.client.call(delete).await?;

        if common.auto_compact {
            let revision = deleted.header.map_or(0, |header| header.revision);
            show(format!("Compacting with revision {revision}\n"))?;
            self.client
                .call(CompactionRequest {
                    revision,
                    physical: true,
                })
                .await?;
            show(format!("Compacted with revision {revision}\n"))?;
        }

        if common.auto_defrag {
            let endpoint = self.client.endpoint();
            show(format!("Defragmenting \"{endpoint}\"\n"))?;
            self.client.call(DefragmentRequest {}).await?;
            show(format!("Defragmented \"{endpoint}\"\n"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the report of a test run with paused time in which each write takes `took`.
    async fn report_of_check(writers: usize, took: Duration) -> String {
        let put = |_, due: Instant| async move {
            tokio::time::sleep(took).await;
            Ok(due.elapsed())
        };
        run_at_rate(writers, 10, Duration::from_secs(10), put)
            .await
            .evaluate(10)
            .0
    }

    #[tokio::test(start_paused = true)]
    async fn latency_is_measured_until_the_response() {
        let expected = "PASS: Throughput is 10 writes/s\nPASS: Slowest request took 0.007000s\nPASS: Stddev is \
                        0.000000s\nPASS\n";
        assert_eq!(
            report_of_check(50, Duration::from_millis(7)).await,
            expected
        );
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_free_writer_counts_as_latency() {
        let text = report_of_check(1, Duration::from_millis(200)).await;
        assert!(
            text.contains("FAIL: Slowest request took too long"),
            "{text}"
        );
    }
}
