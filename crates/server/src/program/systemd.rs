//! Notifies systemd of state changes (`Type=notify`) and pings its watchdog. Does nothing without systemd.

use std::ffi::OsStr;
use std::future::pending;
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::time::{MissedTickBehavior, interval};
use tracing::warn;

/// Notifies the service manager of a state change.
pub(crate) fn notify(state: NotifyState<'_>) {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET")
        && let Err(error) = send(&socket, &state)
    {
        warn!(%error, "can't notify systemd, which may stop this process");
    }
}

/// Unlike `sd_notify::notify`, this also knows abstract sockets.
fn send(socket: &OsStr, state: &NotifyState<'_>) -> io::Result<usize> {
    let address = match socket.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address)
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
