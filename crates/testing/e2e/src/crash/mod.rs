//! Repeatedly kills the server under load (writers, compactions and a watcher) at a random moment, restarts it, and
//! checks that everything acknowledged still exists.
//!
//! The checkers compare all responses and events with the history after the restart. An unacknowledged write may be
//! missing, but an acknowledged one must exist at its revision.

mod busy;
mod check;
pub(crate) mod load;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result};
use stentor_checks::random::Random;
use stentor_harness::process::Server;

use crate::client::Client;
use crate::report::Report;
use busy::{KillDuring, RepeatedOperation};
use load::{CrashLoad, Observations};

/// Maximum number of attempts per round. An attempt is repeated if the server completed the operation just before it was
/// killed.
const ATTEMPTS: u64 = 20;

/// Options of a run.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Options {
    pub server: PathBuf,
    pub rounds: u64,
    pub seed: u64,
}

/// Runs all rounds on the same data directory.
///
/// # Errors
/// Acknowledged data is lost or inconsistent. The error contains the seed and the round.
pub async fn run(options: &Options) -> Result<Report> {
    let mut random = Random::new(options.seed);
    let mut server = Server::start(&options.server, &[])?;
    let mut report = Report::default();
    let mut observed = prepare(&server).await?;

    for round in 0..options.rounds {
        // Every round has the load, so a short run loses least if the round with nothing else comes last.
        let during = match round % 3 {
            0 => KillDuring::Compaction,
            1 => KillDuring::Defragment,
            _ => KillDuring::Load,
        };

        for attempt in 0..ATTEMPTS {
            let context = format!(
                "seed {}, round {round}, attempt {attempt}, killed during {during:?}",
                options.seed
            );
            let load = CrashLoad::start(&server.endpoint(), observed, random.next()).await?;
            let was_busy = kill(&mut server, &load, during, &mut random)
                .await
                .with_context(|| context.clone())?;
            report.add("kills", 1);
            observed = restart_and_check(&mut server, load, &mut report)
                .await
                .context(context)?;

            let Some(situation) = during.reached() else {
                break;
            };
            if was_busy {
                report.add(situation, 1);
                break;
            }
        }
        report.add("rounds", 1);
    }
    Ok(report)
}

/// Kills the server at a random moment. Returns whether the operation was in progress then.
async fn kill(
    server: &mut Server,
    load: &CrashLoad,
    during: KillDuring,
    random: &mut Random,
) -> Result<bool> {
    tokio::time::sleep(random.millis(100, 900)).await;
    let first_compaction = load.shared.revision() - random.between(10, 60) as i64;
    let busy = RepeatedOperation::start(&server.endpoint(), &load.shared, during, first_compaction)
        .await?;

    tokio::time::sleep(random.millis(0, 40)).await;
    let killed = Instant::now();
    server.kill();
    busy.finish(killed).await
}

/// Fills a new server. Returns the observations with which the first round begins.
pub(crate) async fn prepare(server: &Server) -> Result<Observations> {
    let mut client = Client::connect(&server.endpoint()).await?;
    let mut observed = load::fill(&client).await.context("cannot fill the store")?;
    check::round(&mut client, &mut observed, 1, &mut Report::default()).await?;
    Ok(observed)
}

/// Restarts a server that has ended under the load, and checks it. Returns the observations for the next round.
pub(crate) async fn restart_and_check(
    server: &mut Server,
    load: CrashLoad,
    report: &mut Report,
) -> Result<Observations> {
    let base = load.base;
    let mut observed = load.finish().await?;
    server.restart()?;

    let mut client = Client::connect(&server.endpoint()).await?;
    check::round(&mut client, &mut observed, base, report).await?;
    Ok(observed)
}
