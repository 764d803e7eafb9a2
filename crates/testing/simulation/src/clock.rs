//! Replaces the system clock by simulated time during a run, including in libraries.
//!
//! h2 uses `std::time::Instant` to drop its record of a stream one second after a reset. If the process was descheduled
//! for that long, the run would continue differently and couldn't be reproduced. hyper doesn't expose h2's setting for
//! this time, and turmoil and tokio simulate only tokio's clock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Simulated time in milliseconds; 0 to use the system clock.
static SIMULATED: AtomicU64 = AtomicU64::new(0);

/// Simulated time at the start of a run. Libraries subtract some minutes from it.
const BEGIN: Duration = Duration::from_secs(1_000_000);

/// Enables simulated time until it is dropped.
pub(crate) struct Simulated;

impl Simulated {
    pub(crate) fn begin() -> Simulated {
        Simulated::set(Duration::ZERO);
        Simulated
    }

    /// Sets the simulated time that has passed since the start.
    pub(crate) fn set(elapsed: Duration) {
        SIMULATED.store((BEGIN + elapsed).as_millis() as u64, Relaxed);
    }
}

impl Drop for Simulated {
    fn drop(&mut self) {
        SIMULATED.store(0, Relaxed);
    }
}

/// The function by which the standard library reads the time. On platforms other than 64-bit Linux, runs are
/// reproducible only at full speed.
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
mod system {
    use std::ffi::c_int;
    use std::sync::atomic::Ordering::Relaxed;

    use rustix::time::{ClockId, Timespec};

    use super::SIMULATED;

    /// Replaces the C library's function in this program.
    #[allow(unsafe_code)]
    #[unsafe(no_mangle)]
    extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
        // Clock ids of Linux.
        let clock = match clock {
            0 => ClockId::Realtime,
            1 => ClockId::Monotonic,
            2 => ClockId::ProcessCPUTime,
            3 => ClockId::ThreadCPUTime,
            4 => ClockId::MonotonicRaw,
            5 => ClockId::RealtimeCoarse,
            6 => ClockId::MonotonicCoarse,
            7 => ClockId::Boottime,
            _ => return -1,
        };
        let now = match (clock, SIMULATED.load(Relaxed)) {
            (ClockId::Monotonic, millis @ 1..) => Timespec {
                tv_sec: (millis / 1_000) as i64,
                tv_nsec: (millis % 1_000 * 1_000_000) as i64,
            },
            // Ask the kernel directly, since the C library's function is replaced.
            _ => rustix::time::clock_gettime(clock),
        };
        // SAFETY: POSIX requires callers to pass a valid pointer to a `struct timespec`. On 64-bit Linux its layout
        // equals that of rustix's `Timespec`.
        unsafe { time.write(now) };
        0
    }
}
