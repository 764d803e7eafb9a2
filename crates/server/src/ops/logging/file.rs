//! A log file that can be reopened and rotated.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

use jiff::Timestamp;
use stentor_conventions::durable;

use super::rotated::RotatedFiles;
use crate::config::LogRotation;
use crate::os::files::unless_missing;

/// A log file, to which lines are appended.
#[derive(Debug)]
pub(crate) struct LogFile {
    path: PathBuf,
    /// Permissions of new files, before the umask applies.
    mode: u32,
    /// `None` if the file is not rotated.
    rotated: Option<RotatedFiles>,
    file: File,
    size: u64,
    /// True if the directory was synced since the file was opened.
    is_name_synced: bool,
    /// Thread that removes and compresses old files.
    cleaning: Option<JoinHandle<()>>,
}

impl LogFile {
    /// Opens the file, and creates it with the permissions `mode` if it doesn't exist. If `mode` denies access to other
    /// users, their access to an existing file is removed too.
    pub(crate) fn open(
        path: &Path,
        rotation: Option<LogRotation>,
        mode: u32,
    ) -> io::Result<LogFile> {
        let (file, size) = open(path, mode)?;
        let rotated = rotation.map(|rotation| RotatedFiles::new(path, rotation));
        Ok(LogFile {
            path: path.to_owned(),
            mode,
            rotated,
            file,
            size,
            is_name_synced: false,
            cleaning: None,
        })
    }

    /// Appends a line. Starts a new file first if the line would exceed the maximum size.
    ///
    /// # Errors
    /// Returns an error if the line can't be written or the file can't be rotated. If the rotation fails, the file
    /// continues to grow, and the next attempt is made when it has grown by its maximum size again.
    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let rotated = self.make_room(line.len());
        self.append(line)?;
        rotated
    }

    /// Starts a new file if `bytes` more bytes would exceed the maximum size.
    ///
    /// # Errors
    /// Returns an error if the file can't be rotated. It then continues to grow, as described for [`LogFile::write`].
    pub(crate) fn make_room(&mut self, bytes: usize) -> io::Result<()> {
        let Some(rotated) = &self.rotated else {
            return Ok(());
        };
        if self.size == 0 || self.size + bytes as u64 <= rotated.rotation.max_size {
            return Ok(());
        }

        // The size is reset even if the rotation fails, which postpones the next attempt.
        self.size = 0;
        self.rotate(rotated.clone())
    }

    /// Appends all of `lines`, or nothing.
    ///
    /// # Errors
    /// Returns an error if the lines can't be written. They can be appended again later.
    pub(crate) fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        let mut written = 0;
        while written < lines.len() {
            match self.file.write(&lines[written..]) {
                Ok(count @ 1..) => written += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                failed => {
                    self.remove_last(written);
                    return Err(failed.err().unwrap_or(ErrorKind::WriteZero.into()));
                }
            }
        }

        self.size += written as u64;
        Ok(())
    }

    /// Removes the bytes of an incomplete write from the end of the file, if possible.
    fn remove_last(&self, bytes: usize) {
        if bytes > 0
            && let Ok(metadata) = self.file.metadata()
        {
            let length = metadata.len().saturating_sub(bytes as u64);
            // Pipes and devices can't be truncated.
            let _ = self.file.set_len(length);
        }
    }

    /// Makes the appended lines survive a power failure. Does nothing for pipes and devices.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        if !self.file.metadata()?.is_file() {
            return Ok(());
        }

        if !std::mem::replace(&mut self.is_name_synced, true)
            && let Err(error) = durable::sync(durable::parent(&self.path))
        {
            // Only warn, since the server may have access to the file but not to its directory.
            tracing::warn!(path = %self.path.display(), %error, "can't sync the directory of a log file");
        }

        self.file.sync_data()
    }

    /// Opens the path again, because the file may have been moved by another program.
    ///
    /// # Errors
    /// Returns an error if the path can't be opened. The previous file then remains in use.
    pub(crate) fn reopen(&mut self) -> io::Result<()> {
        let permissions = self.file.metadata()?.permissions();
        let is_new = !self.path.exists();

        (self.file, self.size) = open(&self.path, self.mode)?;
        self.is_name_synced = false;

        if is_new {
            self.file.set_permissions(permissions)?;
        }
        Ok(())
    }

    fn rotate(&mut self, rotated: RotatedFiles) -> io::Result<()> {
        let permissions = self.file.metadata()?.permissions();
        let backup = rotated.next(Timestamp::now());
        // If another program has moved the file, only a new one is needed.
        unless_missing(fs::rename(&self.path, &backup))?;

        self.file = match open(&self.path, self.mode) {
            Ok((file, _)) => file,
            Err(error) => {
                // Logging continues in the old file, which gets its name back if it was moved.
                let _ = fs::rename(&backup, &self.path);
                return Err(error);
            }
        };
        self.is_name_synced = false;
        self.file.set_permissions(permissions)?;

        self.start_cleaning(rotated)
    }

    /// Removes and compresses old files on another thread.
    fn start_cleaning(&mut self, rotated: RotatedFiles) -> io::Result<()> {
        // Only one cleanup runs at a time. The next cleanup handles the files that the running one misses.
        if let Some(running) = &self.cleaning
            && !running.is_finished()
        {
            return Ok(());
        }

        let thread = thread::Builder::new().name("log-rotation".to_owned());
        self.cleaning = Some(thread.spawn(move || {
            if let Err(error) = rotated.clean(Timestamp::now()) {
                tracing::warn!(%error, "can't remove or compress old log files");
            }
        })?);
        Ok(())
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        // No thread may outlive a server inside another program.
        if let Some(cleaning) = self.cleaning.take() {
            let _ = cleaning.join();
        }
    }
}

