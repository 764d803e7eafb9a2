//! Finds files in the data directory that belong to another user.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::process::{getegid, geteuid};

/// Names a file that belongs to another user than the process, and says what to do.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct WrongOwner(String);

impl WrongOwner {
    /// Looks for the first file of another user in these directories.
    pub(super) fn find(directories: &[&Path]) -> Option<WrongOwner> {
        WrongOwner::find_by(directories, geteuid().as_raw(), getegid().as_raw())
    }

    fn find_by(directories: &[&Path], uid: u32, gid: u32) -> Option<WrongOwner> {
        let (root, (path, owner)) = directories
            .iter()
            .find_map(|root| Some((root, foreign_file(root, uid)?)))?;

        let name = name_of(owner);
        // Never advise running as root.
        let alternative = if owner == 0 {
            String::new()
        } else {
            format!(", or start the server as {name}")
        };

        Some(WrongOwner(format!(
            "{} belongs to {name}, and this process runs as {}: run `chown -R {uid}:{gid} {}`{alternative}",
            path.display(),
            name_of(uid),
            root.display()
        )))
    }
}

/// Returns the first file that belongs to another user, with the id of its owner.
fn foreign_file(path: &Path, uid: u32) -> Option<(PathBuf, u32)> {
    let metadata = fs::symlink_metadata(path).ok()?;
    if metadata.uid() != uid {
        return Some((path.to_path_buf(), metadata.uid()));
    }
    if !metadata.is_dir() {
        return None;
    }

    let entries = fs::read_dir(path).ok()?;
    entries
        .flatten()
        .find_map(|entry| foreign_file(&entry.path(), uid))
}

/// Looks up a user name in /etc/passwd.
fn name_of(uid: u32) -> String {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    for line in users.lines() {
        let fields: Vec<_> = line.split(':').collect();
        if let [name, _password, id, ..] = fields[..]
            && id.parse() == Ok(uid)
        {
            return name.to_owned();
        }
    }

    format!("the user {uid}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_other_users_are_reported_with_a_chown_command() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("store").join("CURRENT");
        fs::create_dir(folder.path().join("store")).unwrap();
        fs::write(&file, "").unwrap();

        let own = geteuid().as_raw();
        assert!(WrongOwner::find_by(&[folder.path()], own, 7).is_none());

        let other = WrongOwner::find_by(&[folder.path()], own + 54_321, 7)
            .unwrap()
            .to_string();
        let root = folder.path().display();
        let command = format!("run `chown -R {}:7 {root}`", own + 54_321);
        assert!(
            other.starts_with(&format!("{root} belongs to {}", name_of(own)))
                && other.contains(&command),
            "{other}"
        );
        assert_eq!(other.contains("start the server as"), own != 0, "{other}");
    }
}
