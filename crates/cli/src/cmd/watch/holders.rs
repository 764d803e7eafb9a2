//! Finds the processes that have a file open, so that a waiting watch can say for whom it waits.

use std::fs;
use std::path::Path;

use crate::escape;

/// A process that has a file open.
#[derive(PartialEq, Eq)]
pub(super) struct Holder {
    pub(super) pid: u32,
    /// The process id of the leader of its session.
    pub(super) session: u32,
    /// The name of its program, without the arguments, which may contain a password.
    program: String,
}

/// Returns the other processes that have a file open, as far as Linux's `/proc` shows them. Those of other users and
/// other containers may be missing.
pub(super) fn of(file: &Path) -> Vec<Holder> {
    let (Ok(file), Ok(processes)) = (fs::canonicalize(file), fs::read_dir("/proc")) else {
        return Vec::new();
    };

    processes
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|&pid| pid != std::process::id() && has_open(pid, &file))
        .filter_map(read_holder)
        .collect()
}

/// Compares paths rather than inodes, since `stat` would hang on any file of an unreachable network file system.
fn has_open(pid: u32, file: &Path) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    descriptors
        .filter_map(|descriptor| fs::read_link(descriptor.ok()?.path()).ok())
        .any(|target| target == file)
}

/// Returns `None` if the process has ended meanwhile.
fn read_holder(pid: u32) -> Option<Holder> {
    // The line begins with `PID (NAME) STATE PARENT GROUP SESSION`, and the name may contain any character.
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let (_, after_name) = stat.rsplit_once(") ")?;
    let session = after_name.split(' ').nth(3)?.parse().ok()?;

    let command_line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let path = command_line.split(|byte| *byte == 0).next()?;
    let program = path.rsplit(|byte| *byte == b'/').next()?;

    Some(Holder {
        pid,
        session,
        program: escape::word(program),
    })
}

/// Names the holders of a file, or says how to find them if none is known.
pub(super) fn describe(holders: &[Holder], file: &Path) -> String {
    if holders.is_empty() {
        let file = escape::shell(file.as_os_str().as_encoded_bytes());
        return format!("`lsof {file}` shows its processes");
    }

    let names: Vec<_> = holders
        .iter()
        .map(|holder| format!("process {} ({})", holder.pid, holder.program))
        .collect();
    names.join(", ")
}
