//! Keeps etcd from starting on its old data.
//!
//! A sealed data directory has a plain file in place of the folder `member`, which every release of etcd refuses. The
//! folder itself is set aside, unchanged. **At no moment may etcd find nothing there**, since it would then serve an
//! empty store without authentication.

use std::borrow::Cow;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, CWD, RenameFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use stentor_conventions::durable;
use stentor_conventions::layout::MEMBER;

use crate::data_dir::MIGRATION;
use crate::os::files;

/// Name prefix of the folder that is set aside.
const ASIDE: &str = "member.before-stentor.";

/// Where the seal waits if the file system can't exchange two names. etcd takes this name for the directory of a v2
/// proxy, and refuses to start if it is a plain file, whether `member` exists or not.
const WAITING: &str = "proxy";

/// The name of the data directory in Bitnami's images. Their start script erases that directory if etcd fails on it.
const ERASABLE: &str = "data";

/// What a data directory of etcd looks like to one migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SealState {
    /// The folder `member` is in its place.
    Open,
    /// This migration has set the folder aside, and the seal is in its place.
    Sealed,
    /// This migration has set the folder aside, but nothing or another folder is in its place.
    Broken,
    /// There is a seal, but no folder that this migration has set aside.
    Foreign,
    /// There is neither a folder of etcd nor a seal.
    Empty,
}

/// The seal of one migration. Each operation can be repeated after a crash.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Seal {
    /// etcd's data directory.
    directory: PathBuf,
    /// Where etcd's folder `member` goes. The name is random, so that no other migration mistakes the folder for its own.
    aside: PathBuf,
}

impl Seal {
    /// Chooses where the folder of this data directory will go. Changes nothing.
    pub(crate) fn plan(directory: &Path) -> Seal {
        let parent = durable::parent(directory);
        // A relative link would break in another directory.
        let can_leave = is_writable(parent)
            && is_same_mount(directory, parent)
            && !directory.join(MEMBER).is_symlink();

        let may_be_erased = directory.ends_with(ERASABLE) && can_leave;
        let place = if may_be_erased { parent } else { directory };
        Seal {
            directory: directory.to_owned(),
            aside: place.join(format!("{ASIDE}{:08x}", rand::random::<u32>())),
        }
    }

