//! Active failpoints.

use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::http;
use crate::terms::{Action, Terms};

/// Function that replaces sleeping at a failpoint.
static SLEEP: OnceLock<fn(Duration)> = OnceLock::new();

/// Sets a function that replaces sleeping at failpoints. Async code needs this, because a sleeping thread would block
/// other tasks. Only the first call has an effect.
pub fn sleep_by(sleep: fn(Duration)) {
    // Ignore the error: only the first call has an effect.
    let _ = SLEEP.set(sleep);
}

/// A failpoint: a place in the code where a test build can inject a fault.
#[derive(Debug)]
pub struct Failpoint {
    name: &'static str,
    /// True if terms are set. Checking this is the only cost of an unset failpoint.
    is_set: AtomicBool,
    terms: Mutex<Option<Terms>>,
}

impl Failpoint {
    /// Creates a failpoint without terms.
    pub const fn new(name: &'static str) -> Failpoint {
        Failpoint {
            name,
            is_set: AtomicBool::new(false),
            terms: Mutex::new(None),
        }
    }

    /// Passes the failpoint.
    pub fn hit(&self) {
        if self.hit_value().is_some() {
            tracing::warn!(
                failpoint = self.name,
                "nothing fails here by a value: `return` does nothing"
            );
        }
    }

    /// Passes the failpoint. If it returns a message, the caller must fail with it.
    pub fn hit_value(&self) -> Option<String> {
        if !self.is_set.load(Ordering::Relaxed) {
            return None;
        }

        // Release the lock before acting, so that other threads can pass and change the terms meanwhile.
        let action = self.terms.lock().as_mut()?.pass(&mut rand::random::<f64>)?;

        match action {
            Action::Off => None,
            Action::Print => {
                tracing::info!(failpoint = self.name, "a failpoint was passed");
                None
            }
            Action::Sleep(time) => {
                let sleep = SLEEP.get().copied().unwrap_or(std::thread::sleep);
                sleep(time);
                None
            }
            Action::Return(value) => Some(value),
            Action::Panic(why) => self.end_process(&why),
        }
    }

    fn end_process(&self, why: &str) -> ! {
        // Wait until the HTTP response that set the terms was sent.
        let _responded = http::RESPONDING.lock();

        // The server queues its log, and would keep running while that is flushed.
        let line = format!("a failpoint ends the process: {} {why}\n", self.name);
        let _ = io::stderr().write_all(line.as_bytes());
        std::process::abort()
    }

    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    pub(crate) fn set(&self, terms: Option<Terms>) {
        let mut present = self.terms.lock();
        self.is_set.store(terms.is_some(), Ordering::Relaxed);
        *present = terms;
    }

    /// Returns the terms as they were written, and how often they acted.
    pub(crate) fn terms(&self) -> Option<(String, u64)> {
        self.terms
            .lock()
            .as_ref()
            .map(|terms| (terms.text().to_owned(), terms.acted()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(point: &Failpoint, terms: &str) {
        point.set(Some(Terms::parse(terms).unwrap()));
    }

    #[test]
    fn failpoints_act_while_terms_are_set() {
        let point = Failpoint::new("a");
        assert_eq!((point.hit_value(), point.terms()), (None, None));
        set(&point, r#"1*off->1*print->return("x")"#);
        let values: Vec<_> = (0..4).map(|_| point.hit_value()).collect();
        assert_eq!(
            values,
            [None, None, Some("x".to_owned()), Some("x".to_owned())]
        );
        // `return` has no effect where no value is used.
        point.hit();
        assert_eq!(
            point.terms(),
            Some((r#"1*off->1*print->return("x")"#.to_owned(), 5))
        );
        point.set(None);
        assert_eq!((point.hit_value(), point.terms()), (None, None));
    }

    #[test]
    fn waiting_uses_the_configured_sleep_and_does_not_block_others() {
        static WAITED: Mutex<Vec<Duration>> = Mutex::new(Vec::new());
        static POINT: Failpoint = Failpoint::new("a");
        sleep_by(|time| {
            // A waiting thread must not prevent others from passing the failpoint.
            set(&POINT, "off");
            POINT.hit();
            WAITED.lock().push(time);
        });
        set(&POINT, r#"sleep("1h")"#);
        POINT.hit();
        assert_eq!(*WAITED.lock(), [Duration::from_secs(3600)]);
    }
}