/// Opens a file for appending, and returns it with its size.
fn open(path: &Path, mode: u32) -> io::Result<(File, u64)> {
    let opened = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(mode)
        .open(path);
    let file = opened.map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("can't open the log file {}: {error}", path.display()),
        )
    })?;

    let metadata = file.metadata()?;
    // Remove the access of other users that `mode` doesn't grant. The group keeps its access, which is how an operator
    // lets a log collector read the file.
    let old_mode = metadata.permissions().mode();
    let denied_to_others = 0o006 & !mode;
    if metadata.is_file()
        && old_mode & denied_to_others != 0
        && let Err(error) =
            file.set_permissions(fs::Permissions::from_mode(old_mode & !denied_to_others))
    {
        tracing::warn!(path = %path.display(), %error, "can't make a log file private: other users have access to it");
    }

    Ok((file, metadata.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rotation(max_size: u64) -> Option<LogRotation> {
        Some(LogRotation {
            max_size,
            max_age: None,
            max_backups: None,
            local_time: false,
            compress: false,
        })
    }

    /// Returns the contents of all files in a directory, the current log last.
    fn contents(directory: &Path) -> Vec<String> {
        let mut paths: Vec<_> = fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        paths.sort_by_key(|path| (path.ends_with("test.log"), path.clone()));
        paths
            .iter()
            .map(|path| fs::read_to_string(path).unwrap())
            .collect()
    }

    #[test]
    fn a_file_is_rotated_before_it_exceeds_its_size() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("test.log");
        fs::write(&path, "before\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();

        let mut log = LogFile::open(&path, rotation(12), 0o666).unwrap();
        for line in [
            "one\n",
            "two\n",
            "three\n",
            "longer than a file\n",
            "four\n",
        ] {
            log.write(line.as_bytes()).unwrap();
        }

        assert_eq!(
            contents(directory.path()),
            [
                "before\none\n",
                "two\nthree\n",
                "longer than a file\n",
                "four\n"
            ]
        );
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }

    #[test]
    fn a_log_file_grows_if_rotation_fails() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("logs").join("test.log");
        fs::create_dir(path.parent().unwrap()).unwrap();
        let mut log = LogFile::open(&path, rotation(8), 0o666).unwrap();
        log.write(b"one two\n").unwrap();

        // The path no longer exists, but the file is still open.
        let moved = directory.path().join("moved");
        fs::rename(path.parent().unwrap(), &moved).unwrap();
        assert!(log.write(b"three\n").is_err());
        log.write(b"4\n").unwrap();
        assert_eq!(contents(&moved), ["one two\nthree\n4\n"]);
    }

    #[test]
    fn a_moved_log_file_is_reopened() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("test.log");
        let moved = directory.path().join("moved");
        let mut log = LogFile::open(&path, None, 0o666).unwrap();

        log.write(b"one\n").unwrap();
        fs::rename(&path, &moved).unwrap();
        log.write(b"two\n").unwrap();
        log.reopen().unwrap();
        log.write(b"three\n").unwrap();

        assert_eq!(contents(directory.path()), ["one\ntwo\n", "three\n"]);
    }

    /// Fills a file up to a size limit of the process, which acts like a full disk. The test runs its own binary as
    /// that process.
    #[test]
    fn a_line_that_fits_only_in_part_is_removed() {
        const LOG: &str = "STENTOR_TEST_LIMITED_LOG";
        let line = [&[b'x'; 299][..], b"\n"].concat();
        if let Some(path) = std::env::var_os(LOG) {
            let mut log = LogFile::open(Path::new(&path), None, 0o666).unwrap();
            let written = (0..10).take_while(|_| log.append(&line).is_ok()).count();
            assert!((1..10).contains(&written));
            assert!(log.append(&line).is_err());
            assert_eq!(fs::read(&path).unwrap(), line.repeat(written));
            return;
        }

        let directory = tempfile::tempdir().unwrap();
        let name = concat!(module_path!(), "::a_line_that_fits_only_in_part_is_removed");
        let ended = std::process::Command::new("sh")
            .args(["-c", r#"trap "" XFSZ; ulimit -f 1; exec "$0" "$@""#])
            .arg(std::env::current_exe().unwrap())
            .args([name.split_once("::").unwrap().1, "--exact", "--nocapture"])
            .env(LOG, directory.path().join("test.log"))
            .output()
            .unwrap();

        assert!(ended.status.success(), "{ended:?}");
        assert!(directory.path().join("test.log").exists());
    }
}
