//! Kills each step at random moments, and repeats it.

use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stentor_harness::process::{READY, TIMEOUT};
use stentor_harness::settings::{quick_or_full, seed};

use super::machines::{ETCD, Machines, STENTOR, files};

const NOTE: &str = "member/migration/note.json";

/// Waits until the files in a directory were seen to change this often. Returns false if `is_done` ends the wait.
fn wait_for_changes(
    directory: &Path,
    mut changes: u32,
    mut is_done: impl FnMut() -> Result<bool>,
) -> Result<bool> {
    let deadline = Instant::now() + TIMEOUT;
    let mut seen = files(directory);
    while changes > 0 {
        ensure!(
            Instant::now() < deadline,
            "nothing happens in {directory:?}"
        );
        if is_done()? {
            return Ok(false);
        }

        let now = files(directory);
        changes -= u32::from(now != seen);
        seen = now;
    }
    Ok(true)
}

/// Yields growing numbers of changes, so that each attempt gets a little further.
fn moments(rng: &mut StdRng) -> impl Iterator<Item = u32> {
    let max_step = quick_or_full(12, 2);
    std::iter::successors(Some(1), move |last| {
        Some(last + rng.random_range(1..=max_step))
    })
}

/// Checks that etcd finds its data or a seal, and that Stentor starts only in the second case.
fn ensure_only_one_can_start(machines: &Machines, member: usize) -> Result<()> {
    let folder = machines.directory(member, ETCD).join("member");
    let is_sealed = folder.is_file();
    ensure!(is_sealed || folder.join("snap/db").is_file());

    let note = machines.directory(member, STENTOR).join(NOTE);
    if let Ok(note) = std::fs::read(note) {
        let note: serde_json::Value = serde_json::from_slice(&note)?;
        ensure!(is_sealed || note["finish"].is_null(), "{note}");
    }
    Ok(())
}

/// Repeats a command until it ends before it is killed. Returns the number of kills.
fn kill_until_done(
    machines: &Machines,
    member: usize,
    arguments: &[&str],
    rng: &mut StdRng,
) -> Result<usize> {
    let verb = arguments[0];
    let directory = machines.directory(member, "");
    for (kills, changes) in moments(rng).enumerate() {
        let mut child = machines
            .command(member, verb)
            .args(&arguments[1..])
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let waited = wait_for_changes(&directory, changes, || Ok(child.try_wait()?.is_some()));
        child.kill()?;
        let output = child.wait_with_output()?;
        ensure_only_one_can_start(machines, member)?;

        if !waited? {
            ensure!(
                output.status.success(),
                "{verb} has failed after {kills} kills: {output:?}"
            );
            return Ok(kills);
        }
    }
    unreachable!("there is always another moment")
}

/// Repeats the start of a member until it serves before it is killed. Returns the number of kills.
fn kill_until_ready(machines: &mut Machines, member: usize, rng: &mut StdRng) -> Result<usize> {
    let directory = machines.directory(member, STENTOR);
    for (kills, changes) in moments(rng).enumerate() {
        let server = machines.spawn_stentor(member)?;
        let is_due = wait_for_changes(&directory, changes, || {
            ensure!(server.exit_status()?.is_none(), "{}", server.log_tail());
            Ok(server.logged(READY) > 0)
        })?;

        assert_eq!(server.logged("repair"), 0, "{}", server.log_tail());
        if !is_due {
            return Ok(kills);
        }
    }
    unreachable!("there is always another moment")
}

/// Writes more than one batch of an import.
async fn write_values(machines: &Machines, fill: u8) -> Result<()> {
    machines.repeat(0, &["put", "small", "1"])?;
    let client = machines.client(1).call_timeout(TIMEOUT).build()?;
    for n in 0..10 {
        client
            .put(format!("large/{}", n % 2), vec![fill + n; 500_000])
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn each_step_can_be_killed_and_repeated() -> Result<()> {
    let Some(mut machines) = Machines::start_newest(3)? else {
        return Ok(());
    };
    let rng = &mut StdRng::seed_from_u64(seed(1));
    let mut kills = [0; 5];

    machines.run(0, &["put a 1", "put b 1"])?;
    kills[0] = kill_until_done(&machines, 0, &["prepare"], rng)?;
    // The compaction makes `finish` import everything on the first member.
    machines.run(0, &["del a"])?;
    machines.compact(0)?;
    machines.migrate(1, &["prepare"])?;
    machines.migrate(2, &["prepare"])?;

    write_values(&machines, 0).await?;
    machines.stop([2]).await?;
    write_values(&machines, 100).await?;
    let expected = machines.content(0)?;
    machines.stop([0, 1]).await?;
    for member in 0..3 {
        kills[1] += kill_until_done(&machines, member, &["finish"], rng)?;
    }

    // One member begins again, so the voters also have to agree on imports of both kinds.
    let abandon = ["abandon", "--never-served=m0,m1"];
    kills[3] = kill_until_done(&machines, 2, &abandon, rng)?;
    kills[4] = kill_until_done(&machines, 2, &["import"], rng)?;

    machines.spawn_stentor(0)?;
    machines.spawn_stentor(1)?;
    kills[2] = kill_until_ready(&mut machines, 2, rng)?;
    for member in 0..3 {
        machines.servers[member].wait_for_log(READY)?;
        ensure!(machines.content(member)? == expected, "m{member} differs");
    }

    println!("kills of prepare, finish, the start, abandon and import: {kills:?}");
    ensure!(!kills.contains(&0), "{kills:?}");
    Ok(())
}
