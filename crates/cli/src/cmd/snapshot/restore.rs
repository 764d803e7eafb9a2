//! `snapshot restore`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use stentor_cli::snapshot::Format;
use stentor_mvcc::internal::Uncached;
use stentor_proto::durable;
use stentor_proto::layout::{self, MEMBER, SNAPSHOT};
use stentor_proto::placeholder;
use stentor_proto::snapshot::{MEMBER_FILE, RESTORE_NOTE, encode_restore};
use stentor_proto::storagepb::{self, MemberRecord};

use super::file::{Input, Partial, check, failed, open_etcd, unreadable};
use crate::failure::{Failure, Result};
use crate::print::show;

/// Create a data directory from a snapshot of Stentor or etcd 3.4 to 3.7; the server loads it at its first start
#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// Snapshot file, or - for standard input
    file: Vec<PathBuf>,
    /// Data directory to create; must be empty or missing [default: NAME.etcd, like the server]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The server's --wal-dir, if it has one; must be empty or missing
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Name of the member to restore
    #[arg(long, default_value = "default")]
    name: String,
    /// Members of the new cluster, which must all be restored from the same file. By default, the server's flags
    /// determine them
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Token from which the member IDs are derived; use a different one for each cluster
    #[arg(long, default_value = "etcd-cluster", value_name = "TOKEN")]
    initial_cluster_token: String,
    /// Peer URLs of this member; must match --initial-cluster
    #[arg(long, value_name = "URLS")]
    initial_advertise_peer_urls: Option<String>,
    /// Accept a file with a wrong hash, or without one, such as member/snap/db of an etcd member
    #[arg(long)]
    skip_hash_check: bool,
    /// Increase revisions by this number and mark all earlier ones as compacted, so that clients notice the restore. 0
    /// keeps revisions and history [default: derived from the time, so that it ends above all earlier revisions]
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// Implied unless --bump-revision is 0
    #[arg(long)]
    mark_compacted: bool,
}

impl Restore {
    /// Prepares the data directory. Stops and removes partial files after `stop` was set.
    pub(super) fn run(self, stop: &AtomicBool) -> Result<()> {
        let [file] = self.file.as_slice() else {
            return Err(Failure::args(
                "snapshot restore requires exactly one argument",
            ));
        };
        let members = self.members()?;
        if self.mark_compacted && self.bump_revision == Some(0) {
            return Err(Failure::args(
                "--mark-compacted requires a --bump-revision above 0",
            ));
        }
        let dir = self
            .data_dir
            .clone()
            .unwrap_or_else(|| format!("{}.etcd", self.name).into());
        ensure_free("data-dir", &dir)?;
        if let Some(wal_dir) = &self.wal_dir {
            ensure_free("wal-dir", wal_dir)?;
        }
        // The data's own file system has room for a copy of a pipe, unlike /tmp. Nothing is created there yet.
        let existing = dir
            .ancestors()
            .find(|dir| dir.is_dir())
            .unwrap_or(Path::new("."));
        let input = Input::open(file, existing, stop)?;
        let file = &input.name;
        let summary = check(&input, "verifying", stop)?;
        if !self.skip_hash_check {
            summary.verify().map_err(Failure::error)?;
        }
        let restore = storagepb::Restore {
            bump_revision: self.bump_revision.unwrap_or(0),
            mark_compacted: self.bump_revision.is_some_and(|bump| bump > 0),
            bump_by_time: self.bump_revision.is_none(),
            skip_hash_check: self.skip_hash_check,
            sha256: summary.actual.to_vec().into(),
            members,
            token: self.initial_cluster_token,
            name: self.name,
        };
        match summary.format {
            Format::Stentor => place(&restore, &dir, |target| {
                let mut source = input
                    .source("copying", stop)
                    .map_err(failed("open", file))?;
                io::copy(&mut source, target)
                    .map(drop)
                    .map_err(failed("copy", file))
            })?,
            Format::Etcd => {
                let snapshot = open_etcd(&input, "converting", stop)?;
                place(&restore, &dir, |target| {
                    snapshot
                        .convert(target)
                        .map(drop)
                        .map_err(|e| unreadable(file, e))
                })?;
            }
            Format::Unknown => {
                return Err(Failure::error(format!(
                    "{} is not a snapshot of Stentor or etcd",
                    file.display()
                )));
            }
        }
        warn_about_owner(&dir, existing);
        let dir = dir.display();
        show(format!(
            "Snapshot copied to {dir}: start the server with --data-dir={dir} to restore it\n"
        ))
    }

