//! Progress bars and spinners on standard error. They are shown only on a terminal, and removed when they are dropped.

use std::convert::Infallible;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::sleep;

/// Time before a spinner appears on a terminal.
const SPINNER_DELAY: Duration = Duration::from_secs(1);

/// Time between the lines that replace a spinner without a terminal.
const STATUS_LINE_INTERVAL: Duration = Duration::from_secs(10);

fn bar(total: u64, template: &str) -> ProgressBar {
    ProgressBar::new(total).with_style(
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()),
    )
}

/// Creates a bar that counts items.
pub(crate) fn count_bar(total: u64, label: &'static str) -> ProgressBar {
    bar(total, "{msg} [{bar:40}] {pos}/{len} {per_sec} {eta}").with_message(label)
}

/// Creates a line that counts items whose number isn't known beforehand.
pub(crate) fn counter(label: &'static str) -> ProgressBar {
    bar(u64::MAX, "{spinner} {pos} {msg}").with_message(label)
}

/// Creates a bar that counts bytes, with a length that is set later.
pub(crate) fn bytes_bar(label: &'static str) -> ProgressBar {
    bar(
        0,
        "{msg} [{bar:40}] {bytes}/{total_bytes} {bytes_per_sec} {eta}",
    )
    .with_message(label)
}

/// Shows a spinner while a call runs. Without a terminal, prints a line from time to time.
pub(crate) async fn with_spinner<T>(label: impl Into<String>, call: impl Future<Output = T>) -> T {
    tokio::select! {
        result = call => result,
        never = spin(label.into()) => match never {},
    }
}

async fn spin(label: String) -> Infallible {
    let bar = bar(0, "{spinner} {msg} ({elapsed})");
    // Without a terminal the bar stays hidden, so this loop never ends.
    while bar.is_hidden() {
        sleep(STATUS_LINE_INTERVAL).await;
        eprintln!("still {label} after {} s", bar.elapsed().as_secs());
    }

    sleep(SPINNER_DELAY).await;
    bar.set_message(label);
    loop {
        bar.tick();
        sleep(Duration::from_millis(100)).await;
    }
}
