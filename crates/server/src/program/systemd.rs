//! Notifies systemd of state changes (`Type=notify`) and pings its watchdog. Does nothing without systemd.

use std::future::pending;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::time::{MissedTickBehavior, interval};
use tracing::warn;

/// Notifies the service manager of a state change.
pub(crate) fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        warn!(%error, "can't notify systemd, which may stop this process");
    }
}

/// Asks the service manager to keep waiting for a start that exceeds `TimeoutStartSec=`. Call this again after each
/// `period`. Killing a slow start wouldn't help, since the next one would have the same work to do.
pub(crate) fn extend_start(period: Duration) {
    let extension_us = u32::try_from(3 * period.as_micros()).unwrap_or(u32::MAX);
    notify(NotifyState::ExtendTimeoutUsec(extension_us));
}

/// Pings the watchdog at half of its interval (`WatchdogSec=`) while the runtime is responsive. Never returns.
pub(crate) async fn ping_watchdog() {
    let period = sd_notify::watchdog_enabled().unwrap_or_default() / 2;
    if period.is_zero() {
        return pending().await;
    }

    let mut timer = interval(period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        timer.tick().await;
        notify(NotifyState::Watchdog);
    }
}
