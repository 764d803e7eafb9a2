//! Repeats an operation, and counts its failures instead of ending with the first one.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout};

use crate::load::latency::now;
use crate::load::work::Turn;

/// Time after which a client gives up an operation.
const DEADLINE: Duration = Duration::from_secs(30);

/// Result of a cell on one server.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) succeeded: u32,
    pub(super) failed: u32,
    pub(super) elapsed: Duration,
    pub(super) first_error: Option<anyhow::Error>,
    /// Mean time of an operation for the slowest client without a failure. In a total, fast clients would hide it.
    pub(super) time: Option<Duration>,
    /// CPU time of the servers for each operation.
    pub(super) cpu: Option<Duration>,
}

impl Tally {
    pub(super) fn of_failure(error: anyhow::Error) -> Tally {
        Tally {
            failed: 1,
            first_error: Some(error),
            ..Tally::default()
        }
    }

    pub(super) fn fail(&mut self, error: anyhow::Error) {
        self.failed += 1;
        self.first_error.get_or_insert(error);
    }
}

/// Lets each client take one turn, and further ones until `time` is over or it fails. With a `rate`, no turn starts before
/// it is due, and that wait isn't counted.
pub(super) async fn repeat<C>(
    time: Duration,
    rate: Option<f64>,
    clients: impl IntoIterator<Item = C>,
) -> Tally
where
    C: AsyncFnMut(Turn) -> Result<()> + 'static,
{
    let tally = Rc::new(RefCell::new(Tally::default()));
    let next = Rc::new(Cell::new(0));
    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for mut client in clients {
        let tally = tally.clone();
        let next = next.clone();
        tasks.spawn_local(async move {
            let mut idle = Duration::ZERO;
            for turns in 1.. {
                let number = next.replace(next.get() + 1);
                let due = rate.map_or(start, |rate| {
                    start + Duration::from_secs_f64(number as f64 / rate)
                });
                let ready = Instant::now();
                if due > ready {
                    sleep_until(due.into()).await;
                    idle += ready.elapsed();
                }
                let turn = Turn {
                    number,
                    start: now(),
                };
                match timeout(DEADLINE, client(turn))
                    .await
                    .context("no response in time")
                    .flatten()
                {
                    Ok(()) => tally.borrow_mut().succeeded += 1,
                    Err(error) => return tally.borrow_mut().fail(error),
                }
                if start.elapsed() >= time {
                    let mut tally = tally.borrow_mut();
                    tally.time = tally
                        .time
                        .max(Some(start.elapsed().saturating_sub(idle) / turns));
                    return;
                }
            }
        });
    }
    tasks.join_all().await;
    Tally {
        elapsed: start.elapsed(),
        ..tally.take()
    }
}
