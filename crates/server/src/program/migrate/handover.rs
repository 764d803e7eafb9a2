//! Gives the files that root has created to the user who will run the server.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use stentor_conventions::layout::MEMBER;

/// The files that a command is about to create, and the owner of the directory around them.
pub(super) struct Handover {
    root: PathBuf,
    uid: u32,
    gid: u32,
}

impl Handover {
    /// Returns `None` unless root is about to write into a directory of another user. Call it before creating anything.
    pub(super) fn plan(data_dir: &Path) -> Option<Handover> {
        let mut root = std::path::absolute(data_dir).ok()?.join(MEMBER);
        while !root.parent()?.exists() {
            root.pop();
        }

        let parent = fs::metadata(root.parent()?).ok()?;
        (geteuid().is_root() && parent.uid() != 0).then(|| Handover {
            root,
            uid: parent.uid(),
            gid: parent.gid(),
        })
    }

    pub(super) fn run(&self) -> Result<(), String> {
        self.change_owner(&self.root).map_err(|error| {
            format!(
                "can't give {} to the user {}: {error}",
                self.root.display(),
                self.uid
            )
        })
    }

    /// Like `chown -R`, this doesn't follow symbolic links.
    fn change_owner(&self, path: &Path) -> io::Result<()> {
        lchown(path, Some(self.uid), Some(self.gid))?;
        if fs::symlink_metadata(path)?.is_dir() {
            for entry in fs::read_dir(path)? {
                self.change_owner(&entry?.path())?;
            }
        }
        Ok(())
    }
}
