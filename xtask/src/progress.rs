//! Reports the current step of a build, and estimates the remaining time.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Interval at which a long step is announced again, since the compiler's output scrolls it away.
const REMINDER: Duration = Duration::from_secs(30);

/// The steps of a build.
pub(crate) struct Progress {
    steps: usize,
    started_steps: usize,
    /// When the build should end, if it starts with empty caches.
    expected_end: Option<Instant>,
}

impl Progress {
    /// Starts a build. `cpu_time` is what it is expected to need on all cores together.
    pub(crate) fn new(steps: usize, cpu_time: Option<Duration>) -> Progress {
        // The crates depend on each other, so more cores than these are mostly idle.
        let cores = crate::machine::cores().min(6) as u32;
        Progress {
            steps,
            started_steps: 0,
            expected_end: cpu_time.map(|time| Instant::now() + time / cores),
        }
    }

    /// Announces and runs the next step.
    pub(crate) fn step<T>(&mut self, name: &str, work: impl FnOnce() -> T) -> T {
        self.started_steps += 1;
        self.announce(name);

        let progress = &*self;
        std::thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(REMINDER) == Err(RecvTimeoutError::Timeout) {
                    progress.announce(name);
                }
            });
            work()
        })
    }

    fn announce(&self, name: &str) {
        let left = match self.expected_end {
            Some(end) => time_left(end.saturating_duration_since(Instant::now())),
            None => String::new(),
        };
        println!("==> [{}/{}] {name}{left}", self.started_steps, self.steps);
    }
}

fn time_left(left: Duration) -> String {
    match left.as_secs().div_ceil(60) {
        0 => " (this takes longer than usual)".to_owned(),
        minutes => format!(" (about {minutes} min until the server starts)"),
    }
}
