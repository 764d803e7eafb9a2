//! Progress bars and spinners on standard error. They are shown only on a terminal, and removed when they are dropped.

use std::convert::Infallible;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::sleep;

/// Time before a spinner appears on a terminal.
const DELAY: Duration = Duration::from_secs(1);

/// Time between the lines that replace a spinner without a terminal.
const INTERVAL: Duration = Duration::from_secs(10);

fn bar(total: u64, template: &str) -> ProgressBar {
    ProgressBar::new(total).with_style(
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()),
    )
}

/// Creates a bar that counts items.
pub(crate) fn count_bar(total: u64, what: &'static str) -> ProgressBar {
    bar(total, "{msg} [{bar:40}] {pos}/{len} {per_sec} {eta}").with_message(what)
}

/// Creates a bar that counts bytes, with a length that is set later.
pub(crate) fn bytes_bar(what: &'static str) -> ProgressBar {
    bar(
        0,
        "{msg} [{bar:40}] {bytes}/{total_bytes} {bytes_per_sec} {eta}",
    )
    .with_message(what)
}

/// Shows a spinner while a call runs. Without a terminal, prints a line from time to time.
pub(crate) async fn waiting<T>(what: impl Into<String>, call: impl Future<Output = T>) -> T {
    tokio::select! {
        result = call => result,
        never = spin(what.into()) => match never {},
    }
}

async fn spin(what: String) -> Infallible {
    let bar = bar(0, "{spinner} {msg} ({elapsed})");
    while bar.is_hidden() {
        sleep(INTERVAL).await;
        eprintln!("still {what} after {} s", bar.elapsed().as_secs());
    }
    sleep(DELAY).await;
    bar.set_message(what);
    loop {
        bar.tick();
        sleep(Duration::from_millis(100)).await;
    }
}
