//! Options of the workloads.

use std::time::Duration;

use crate::clients::Pace;

/// Size of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Size {
    /// Checks only that it works; timings are meaningless.
    Tiny,
    /// Covers all goals in three minutes.
    Quick,
    /// A few seconds.
    Small,
    /// The sizes to which the goals apply.
    Full,
}

/// Options of a workload. Unset ones default to the value for the size.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Size of the run
    #[arg(skip = Size::Small)]
    pub size: Size,
    /// Seconds of each measured phase
    #[arg(long)]
    pub seconds: Option<f64>,
    /// Number of clients
    #[arg(long)]
    pub clients: Option<usize>,
    /// Clients per connection (16)
    #[arg(long)]
    pub per_connection: Option<usize>,
    /// Calls per second in total, independently of responses; latency is measured from the due time. Without it, each
    /// client waits for its previous response
    #[arg(long)]
    pub rate: Option<f64>,
    /// Number of keys
    #[arg(long)]
    pub keys: Option<u64>,
    /// Number of nodes of the simulated Kubernetes cluster
    #[arg(long)]
    pub nodes: Option<u64>,
    /// Number of leases
    #[arg(long)]
    pub leases: Option<u64>,
    /// Keys per page; puts per transaction
    #[arg(long)]
    pub batch: Option<u64>,
    /// Number of watchers
    #[arg(long)]
    pub watchers: Option<usize>,
    /// Number of watch streams
    #[arg(long)]
    pub streams: Option<usize>,
    /// Number of connections for these streams
    #[arg(long)]
    pub connections: Option<usize>,
    /// Number of writers
    #[arg(long)]
    pub writers: Option<usize>,
    /// Number of revisions in history
    #[arg(long)]
    pub revisions: Option<u64>,
    /// Bytes of each value
    #[arg(long)]
    pub value_size: Option<usize>,
}

impl Options {
    /// Creates options with only a size.
    pub fn of(size: Size) -> Options {
        Options {
            size,
            seconds: None,
            clients: None,
            per_connection: None,
            rate: None,
            keys: None,
            nodes: None,
            leases: None,
            batch: None,
            watchers: None,
            streams: None,
            connections: None,
            writers: None,
            revisions: None,
            value_size: None,
        }
    }

    /// Changes the default size of values.
    #[must_use]
    pub fn with_value_size(&self, bytes: usize) -> Options {
        Options { value_size: self.value_size.or(Some(bytes)), ..self.clone() }
    }

    /// Returns the equivalent command-line arguments.
    pub fn arguments(&self) -> Vec<String> {
        let count = |count: Option<usize>| count.map(|count| count as u64);
        let fractions = [("--seconds", self.seconds), ("--rate", self.rate)];
        let counts = [
            ("--clients", count(self.clients)),
            ("--per-connection", count(self.per_connection)),
            ("--keys", self.keys),
            ("--nodes", self.nodes),
            ("--leases", self.leases),
            ("--batch", self.batch),
            ("--watchers", count(self.watchers)),
            ("--streams", count(self.streams)),
            ("--connections", count(self.connections)),
            ("--writers", count(self.writers)),
            ("--revisions", self.revisions),
            ("--value-size", count(self.value_size)),
        ];
        let fractions = fractions.into_iter().filter_map(|(name, value)| Some([name.to_owned(), value?.to_string()]));
        let counts = counts.into_iter().filter_map(|(name, value)| Some([name.to_owned(), value?.to_string()]));
        let full = (self.size == Size::Full).then(|| "--full".to_owned());
        full.into_iter().chain(fractions.chain(counts).flatten()).collect()
    }

    /// Selects a value by size. Quick runs use the small one.
    pub fn pick<T>(&self, tiny: T, small: T, full: T) -> T {
        match self.size {
            Size::Tiny => tiny,
            Size::Quick | Size::Small => small,
            Size::Full => full,
        }
    }

    /// Selects a value by size.
    pub fn each<T>(&self, tiny: T, quick: T, small: T, full: T) -> T {
        if self.size == Size::Quick { quick } else { self.pick(tiny, small, full) }
    }

    /// Duration of a measured phase.
    pub fn phase(&self) -> Duration {
        Duration::from_secs_f64(self.seconds.unwrap_or(self.each(0.1, 0.8, 2.0, 5.0)).clamp(0.001, 86_400.0))
    }

    /// Like [`Options::phase`], with a longer default for rows that need it. Quick runs are not extended.
    pub fn phase_or(&self, longer: Duration) -> Duration {
        if self.seconds.is_none() && self.size >= Size::Small { longer } else { self.phase() }
    }

    /// Time limit for a workload.
    pub fn longest(&self) -> Duration {
        let minutes = self.each(2, 2, 10, 60);
        Duration::from_secs(60 * minutes) + self.phase() * 100
    }

    /// Duration of the warm-up.
    pub fn warm_up(&self) -> Duration {
        self.phase().min(Duration::from_millis(500))
    }

    /// Required idle time before measuring. Stentor checks every two seconds whether to flush.
    pub fn rest(&self) -> Duration {
        Duration::from_millis(self.each(10, 200, 2_500, 2_500))
    }

    /// Time for memory to settle: allocators return free memory after some seconds. Quick runs don't wait.
    pub fn settle(&self) -> Duration {
        Duration::from_millis(self.each(50, 1_500, 12_000, 12_000))
    }

    /// Returns the pace at which clients send requests.
    pub fn pace(&self) -> Pace {
        self.rate.map_or(Pace::Closed, Pace::Open)
    }

    /// Size of each value in bytes.
    pub fn value_size(&self) -> usize {
        self.value_size.unwrap_or(256)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chosen_durations_override_defaults() {
        let phase = |size, seconds| Options { seconds, ..Options::of(size) }.phase_or(Duration::from_secs(30));
        assert_eq!(phase(Size::Full, None), Duration::from_secs(30));
        assert_eq!(phase(Size::Small, Some(2.0)), Duration::from_secs(2));
        assert_eq!(phase(Size::Quick, None), Options::of(Size::Quick).phase());
    }
}
