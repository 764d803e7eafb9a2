//! Waits for and ends the only child of this process, with all processes that the child has started.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(super) use unix::{adopt_orphans, end, wait};
#[cfg(windows)]
pub(super) use windows::{adopt_orphans, end, wait};