    /// Returns etcd's data directory.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the random part of the folder's name, which identifies the migration.
    pub(super) fn id(&self) -> Cow<'_, str> {
        self.aside.extension().unwrap_or_default().to_string_lossy()
    }

    /// Returns whether a start script may erase everything in the data directory once it is sealed.
    pub(crate) fn may_be_erased(&self) -> bool {
        !self.aside.starts_with(&self.directory)
    }

    /// Returns whether this process can rename the folder.
    pub(crate) fn is_possible(&self) -> bool {
        let folder = self.folder();
        let is_mounted = !folder.is_symlink() && !is_same_mount(&self.directory, &folder);
        // A directory that gets another parent is changed itself.
        let can_leave = !self.may_be_erased() || is_writable(&folder);
        is_writable(&self.directory) && can_leave && !is_mounted
    }

    /// Returns where etcd's folder `member` is now.
    pub(crate) fn folder(&self) -> PathBuf {
        if self.aside.is_dir() {
            self.aside.clone()
        } else {
            self.member()
        }
    }

    fn member(&self) -> PathBuf {
        self.directory.join(MEMBER)
    }

    fn waiting(&self) -> PathBuf {
        self.directory.join(WAITING)
    }

    /// Returns whether the operator has moved or mounted Stentor's directory to the path that etcd's had.
    pub(crate) fn is_taken_over(&self) -> bool {
        self.member().join(MIGRATION).exists()
    }

    pub(crate) fn state(&self) -> io::Result<SealState> {
        let member = files::unless_missing(fs::metadata(self.member()))?;
        Ok(match (member, self.aside.is_dir()) {
            _ if self.is_taken_over() => SealState::Empty,
            (Some(member), false) if member.is_dir() => SealState::Open,
            (Some(member), true) if !member.is_dir() => SealState::Sealed,
            (_, true) => SealState::Broken,
            (Some(_), false) => SealState::Foreign,
            (None, false) => SealState::Empty,
        })
    }

    /// Seals the directory. `data_dir` is Stentor's, and is named in the text of the seal.
    pub(crate) fn apply(&self, data_dir: &Path) -> io::Result<()> {
        let (member, waiting) = (self.member(), self.waiting());
        let text = self.text(data_dir);

        if !self.aside.is_dir() {
            write_for_all(&self.aside, &text)?;
            if self.exchange()? == Exchange::Unsupported {
                durable::rename(&self.aside, &waiting)?;
                durable::rename(&member, &self.aside)?;
                durable::rename(&waiting, &member)?;
            }
        } else if !member.is_file() {
            self.ensure_no_other_folder()?;
            write_for_all(&member, &text)?;
        }
        self.clean_up()
    }

    /// Puts the folder back, and removes the seal.
    pub(crate) fn remove(&self) -> io::Result<()> {
        let member = self.member();
        if self.aside.is_dir() {
            self.ensure_no_other_folder()?;
            if !member.exists() {
                durable::rename(&self.aside, &member)?;
            } else if self.exchange()? == Exchange::Unsupported {
                durable::rename(&member, &self.waiting())?;
                durable::rename(&self.aside, &member)?;
            }
        }
        self.clean_up()
    }

    fn text(&self, data_dir: &Path) -> String {
        format!(
            "This file keeps etcd from starting, because its data has moved to Stentor, in {}.\n\
             etcd would lack every write since then. Without this file, it would serve an empty store.\n\n\
             etcd's old folder `member` is unchanged, in {}.\n\n\
             If Stentor has not served yet, `stentor migrate abandon` puts that folder back.\n\
             Otherwise, see \"Moving back\" in Stentor's guide to moving from etcd.\n",
            data_dir.display(),
            self.aside.display()
        )
    }

    fn ensure_no_other_folder(&self) -> io::Result<()> {
        if !self.member().is_dir() {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "a new folder `member` has appeared there, while the old one is in {}. Unless the new folder has data that \
             you need, move it away, and run the command again",
            self.aside.display()
        )))
    }

    /// Exchanges `member` with what is set aside, in one atomic step.
    fn exchange(&self) -> io::Result<Exchange> {
        let member = self.member();
        match rustix::fs::renameat_with(CWD, &member, CWD, &self.aside, RenameFlags::EXCHANGE) {
            Ok(()) => Ok(Exchange::Done),
            // For example, NFS and older releases of ZFS.
            Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => Ok(Exchange::Unsupported),
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the renames durable, and then removes the copies of the seal that are no longer needed.
    fn clean_up(&self) -> io::Result<()> {
        durable::sync(&self.directory)?;
        durable::sync(durable::parent(&self.aside))?;

        for copy in [&self.aside, &self.waiting()] {
            if copy.is_file() {
                fs::remove_file(copy)?;
                durable::sync(durable::parent(copy))?;
            }
        }
        Ok(())
    }
}

#[derive(PartialEq)]
enum Exchange {
    Done,
    Unsupported,
}

/// Writes a file that everybody can read, whatever the umask is. Root writes the seal, but etcd's user looks at it.
pub(super) fn write_for_all(path: &Path, text: &str) -> io::Result<()> {
    durable::replace(path, text.as_bytes(), 0o644)?;
    fs::set_permissions(path, Permissions::from_mode(0o644))
}

pub(super) fn is_writable(directory: &Path) -> bool {
    rustix::fs::access(directory, Access::WRITE_OK).is_ok()
}

/// Returns whether a file can be renamed from one directory to the other. The ids of their devices wouldn't reveal a
/// bind mount, but Linux compares the mounts before it looks for the file.
fn is_same_mount(a: &Path, b: &Path) -> bool {
    let missing = format!("{ASIDE}missing");
    let renamed = fs::rename(a.join(&missing), b.join(&missing));
    !renamed.is_err_and(|error| error.kind() == ErrorKind::CrossesDevices)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates the data directory `name`, with etcd's folder and copies of the seal in these places.
    fn lay_out(root: &Path, name: &str, folder: &str, copies: &[&str]) -> Seal {
        fs::create_dir(root.join(name)).unwrap();
        let seal = Seal::plan(&root.join(name));
        let path = |place| match place {
            "aside" => seal.aside.clone(),
            name => seal.directory.join(name),
        };

        fs::create_dir_all(path(folder).join("wal")).unwrap();
        for copy in copies {
            fs::write(path(copy), seal.text(root)).unwrap();
        }
        seal
    }

    /// Where the folder and the seal can be after a crash, or after a start script has erased the directory.
    const LEFTOVERS: [(&str, &[&str]); 7] = [
        (MEMBER, &[]),
        (MEMBER, &["aside"]),
        (MEMBER, &[WAITING]),
        ("aside", &[WAITING]),
        ("aside", &[MEMBER, WAITING]),
        ("aside", &[MEMBER]),
        ("aside", &[]),
    ];

    #[test]
    fn sealing_ends_right_after_any_interruption() {
        for (folder, copies) in LEFTOVERS {
            let root = tempfile::tempdir().unwrap();
            let seal = lay_out(root.path(), ERASABLE, folder, copies);
            seal.apply(root.path()).unwrap();

            assert_eq!(seal.state().unwrap(), SealState::Sealed);
            assert_eq!(files::names(&seal.directory).unwrap(), [MEMBER]);
            assert!(seal.aside.join("wal").is_dir());
            let text = fs::read_to_string(seal.member()).unwrap();
            assert!(text.contains("migrate abandon"), "{text}");
        }
    }

    #[test]
    fn unsealing_ends_right_after_any_interruption() {
        for (folder, copies) in LEFTOVERS {
            let root = tempfile::tempdir().unwrap();
            let seal = lay_out(root.path(), "etcd", folder, copies);
            seal.remove().unwrap();

            assert_eq!(seal.state().unwrap(), SealState::Open);
            assert_eq!(files::names(&seal.directory).unwrap(), [MEMBER]);
            assert!(seal.member().join("wal").is_dir());
        }
    }

    #[test]
    fn the_seal_of_another_migration_stays() {
        let root = tempfile::tempdir().unwrap();
        let seal = lay_out(root.path(), "etcd", "aside", &[MEMBER]);
        let other = Seal::plan(&seal.directory);

        assert_eq!(other.state().unwrap(), SealState::Foreign);
        other.remove().unwrap();
        assert_eq!(seal.state().unwrap(), SealState::Sealed);
    }

    #[test]
    fn a_folder_that_has_replaced_the_seal_is_never_touched() {
        let root = tempfile::tempdir().unwrap();
        let seal = lay_out(root.path(), ERASABLE, "aside", &[]);
        fs::create_dir(seal.member()).unwrap();

        assert_eq!(seal.state().unwrap(), SealState::Broken);
        assert!(seal.apply(root.path()).is_err() && seal.remove().is_err());
        assert!(seal.member().is_dir() && seal.aside.join("wal").is_dir());
    }
}
