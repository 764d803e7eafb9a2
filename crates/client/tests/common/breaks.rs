//! Watches resume after every kind of failure.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stentor_client::KeyRange;
use stentor_harness::network::Mode;
use stentor_harness::settings::seed;

use super::fixture::{Fixture, Server, at};
use super::reader::Reader;

/// Number of consecutive faults, each after a few writes.
const ROUNDS: usize = 12;

/// Faults of links or the server. All are used in turn.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Resets the connections.
    Cut,
    /// Resets a connection in the middle of a response.
    CutWithin,
    /// Slows down the links, then resets them.
    Slow,
    /// Refuses connections during writes.
    Refused,
    /// kill -9.
    Killed,
    /// Makes one endpoint permanently unreachable, later the other one.
    Swapped,
}

const FAULTS: [Fault; 6] = [
    Fault::Cut,
    Fault::CutWithin,
    Fault::Slow,
    Fault::Refused,
    Fault::Killed,
    Fault::Swapped,
];

async fn watch_all(fixture: &Fixture<impl Server>, from: i64) -> Result<Vec<Reader>> {
    let ranges = [
        KeyRange::key("/task/10.0.0.1"),
        KeyRange::segment("/task/10.0.0.1"),
        KeyRange::prefix("/task/"),
        KeyRange::interval("/task/10.0.0.1/b", "/task/10.0.0.10"),
        KeyRange::from_key("/task/10.0.0.10"),
        KeyRange::all(),
    ];
    let mut readers = Vec::new();
    for (number, range) in ranges.into_iter().enumerate() {
        let watch = fixture.client.watch(range).prev_kv().notices().progress();
        // Start now, at a past revision, and after a revision.
        readers.push(match number % 3 {
            0 => Reader::new(watch.await?, from),
            1 => Reader::new(watch.from(at(2)).await?, 1),
            _ => Reader::new(watch.after(at(from - 1)).await?, from - 1),
        });
    }
    Ok(readers)
}

async fn write(fixture: &mut Fixture<impl Server>, random: &mut StdRng) -> Result<i64> {
    const KEYS: [&str; 6] = [
        "/task/10.0.0.1",
        "/task/10.0.0.1/a",
        "/task/10.0.0.1/c",
        "/task/10.0.0.10",
        "/task/10.0.0.10/a",
        "/other",
    ];
    let mut revision = 0;
    for number in 0..random.random_range(3..12) {
        let key = KEYS[random.random_range(0..KEYS.len())];
        revision = match random.random_range(0..4) {
            0 => fixture.delete(key).await?,
            _ => fixture.put(key, &format!("{number}")).await?,
        };
    }
    // This write matches all watches except one. They can wait for its revision.
    fixture
        .put("/task/10.0.0.1", &format!("after {revision}"))
        .await
}

async fn inject(
    fixture: &mut Fixture<impl Server>,
    fault: Fault,
    random: &mut StdRng,
) -> Result<()> {
    match fault {
        Fault::Cut => {
            write(fixture, random).await?;
            cut_all(fixture);
        }
        Fault::CutWithin => {
            for link in &fixture.links {
                link.cut_after(random.random_range(1..400));
            }
            // The streams use one or both links.
            while fixture.links.iter().all(|link| link.will_cut()) {
                write(fixture, random).await?;
            }
            for link in &fixture.links {
                link.heal();
            }
        }
        Fault::Slow => {
            for link in &fixture.links {
                link.set(Mode::Slow(Duration::from_millis(20)));
            }
            write(fixture, random).await?;
            cut_all(fixture);
            write(fixture, random).await?;
        }
        Fault::Refused => {
            fixture.disconnect().await?;
            write(fixture, random).await?;
        }
        Fault::Killed => fixture.kill_and_restart().await?,
        Fault::Swapped => {
            fixture.links[0].set(Mode::Down);
            write(fixture, random).await?;
            fixture.links[1].cut();
            write(fixture, random).await?;
            fixture.links[0].set(Mode::Open);
            fixture.links[1].set(Mode::Down);
        }
    }
    Ok(())
}

fn cut_all(fixture: &Fixture<impl Server>) {
    for link in &fixture.links {
        link.cut();
    }
}

async fn watches_survive_faults(mut fixture: Fixture<impl Server>) -> Result<()> {
    let random = &mut StdRng::seed_from_u64(seed(1).wrapping_add(fixture.server.release()?));
    let from = write(&mut fixture, random).await?;
    let mut readers = watch_all(&fixture, from).await?;

    for round in 0..ROUNDS {
        let fault = FAULTS[round % FAULTS.len()];
        let resumed: Vec<_> = readers.iter().map(Reader::resumes).collect();
        inject(&mut fixture, fault, random).await?;
        fixture.reconnect();

        let last = write(&mut fixture, random).await?;
        let history = fixture.history(last).await?;
        for (reader, before) in readers.iter_mut().zip(resumed) {
            reader.wait_for_history(&history).await?;
            if !matches!(fault, Fault::CutWithin | Fault::Swapped) {
                reader
                    .until("a resume", |progress| progress.resumes > before)
                    .await?;
            }
            reader.check(&history)?;
        }
    }

    let resumes: u64 = readers.iter().map(Reader::resumes).sum();
    ensure!(
        resumes >= (readers.len() * ROUNDS / 2) as u64,
        "only {resumes} resumes"
    );
    Ok(())
}

common_tests!(watches_survive_faults);
