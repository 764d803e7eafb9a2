//! The sizes at which loads run.

use std::time::Duration;

/// Size of a run.
#[derive(Clone, Copy, PartialEq, clap::ValueEnum, serde::Serialize, serde::Deserialize)]
pub(crate) enum Size {
    /// Shows only that a row works; timings are meaningless.
    Tiny,
    /// Some seconds.
    Quick,
    /// The size to which the goals apply.
    Full,
}

impl Size {
    pub(crate) fn pick<T>(self, tiny: T, quick: T, full: T) -> T {
        match self {
            Size::Tiny => tiny,
            Size::Quick => quick,
            Size::Full => full,
        }
    }

    /// Returns a value that is smaller only in tests.
    pub(crate) fn or_tiny<T>(self, usual: T, tiny: T) -> T {
        if self == Size::Tiny { tiny } else { usual }
    }

    /// Duration of a measured phase.
    pub(crate) fn phase(self) -> Duration {
        Duration::from_millis(self.pick(100, 800, 5_000))
    }

    /// Like [`Size::phase`], for rows that need more seconds at full size.
    pub(crate) fn long_phase(self, seconds: u64) -> Duration {
        if self == Size::Full {
            Duration::from_secs(seconds)
        } else {
            self.phase()
        }
    }

    pub(crate) fn warm_up(self) -> Duration {
        Duration::from_millis(self.or_tiny(500, 20))
    }

    /// Required idle time after loading data. Stentor checks every two seconds whether to flush.
    pub(crate) fn rest(self) -> Duration {
        Duration::from_millis(self.pick(10, 200, 2_500))
    }

    /// Time for memory to settle: allocators return free memory after some seconds.
    pub(crate) fn settle(self) -> Duration {
        Duration::from_millis(self.pick(50, 1_500, 12_000))
    }
}
