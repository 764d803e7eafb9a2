//! The commands that show what has changed and put it back: `history`, `diff`, `undo` and `restore-keys`.

pub(super) mod diff;
pub(super) mod list;
mod members;
pub(super) mod restore_keys;
mod selection;
pub(super) mod undo;
