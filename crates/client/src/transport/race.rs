//! Staggered parallel attempts, as in "Happy Eyeballs" (RFC 8305).

use std::time::Duration;

use futures_util::future::select_all;

/// Maximum time before the next attempt starts in parallel.
pub(crate) const HEAD_START: Duration = Duration::from_millis(250);

/// Returns the first success of `attempt` over the candidates. An attempt starts when the previous one fails or has
/// used up its head start. If all fail, returns the last error; `None` if there are no candidates.
pub(crate) async fn first_of<C, T, E, F>(
    candidates: Vec<C>,
    head_start: Duration,
    attempt: impl Fn(C) -> F,
) -> Result<T, Option<E>>
where
    F: Future<Output = Result<T, E>>,
{
    let mut untried = candidates.into_iter();
    let mut running = Vec::new();
    let mut last_error = None;

    loop {
        if let Some(candidate) = untried.next() {
            running.push(Box::pin(attempt(candidate)));
        }
        if running.is_empty() {
            return Err(last_error);
        }

        let (index, error) = tokio::select! {
            biased;
            (result, index, _) = select_all(&mut running) => match result {
                Ok(success) => return Ok(success),
                Err(error) => (index, error),
            },
            () = tokio::time::sleep(head_start), if untried.len() > 0 => continue,
        };

        running.remove(index);
        last_error = Some(error);
    }
}

/// Starts up to `max_attempts` attempts, one every `head_start`, and returns the outcome of the first one that ends.
pub(crate) async fn staggered<F: Future>(
    max_attempts: usize,
    head_start: Duration,
    attempt: impl Fn() -> F,
) -> F::Output {
    let mut running = Vec::new();
    loop {
        running.push(Box::pin(attempt()));
        let has_more = running.len() < max_attempts;
        tokio::select! {
            biased;
            (outcome, ..) = select_all(&mut running) => return outcome,
            () = tokio::time::sleep(head_start), if has_more => {}
        }
    }
}
