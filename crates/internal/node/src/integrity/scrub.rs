//! Background task that reads the whole store slowly, so that damage is found while the other members can still repair
//! it. The store itself reports what is found.

use std::sync::Arc;
use std::time::Duration;

use stentor_mvcc::Scrub;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::local_state::LocalState;

/// Bytes that a step reads. With the pause, a pass reads at most 10 MiB per second.
const STEP_BYTES: usize = 1 << 20;

/// Pause before each step.
const STEP_PAUSE: Duration = Duration::from_millis(100);

/// Pause between two passes.
const PASS_PAUSE: Duration = Duration::from_secs(6 * 60 * 60);

/// Pause before a step is repeated that has failed without finding damage.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Scrubs the store after the start and then periodically, until it is damaged or the member stops.
pub(crate) async fn run(local: Arc<LocalState>, stop: CancellationToken) {
    let mut scrub = Scrub::default();
    let mut pause = STEP_PAUSE;
    let mut pass_started = Instant::now();

    while stop.run_until_cancelled(sleep(pause)).await.is_some() {
        let engine = local.store.engine();
        let step = local.environment.workers.blocking(move || {
            let has_more = scrub.step(&*engine, STEP_BYTES);
            (has_more, scrub)
        });
        let Ok((has_more, advanced)) = step.await else {
            return;
        };
        scrub = advanced;

        pause = match has_more {
            Ok(true) => STEP_PAUSE,
            Ok(false) => {
                info!(
                    took_s = pass_started.elapsed().as_secs(),
                    "scrubbed the store and found no damage"
                );
                pass_started = Instant::now() + PASS_PAUSE;
                scrub = Scrub::default();
                PASS_PAUSE
            }
            Err(error) if error.is_damage() => return,
            Err(error) => {
                warn!(%error, "can't scrub the store: retrying");
                RETRY_PAUSE
            }
        };
    }
}
