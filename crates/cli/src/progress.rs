//! Progress bars and spinners on standard error. Bars are shown only on a terminal.

use std::io::IsTerminal as _;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::task::JoinHandle;
use tokio::time::sleep;

fn target() -> ProgressDrawTarget {
    if std::io::stderr().is_terminal() { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// A progress bar, removed when this is dropped. Its length may be unknown at first.
#[derive(Debug)]
pub(crate) struct Bar(ProgressBar);

impl Bar {
    /// Creates a bar that counts items.
    pub(crate) fn count(total: u64, what: &'static str) -> Bar {
        let bar = ProgressBar::with_draw_target(Some(total), target());
        bar.set_style(style("{msg} [{bar:40}] {pos}/{len} {per_sec} {eta}"));
        bar.set_message(what);
        Bar(bar)
    }

    /// Creates a bar that counts bytes, with a total that is set later.
    pub(crate) fn bytes(what: &'static str) -> Bar {
        let bar = ProgressBar::with_draw_target(Some(0), target());
        bar.set_style(style("{msg} [{bar:40}] {bytes}/{total_bytes} {bytes_per_sec} {eta}"));
        bar.set_message(what);
        Bar(bar)
    }

    pub(crate) fn add(&self, n: u64) {
        self.0.inc(n);
    }

    pub(crate) fn set_position(&self, n: u64) {
        self.0.set_position(n);
    }

    pub(crate) fn set_total(&self, total: u64) {
        self.0.set_length(total);
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Shows that a command is waiting, until this is dropped. Without a terminal, it prints a line from time to time.
#[derive(Debug)]
pub(crate) struct Spinner(ProgressBar, JoinHandle<()>);

impl Spinner {
    /// Time before it appears on a terminal.
    const DELAY: Duration = Duration::from_secs(1);

    /// Time between two lines without a terminal.
    const INTERVAL: Duration = Duration::from_secs(10);

    pub(crate) fn start(what: impl Into<String>) -> Spinner {
        let bar = ProgressBar::with_draw_target(None, target()).with_style(style("{spinner} {msg} ({elapsed})"));
        Spinner(bar.clone(), tokio::spawn(Spinner::show(bar, what.into())))
    }

    async fn show(bar: ProgressBar, what: String) {
        while bar.is_hidden() {
            sleep(Spinner::INTERVAL).await;
            eprintln!("still {what} after {} s", bar.elapsed().as_secs());
        }
        sleep(Spinner::DELAY).await;
        bar.set_message(what);
        bar.enable_steady_tick(Duration::from_millis(100));
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        self.1.abort();
        self.0.finish_and_clear();
    }
}

/// Shows a [`Spinner`] while a call runs.
pub(crate) async fn waiting<T>(what: impl Into<String>, call: impl Future<Output = T>) -> T {
    let _spinner = Spinner::start(what);
    call.await
}
