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

/// Asks the service manager to wait for a start that takes longer than `TimeoutStartSec=`. The next call must follow
/// after `period`. Ending such a start wouldn't help, since the next one would have the same work.
pub(crate) fn extend_start(period: Duration) {
    notify(NotifyState::ExtendTimeoutUsec(
        u32::try_from(3 * period.as_micros()).unwrap_or(u32::MAX),
    ));
}

/// Pings the watchdog at half of its interval (`WatchdogSec=`) while the runtime is responsive. Never returns.
pub(crate) async fn ping_watchdog() {
    let every = sd_notify::watchdog_enabled()
        .map(|timeout| timeout / 2)
        .filter(|every| !every.is_zero());
    let Some(every) = every else {
        return pending().await;
    };
    let mut timer = interval(every);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        timer.tick().await;
        notify(NotifyState::Watchdog);
    }
}
