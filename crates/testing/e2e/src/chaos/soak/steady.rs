//! A well-behaved client that measures latency. It reads and writes at a constant rate, and switches to another member
//! if one doesn't respond.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use parking_lot::Mutex;
use stentor_checks::history::ClientRequest;
use stentor_checks::keys::Keys;
use stentor_checks::workload::KEYS;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::chaos::load::Shared;
use crate::client::Client;

/// Number of concurrent tasks. Half of them write, the others read.
const TASKS: usize = 4;
/// Interval between two operations of a task.
const INTERVAL: Duration = Duration::from_millis(25);
/// Pause before trying another member.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The running client.
pub(super) struct SteadyClient {
    samples: Arc<Mutex<Vec<LatencySample>>>,
    is_over: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

/// Duration of an operation. An operation that takes longer than [`INTERVAL`] also counts for the operations that were
/// due meanwhile. Otherwise a server that stops responding would delay only a single operation (coordinated omission).
#[derive(Clone, Copy, Debug)]
struct LatencySample {
    due: Instant,
    latency: Duration,
}

/// Latencies of a period, shortest first.
#[derive(Debug)]
pub(super) struct Latencies {
    completed: Vec<Duration>,
    pending: usize,
}

impl SteadyClient {
    /// Starts the client on its own connections to these endpoints.
    pub(super) fn start(shared: &Arc<Shared>, endpoints: &[String]) -> Result<SteadyClient> {
        let mut steady = SteadyClient {
            samples: Arc::default(),
            is_over: Arc::default(),
            tasks: JoinSet::new(),
        };
        for number in 0..TASKS {
            let clients = endpoints
                .iter()
                .map(|endpoint| Client::lazy(endpoint))
                .collect::<Result<_>>()?;
            let samples = steady.samples.clone();
            let is_over = steady.is_over.clone();
            steady
                .tasks
                .spawn(work(shared.clone(), clients, number, samples, is_over));
        }
        Ok(steady)
    }

    /// Returns the latencies of the operations that were due in a period.
    pub(super) fn latencies(&self, begin: Instant, duration: Duration) -> Latencies {
        let samples = self.samples.lock();
        let due = begin..begin + duration;
        let completed = samples
            .iter()
            .filter(|sample| due.contains(&sample.due))
            .map(|sample| sample.latency);
        Latencies::new(completed.collect(), duration)
    }

    /// Stops the client after all running operations have completed or timed out.
    pub(super) async fn stop(mut self) -> Result<()> {
        self.is_over.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended?;
        }
        Ok(())
    }
}

async fn work(
    shared: Arc<Shared>,
    clients: Vec<Client>,
    number: usize,
    samples: Arc<Mutex<Vec<LatencySample>>>,
    is_over: Arc<AtomicBool>,
) {
    let mut member = number;
    let mut due = Instant::now();
    while !is_over.load(Ordering::Relaxed) {
        sleep_until(due).await;

        while shared
            .operate(&clients[member % clients.len()], "steady", |value| {
                request(number, value)
            })
            .await
            .is_err()
        {
            if is_over.load(Ordering::Relaxed) {
                return;
            }
            member += 1;
            sleep(RETRY_DELAY).await;
        }

        let completed = Instant::now();
        let mut samples = samples.lock();
        while due < completed {
            samples.push(LatencySample {
                due,
                latency: completed - due,
            });
            due += INTERVAL;
        }
    }
}

/// Returns the request that a task repeats. Tasks with an even number write, and the others read.
fn request(task: usize, value: Bytes) -> ClientRequest {
    let key = KEYS[task % KEYS.len()].to_owned();
    match task % 2 {
        0 => ClientRequest::Put {
            key,
            value,
            lease: 0,
        },
        _ => ClientRequest::Read {
            keys: Keys::One(key),
            serializable: false,
        },
    }
}

impl Latencies {
    fn new(mut completed: Vec<Duration>, duration: Duration) -> Latencies {
        completed.sort_unstable();
        // Allow for one operation per task at the limits of the period.
        let due = operations_in(duration).saturating_sub(TASKS);
        let pending = due.saturating_sub(completed.len());
        Latencies { completed, pending }
    }

    /// Returns the 99th percentile, excluding operations that were due during a single pause of this length, or `None`
    /// if too many operations got no response.
    pub(super) fn p99(&self, pause: Duration) -> Option<Duration> {
        let all = self.completed.len() + self.pending;
        let kept = all.saturating_sub(operations_in(pause));
        self.completed
            .get((kept * 99).div_ceil(100).checked_sub(1)?)
            .copied()
    }
}

/// Returns the number of operations due in that time.
fn operations_in(time: Duration) -> usize {
    TASKS * (time.as_millis() / INTERVAL.as_millis()) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    const DURATION: Duration = Duration::from_secs(10);

    /// Creates `fast` operations of 1 ms each, and some slow ones.
    fn latencies(fast: usize, slow: usize) -> Latencies {
        let fast = vec![Duration::from_millis(1); fast];
        let slow = vec![Duration::from_secs(1); slow];
        Latencies::new([slow, fast].concat(), DURATION)
    }

    /// Returns the p99 in milliseconds.
    fn p99(fast: usize, slow: usize) -> Option<u128> {
        Some(latencies(fast, slow).p99(Duration::ZERO)?.as_millis())
    }

    #[test]
    fn p99_counts_slow_and_missing_responses() {
        assert_eq!(operations_in(DURATION), 1600);
        assert_eq!(p99(1600, 0), Some(1));
        assert_eq!(p99(1584, 16), Some(1), "1 % of the operations may be slow");
        assert_eq!(p99(1583, 17), Some(1000));
        assert_eq!(p99(1500, 0), None, "missing responses count as the slowest");
    }

    #[test]
    fn p99_excludes_one_pause() {
        let pause = Duration::from_secs(1);
        assert_eq!(latencies(1440, 160).p99(pause).unwrap().as_millis(), 1);
        assert_eq!(latencies(1400, 200).p99(pause).unwrap().as_millis(), 1000);
    }
}
