//! Programs started by `stentor-e2e launch` end with their parent process, even if that is killed by SIGKILL.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use stentor_e2e::launch;

const PROGRAM: &str = env!("CARGO_BIN_EXE_stentor-e2e");

#[test]
fn a_program_ends_with_its_parent() -> Result<()> {
    let script = format!("{PROGRAM} launch --parent $$ -- sleep 600 & echo $!; wait");
    let mut parent = Command::new("sh").arg("-c").arg(script).stdout(Stdio::piped()).spawn()?;
    let mut line = String::new();
    BufReader::new(parent.stdout.take().context("no output")?).read_line(&mut line)?;
    let program = Path::new("/proc").join(line.trim()).join("cmdline");
    let is_there = || std::fs::read(&program).is_ok_and(|words| words.starts_with(b"sleep"));
    until("the program doesn't start", is_there)?;
    parent.kill()?;
    parent.wait()?;
    until("the program still runs without its parent", || !is_there())
}

#[test]
fn no_program_is_started_after_its_parent_has_ended() -> Result<()> {
    let done = Command::new(PROGRAM).args(["launch", "--parent", "1", "--", "true"]).stderr(Stdio::null()).status()?;
    ensure!(!done.success());
    let done = launch::command(Path::new(PROGRAM), Path::new("true"), None).status()?;
    ensure!(done.success(), "the program must start if its parent is running");
    Ok(())
}

#[test]
fn a_program_can_be_started_with_fewer_open_files() -> Result<()> {
    let mut command = launch::command(Path::new(PROGRAM), Path::new("sh"), Some(123));
    let output = command.args(["-c", "ulimit -Sn; ulimit -Hn"]).output()?;
    ensure!(output.stdout == b"123\n123\n", "{output:?}");
    Ok(())
}

fn until(what: &str, mut done: impl FnMut() -> bool) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !done() {
        ensure!(Instant::now() < deadline, "{what}");
        std::thread::yield_now();
    }
    Ok(())
}
