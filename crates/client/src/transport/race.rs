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
    let mut waiting = candidates.into_iter();
    let mut begun = Vec::new();
    let mut failure = None;
    loop {
        begun.extend(waiting.next().map(|candidate| Box::pin(attempt(candidate))));
        if begun.is_empty() {
            return Err(failure);
        }
        let (index, error) = tokio::select! {
            biased;
            (tried, index, _) = select_all(&mut begun) => match tried {
                Ok(success) => return Ok(success),
                Err(error) => (index, error),
            },
            () = tokio::time::sleep(head_start), if waiting.len() > 0 => continue,
        };
        begun.remove(index);
        failure = Some(error);
    }
}

/// Starts an attempt up to `times` times, each after a head start, and returns the outcome of the first one that ends.
pub(crate) async fn staggered<F: Future>(
    times: usize,
    head_start: Duration,
    attempt: impl Fn() -> F,
) -> F::Output {
    let mut begun = Vec::new();
    loop {
        begun.push(Box::pin(attempt()));
        let has_more = begun.len() < times;
        tokio::select! {
            biased;
            (outcome, ..) = select_all(&mut begun) => return outcome,
            () = tokio::time::sleep(head_start), if has_more => {}
        }
    }
}
