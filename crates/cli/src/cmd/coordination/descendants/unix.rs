use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process};

/// Interval at which the processes are listed while they end. A guess.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A process that hasn't exited.
struct Process {
    pid: Pid,
    parent: Pid,
}

/// On Linux, keeps a process among the descendants when its own parent exits.
pub(crate) fn adopt_orphans() {
    // A sandbox may forbid this. Only the orphans are missed then, as on other systems.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Waits for the child. Meanwhile, collects the orphans that exit, which would otherwise pile up as zombies.
pub(crate) fn wait(child: Child) -> io::Result<ExitStatus> {
    loop {
        match rustix::process::wait(WaitOptions::empty()) {
            Ok(Some((pid, status))) if pid == Pid::from_child(&child) => {
                return Ok(ExitStatus::from_raw(status.as_raw()));
            }
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Sends SIGTERM to all descendants, and SIGKILL to those that remain after `kill_after`. Returns when all have ended,
/// or fails once only those remain that this user may not end.
pub(crate) fn end(child: u32, kill_after: Duration) -> io::Result<()> {
    end_all(kill_after).inspect_err(|_| {
        // If the processes can't be listed, at least the child must not go on.
        if let Some(child) = i32::try_from(child).ok().and_then(Pid::from_raw) {
            let _ = kill_process(child, Signal::KILL);
        }
    })
}

fn end_all(kill_after: Duration) -> io::Result<()> {
    let start = Instant::now();
    let mut remaining = descendants(&[])?;
    for &pid in &remaining {
        // A process may have exited meanwhile. Other failures are reported below.
        let _ = kill_process(pid, Signal::TERM);
    }

    while !remaining.is_empty() {
        if start.elapsed() >= kill_after {
            kill(&remaining)?;
        }
        std::thread::sleep(POLL_INTERVAL);
        remaining = descendants(&remaining)?;
    }
    Ok(())
}

/// Sends SIGKILL to the processes. Fails if that is forbidden for all of them.
fn kill(pids: &[Pid]) -> io::Result<()> {
    let forbidden: Vec<_> = pids
        .iter()
        .filter(|&&pid| kill_process(pid, Signal::KILL) == Err(Errno::PERM))
        .map(|pid| pid.as_raw_nonzero().to_string())
        .collect();
    if forbidden.len() < pids.len() {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "these processes belong to another user, and are still running: {}",
        forbidden.join(", ")
    )))
}

/// Lists the descendants of this process. Those in `known` still count if they have lost their parent.
///
/// Parents come before their children, so that a script ends before it can react to the end of its current command.
fn descendants(known: &[Pid]) -> io::Result<Vec<Pid>> {
    let mut others = processes()?;
    let mut found = Vec::new();
    let mut parents = vec![getpid()];
    while !parents.is_empty() {
        let is_next = |process: &mut Process| {
            parents.contains(&process.parent) || known.contains(&process.pid)
        };
        let children = others.extract_if(.., is_next).map(|process| process.pid);
        parents = children.collect();
        found.extend_from_slice(&parents);
    }
    Ok(found)
}

/// Parses the fields of a process. Returns `None` for a zombie.
fn parse_process(pid: &str, state: &str, parent: &str) -> Option<Process> {
    let parse = |number: &str| Pid::from_raw(number.parse().ok()?);
    if state.starts_with('Z') {
        return None;
    }
    Some(Process {
        pid: parse(pid)?,
        parent: parse(parent)?,
    })
}

#[cfg(target_os = "linux")]
fn processes() -> io::Result<Vec<Process>> {
    // An empty directory must not be taken to mean that everything has ended.
    std::fs::metadata("/proc/self")?;

    let read = |pid: &str| {
        pid.parse::<u32>().ok()?;
        // The line begins with `PID (NAME) STATE PARENT`, and the name may contain any character.
        let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        parse_process(pid, fields.next()?, fields.next()?)
    };
    let entries = std::fs::read_dir("/proc")?;
    Ok(entries
        .filter_map(|entry| read(entry.ok()?.file_name().to_str()?))
        .collect())
}

#[cfg(not(target_os = "linux"))]
fn processes() -> io::Result<Vec<Process>> {
    use std::io::Read as _;

    let mut ps = std::process::Command::new("/bin/ps")
        .args(["-A", "-o", "pid=", "-o", "state=", "-o", "ppid="])
        .stdout(std::process::Stdio::piped())
        .spawn()?;
    let ps_pid = Pid::from_child(&ps);

    let mut table = String::new();
    let read = ps
        .stdout
        .take()
        .map(|mut out| out.read_to_string(&mut table));
    // This fails if the thread that waits for the child was faster.
    let _ = ps.wait();
    read.transpose()?;

    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        parse_process(fields.next()?, fields.next()?, fields.next()?)
    };
    Ok(table
        .lines()
        .filter_map(parse)
        .filter(|process| process.pid != ps_pid)
        .collect())
}