    /// Returns the members of the new cluster, or none if they were not given.
    fn members(&self) -> Result<Vec<MemberRecord>> {
        let urls = self
            .initial_advertise_peer_urls
            .as_deref()
            .map(|urls| sorted(urls.split(',')));
        let Some(cluster) = &self.initial_cluster else {
            // Without the list, this member would start as a single node and serve old data beside the real cluster.
            let incomplete = "--initial-advertise-peer-urls requires --initial-cluster, with all members of the new cluster";
            return if urls.is_some() {
                Err(Failure::args(incomplete))
            } else {
                Ok(Vec::new())
            };
        };
        let mut members: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for item in cluster
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
        {
            let Some((name, url)) = item.split_once('=') else {
                return Err(Failure::args(format!(
                    "--initial-cluster: {item:?} is not in the form NAME=URL"
                )));
            };
            members.entry(name).or_default().push(url);
        }
        let Some(own) = members.get(self.name.as_str()) else {
            let name = &self.name;
            return Err(Failure::args(format!(
                "couldn't find local name {name:?} in the initial cluster configuration"
            )));
        };
        if urls.is_some_and(|urls| urls != sorted(own.iter().copied())) {
            let text = "--initial-cluster and --initial-advertise-peer-urls have different URLs for this member";
            return Err(Failure::args(text));
        }
        let record = |(name, urls): (&str, Vec<&str>)| MemberRecord {
            name: name.to_owned(),
            peer_urls: sorted(urls.into_iter()),
            ..MemberRecord::default()
        };
        Ok(members.into_iter().map(record).collect())
    }
}

/// Warns if root has restored into another user's directory, since the server probably runs as that user.
#[cfg(unix)]
fn warn_about_owner(dir: &Path, above: &Path) {
    let owner = |path: &Path| path.metadata().ok().map(|found| (found.uid(), found.gid()));
    if let (Some((0, _)), Some((user @ 1.., group))) = (owner(&dir.join(MEMBER)), owner(above)) {
        let dir = crate::escape::shell(dir.as_os_str().as_encoded_bytes());
        eprintln!(
            "warning: only root can read the files. If the server isn't root, run: chown -R {user}:{group} {dir}"
        );
    }
}

#[cfg(windows)]
fn warn_about_owner(_: &Path, _: &Path) {}

fn sorted<'a>(urls: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut urls: Vec<_> = urls
        .map(|url| url.trim().trim_end_matches('/').to_owned())
        .collect();
    urls.sort();
    urls
}

/// Checks that a directory is missing or empty. The root of a new file system counts as empty, and so do the folders
/// that repairs have set aside: a runbook for etcd deletes only `member` before it restores.
fn ensure_free(flag: &str, dir: &Path) -> Result<()> {
    let first = match fs::read_dir(dir) {
        Ok(mut entries) => entries.find(|entry| {
            !entry.as_ref().is_ok_and(|entry| {
                let name = entry.file_name();
                name == "lost+found" || layout::is_set_aside(&name.to_string_lossy())
            })
        }),
        Err(e) if e.kind() == io::ErrorKind::NotFound => None,
        Err(e) => Some(Err(e)),
    };
    let detail = match first {
        None => return Ok(()),
        Some(Ok(entry)) => format!(
            "it contains {:?}. Restore into a new directory, and keep this one until the restored cluster works",
            entry.file_name()
        ),
        Some(Err(e)) => e.to_string(),
    };
    // The beginning is etcdutl's text.
    Err(Failure::error(format!(
        "{flag} \"{}\" not empty or could not be read: {detail}",
        dir.display()
    )))
}

