use std::io;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// Does nothing, since Windows gives an orphan no new parent.
pub(crate) fn adopt_orphans() {}

pub(crate) fn wait(mut child: Child) -> io::Result<ExitStatus> {
    child.wait()
}

/// Ends the processes at once, since Windows has no signal that asks a single console program to exit.
pub(crate) fn end(child: u32, _kill_after: Duration) -> io::Result<()> {
    let status = Command::new("taskkill")
        .args(["/T", "/F", "/PID", &child.to_string()])
        .stdout(Stdio::null())
        .status()?;
    if !status.success() {
        return Err(io::Error::other(format!("taskkill has failed ({status})")));
    }
    Ok(())
}