/// Writes the restore options and the snapshot into the directory. The file gets its final name only when it is complete
/// and synced. Removes a partial file.
fn place(
    restore: &storagepb::Restore,
    dir: &Path,
    write_snapshot: impl FnOnce(&mut BufWriter<Uncached<&File>>) -> Result<()>,
) -> Result<()> {
    let member = &dir.join(MEMBER);
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    builder
        .recursive(true)
        .create(member)
        .map_err(failed("create", dir))?;
    // The note comes first, so that no server takes the directory for a new one if this process is killed.
    let note = member.join(MEMBER_FILE);
    let noted = File::create_new(&note)
        .and_then(|mut file| file.write_all(RESTORE_NOTE.as_bytes()).map(|()| file));
    noted
        .and_then(|file| file.sync_all())
        .map_err(failed("write", &note))?;
    let write = || {
        let part = Partial::create_new(&member.join(SNAPSHOT))?;
        let unwritten = failed("write", &part.path);
        let mut out = BufWriter::with_capacity(1 << 20, Uncached::new(&part.file));
        out.write_all(&encode_restore(restore)).map_err(unwritten)?;
        write_snapshot(&mut out)?;
        out.flush().map_err(unwritten)?;
        drop(out);
        part.persist()
    };
    write().inspect_err(|_| {
        // If the note remains, the next attempt only needs another directory.
        let _ = fs::remove_file(&note).and_then(|()| fs::remove_dir(member));
    })?;
    placeholder::complete(member).map_err(failed("write", member))?;
    // With this note, a server notices if only `snap` and `wal` were moved into place.
    durable::replace(
        &member.join(placeholder::WAL),
        RESTORE_NOTE.as_bytes(),
        0o600,
    )
    .map_err(failed("write", member))?;
    durable::sync(dir).map_err(failed("write", dir))?;
    // The directory may be new, so make its own name durable as well.
    fs::canonicalize(dir)
        .and_then(|dir| durable::sync(durable::parent(&dir)))
        .map_err(failed("write", dir))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::failure::Exit;
    use sha2::{Digest as _, Sha256};
    use stentor_cli::snapshot::{MAGIC, Summary, summarize};
    use stentor_proto::snapshot::read_restore;

    fn restore(file: &Path, dir: &Path) -> Restore {
        Restore {
            file: vec![file.to_owned()],
            data_dir: Some(dir.to_owned()),
            wal_dir: None,
            name: "default".into(),
            initial_cluster: None,
            initial_cluster_token: "etcd-cluster".into(),
            initial_advertise_peer_urls: None,
            skip_hash_check: false,
            bump_revision: None,
            mark_compacted: false,
        }
    }

    fn run(restore: Restore) -> Result<()> {
        restore.run(&AtomicBool::new(false))
    }

    fn snapshot(dir: &Path, begin: &[u8]) -> PathBuf {
        let mut body = begin.to_vec();
        body.resize(1024, 1);
        let hash = Sha256::digest(&body);
        let path = dir.join("file.snap");
        fs::write(&path, [&body[..], &hash[..]].concat()).unwrap();
        path
    }

    #[test]
    fn restoring_into_an_existing_directory_fails() {
        let temp = tempfile::tempdir().unwrap();
        let file = snapshot(temp.path(), MAGIC);
        let dir = temp.path().join("a/b");
        run(restore(&file, &dir)).unwrap();
        let placed = fs::read(dir.join(MEMBER).join(SNAPSHOT)).unwrap();
        let mut rest = Cursor::new(&placed[..]);
        let restore_of = read_restore(&mut rest).unwrap().unwrap();
        assert_eq!(
            (restore_of.bump_revision, restore_of.bump_by_time),
            (0, true)
        );
        assert_eq!(restore_of.members, []);
        assert_eq!(placed[rest.position() as usize..], fs::read(&file).unwrap());
        assert_eq!(
            fs::read_to_string(dir.join(MEMBER).join(MEMBER_FILE)).unwrap(),
            RESTORE_NOTE
        );
        assert!(dir.join("member/snap/db").is_file() && dir.join("member/wal").is_dir());
        assert!(
            run(restore(&file, &dir))
                .unwrap_err()
                .message
                .unwrap()
                .contains("not empty")
        );

        let mounted = temp.path().join("mounted");
        fs::create_dir_all(mounted.join("lost+found")).unwrap();
        fs::create_dir(mounted.join("damaged.1")).unwrap();
        let with_old_log = Restore {
            wal_dir: Some(dir),
            ..restore(&file, &mounted)
        };
        assert!(
            run(with_old_log)
                .unwrap_err()
                .message
                .unwrap()
                .starts_with("wal-dir")
        );
        run(restore(&file, &mounted)).unwrap();
    }

    #[test]
    fn invalid_snapshots_create_no_directory() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("data");
        let foreign = snapshot(temp.path(), b"etcd");
        assert!(
            run(restore(&foreign, &dir))
                .unwrap_err()
                .message
                .unwrap()
                .contains("not a snapshot of Stentor or etcd")
        );
        let file = snapshot(temp.path(), MAGIC);
        let mut bytes = fs::read(&file).unwrap();
        bytes[600] ^= 1;
        fs::write(&file, bytes).unwrap();
        assert!(
            run(restore(&file, &dir))
                .unwrap_err()
                .message
                .unwrap()
                .contains("damaged")
        );
        assert!(!dir.exists());
        run(Restore {
            skip_hash_check: true,
            ..restore(&file, &dir)
        })
        .unwrap();
    }

    #[test]
    fn an_interrupted_restore_leaves_an_empty_directory() {
        let temp = tempfile::tempdir().unwrap();
        let file = snapshot(temp.path(), MAGIC);
        let dir = temp.path().join("data");
        let record = storagepb::Restore::default();
        place(&record, &dir, |_| Err(Failure::silent(Exit::Interrupted))).unwrap_err();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
        run(restore(&file, &dir)).unwrap();
    }

    #[test]
    fn the_members_of_the_new_cluster_are_stored() {
        let temp = tempfile::tempdir().unwrap();
        let file = snapshot(temp.path(), MAGIC);
        let dir = temp.path().join("data");
        let args = Restore {
            name: "b".into(),
            initial_cluster: Some("b=http://b:1/, a=http://a:2,a=http://a:1".into()),
            initial_advertise_peer_urls: Some("http://b:1".into()),
            bump_revision: Some(0),
            ..restore(&file, &dir)
        };
        run(args).unwrap();
        let placed = read_restore(&mut File::open(dir.join(MEMBER).join(SNAPSHOT)).unwrap())
            .unwrap()
            .unwrap();
        let members: Vec<_> = placed
            .members
            .iter()
            .map(|m| (m.name.as_str(), m.peer_urls.join(" ")))
            .collect();
        assert_eq!(
            members,
            [
                ("a", "http://a:1 http://a:2".to_owned()),
                ("b", "http://b:1".to_owned())
            ]
        );
        assert_eq!(
            (
                placed.name.as_str(),
                placed.bump_revision,
                placed.mark_compacted
            ),
            ("b", 0, false)
        );
        assert!(!placed.bump_by_time);
        assert_eq!(placed.sha256[..], summarize_file(&file).actual);
    }

    fn summarize_file(file: &Path) -> Summary {
        summarize(
            &mut File::open(file).unwrap(),
            fs::metadata(file).unwrap().len(),
        )
        .unwrap()
    }

    #[test]
    fn contradictory_restore_flags_are_refused() {
        let temp = tempfile::tempdir().unwrap();
        let file = snapshot(temp.path(), MAGIC);
        let dir = temp.path().join("data");
        let plain = || restore(&file, &dir);
        for args in [
            Restore {
                mark_compacted: true,
                bump_revision: Some(0),
                ..plain()
            },
            Restore {
                initial_cluster: Some("a=http://a:1,b=http://b:1".into()),
                ..plain()
            },
            Restore {
                initial_advertise_peer_urls: Some("http://a:1".into()),
                ..plain()
            },
            Restore {
                initial_cluster: Some("http://a:1".into()),
                ..plain()
            },
            Restore {
                initial_cluster: Some("default=http://a:1".into()),
                initial_advertise_peer_urls: Some("http://b:1".into()),
                ..plain()
            },
        ] {
            assert_eq!(run(args).unwrap_err().exit, Exit::BadArgs);
        }
        assert!(!dir.exists());
    }
}
