//! `snapshot restore`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter, Seek as _, Write as _};
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use stentor_cli::snapshot::{SnapshotFormat, SnapshotSummary};
use stentor_conventions::layout::{self, MEMBER, MEMBER_FILE, RESTORE_NOTE, SNAPSHOT};
use stentor_conventions::{durable, placeholder};
use stentor_mvcc::internal::Uncached;
use stentor_mvcc::internal::snapshot_header::{HASH, encode_restore, read_header};
use stentor_proto::storagepb::{self, MemberRecord};
use stentor_state::etcd_snapshot::EtcdDatabase;

use super::file::{
    PartialFile, SnapshotInput, copy_and_summarize, io_failure, open_etcd, read_summary, too_new,
    unreadable,
};
use crate::failure::{CliFailure, Result};
use crate::moment;
use crate::print::show;

/// The advice after a restore without `--initial-cluster`. Users of etcdutl expect a cluster of one in that case.
const MEMBERS_FROM_FLAGS: &str = "\
If the server's --initial-cluster names other members, it waits until they have been restored from the same file.
Only if they are gone for good, start it once with --force-new-cluster, and it serves alone.
";

type Sha256Hash = [u8; HASH as usize];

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
    /// Increase revisions by this number and mark all earlier ones as compacted, so that clients notice the restore.
    /// With 0, revisions and history are kept [default: derived from the current time, so that the new revision is
    /// above all earlier ones]
    #[arg(long, value_name = "N")]
    bump_revision: Option<u64>,
    /// Mark the earlier revisions as compacted; this happens anyway unless --bump-revision is 0
    #[arg(long)]
    mark_compacted: bool,
    /// Accepted for scripts that were written for etcdutl. Stentor has no memory map
    #[arg(long, hide = true, value_name = "BYTES")]
    initial_memory_map_size: Option<u64>,
}

impl Restore {
    /// Prepares the data directory. If `stop` is set meanwhile, stops and removes partial files.
    pub(super) fn run(self, stop: &AtomicBool) -> Result<()> {
        let [file] = self.file.as_slice() else {
            return Err(CliFailure::args(
                "snapshot restore requires exactly one argument",
            ));
        };
        let members = self.members()?;
        if self.mark_compacted && self.bump_revision == Some(0) {
            return Err(CliFailure::args(
                "--mark-compacted requires a --bump-revision above 0",
            ));
        }

        let dir = self
            .data_dir
            .clone()
            .unwrap_or_else(|| format!("{}.etcd", self.name).into());
        ensure_empty("data-dir", &dir)?;
        if let Some(wal_dir) = &self.wal_dir {
            ensure_empty("wal-dir", wal_dir)?;
        }

        // Buffer piped input on the data directory's file system, since /tmp may be too small. The directory itself may
        // not exist yet.
        let existing_ancestor = dir
            .ancestors()
            .find(|dir| dir.is_dir())
            .unwrap_or(Path::new("."));
        let input = SnapshotInput::open(file, existing_ancestor, stop)?;
        refuse_backup_beside_newer_data(file)?;

        let members_note = if members.is_empty() {
            MEMBERS_FROM_FLAGS
        } else {
            ""
        };
        let restore = storagepb::Restore {
            bump_revision: self.bump_revision.unwrap_or(0),
            mark_compacted: self.bump_revision.is_some_and(|bump| bump > 0),
            bump_by_time: self.bump_revision.is_none(),
            // This command checks the hash of the very bytes that it writes. Later damage shows in the checksums of the
            // snapshot's frames, which cost the server a small fraction of another SHA-256.
            skip_hash_check: true,
            sha256: Bytes::new(),
            members,
            token: self.initial_cluster_token,
            name: self.name,
        };
        let hash_check = if self.skip_hash_check {
            HashCheck::Skipped
        } else {
            HashCheck::Required
        };
        install_snapshot(&input, hash_check, restore, &dir, stop)?;

        warn_about_owner(&dir, existing_ancestor);
        let age_note = describe_age(&input).unwrap_or_default();
        let dir = dir.display();
        show(format!(
            "Snapshot copied to {dir}: start the server with --data-dir={dir} to restore it\n{age_note}{members_note}"
        ))
    }

    /// Returns the members of the new cluster, or none if they were not given.
    fn members(&self) -> Result<Vec<MemberRecord>> {
        let advertised_urls = self
            .initial_advertise_peer_urls
            .as_deref()
            .map(|urls| normalize_urls(stentor_conventions::text::list(urls)));
        let Some(cluster) = &self.initial_cluster else {
            // Without `--initial-cluster`, this member would start as a single node and serve old data beside the real
            // cluster.
            let message = "--initial-advertise-peer-urls requires --initial-cluster, with all members of the new cluster";
            return if advertised_urls.is_some() {
                Err(CliFailure::args(message))
            } else {
                Ok(Vec::new())
            };
        };

        let mut members: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for item in stentor_conventions::text::list(cluster) {
            let Some((name, url)) = item.split_once('=') else {
                return Err(CliFailure::args(format!(
                    "--initial-cluster: {item:?} is not in the form NAME=URL"
                )));
            };
            members.entry(name).or_default().push(url);
        }

        let Some(own_urls) = members.get(self.name.as_str()) else {
            let name = &self.name;
            return Err(CliFailure::args(format!(
                "couldn't find local name {name:?} in the initial cluster configuration"
            )));
        };
        if advertised_urls.is_some_and(|urls| urls != normalize_urls(own_urls.iter().copied())) {
            let text = "--initial-cluster and --initial-advertise-peer-urls have different URLs for this member";
            return Err(CliFailure::args(text));
        }

        let records = members.into_iter().map(|(name, urls)| MemberRecord {
            name: name.to_owned(),
            peer_urls: normalize_urls(urls.into_iter()),
            ..MemberRecord::default()
        });
        Ok(records.collect())
    }
}

/// Refuses the file `member/snap/db` within a data directory of Stentor. Runbooks for etcd restore that file in order to
/// get a member's latest data.
fn refuse_backup_beside_newer_data(file: &Path) -> Result<()> {
    let Ok(path) = file.canonicalize() else {
        return Ok(());
    };
    let member = durable::parent(durable::parent(&path));
    if !path.ends_with(placeholder::DATABASE) || !member.join(MEMBER_FILE).exists() {
        return Ok(());
    }

    Err(CliFailure::error(format!(
        "{} may lack writes that the rest of {} has. To go on with all of them, start the server there once with \
         --force-new-cluster, or use `stentor salvage` if it is damaged. To restore the file anyway, copy it elsewhere first",
        file.display(),
        member.display()
    )))
}

/// Returns a line that says when a snapshot of Stentor was taken, since the time of a copied file doesn't show that.
fn describe_age(input: &SnapshotInput) -> Option<String> {
    let mut file = &input.file;
    file.rewind().ok()?;
    let header = read_header(&mut file).ok()?;

    let taken =
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(header.created_unix_ms))?;
    Some(format!(
        "It has the writes up to revision {}, and was taken at {}.\n",
        header.revision,
        moment::local(taken)?
    ))
}

/// Whether a snapshot must match the hash at its end.
#[derive(Clone, Copy)]
enum HashCheck {
    Required,
    Skipped,
}

impl HashCheck {
    /// Returns the actual hash of a snapshot, if that is acceptable.
    fn apply(self, summary: &SnapshotSummary) -> Result<Sha256Hash> {
        if let HashCheck::Required = self {
            summary.verify().map_err(CliFailure::error)?;
        }
        Ok(summary.actual)
    }
}

/// Copies a snapshot of Stentor into the data directory, or converts a snapshot of etcd on the way.
fn install_snapshot(
    input: &SnapshotInput,
    hash_check: HashCheck,
    restore: storagepb::Restore,
    dir: &Path,
    stop: &AtomicBool,
) -> Result<()> {
    let file = &input.name;
    if input.is_of_stentor().map_err(io_failure("read", file))? {
        return populate_data_dir(restore, dir, |target| {
            let summary = copy_and_summarize(input, target, stop)?;
            let hash = hash_check.apply(&summary)?;
            match summary.format {
                SnapshotFormat::Newer => Err(too_new(file)),
                _ => Ok(hash),
            }
        });
    }

    // A database of etcd is read in random order, so it is hashed in a pass of its own.
    let summary = read_summary(input, "verifying", stop)?;
    let hash = hash_check.apply(&summary)?;
    match summary.format {
        SnapshotFormat::Etcd => {
            warn_about_missing_members(input, &restore.members, stop)?;
            let snapshot = open_etcd(input, "converting", stop)?;
            populate_data_dir(restore, dir, |target| {
                snapshot
                    .convert(target)
                    .map_err(|error| unreadable(file, error))?;
                Ok(hash)
            })
        }
        SnapshotFormat::Newer => Err(too_new(file)),
        SnapshotFormat::Stentor | SnapshotFormat::Unknown => Err(CliFailure::error(format!(
            "{} is not a snapshot of Stentor or etcd",
            file.display()
        ))),
    }
}

/// A member in etcd's database.
#[derive(serde::Deserialize)]
struct ListedMember {
    /// Empty if the member has never started.
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
}

/// Warns if a snapshot of etcd lists members that the new cluster lacks, or may lack because `members` is empty. The
/// `--initial-cluster` of an etcd that has grown is outdated, and would let its first member serve alone.
fn warn_about_missing_members(
    input: &SnapshotInput,
    members: &[MemberRecord],
    stop: &AtomicBool,
) -> Result<()> {
    let file = &input.name;
    let source = input
        .source("reading", stop)
        .map_err(io_failure("open", file))?;
    let listed = EtcdDatabase::open(source)
        .and_then(|mut database| database.members())
        .map_err(|error| unreadable(file, error))?;

    let mut missing = Vec::new();
    for ListedMember { name, peer_urls } in
        listed.iter().flat_map(|json| serde_json::from_slice(json))
    {
        if !members
            .iter()
            .any(|new| new.name == name || new.peer_urls == peer_urls)
        {
            missing.extend(peer_urls.iter().map(|url| format!("{name}={url}")));
        }
    }

    if listed.len() > 1 && !missing.is_empty() {
        let condition = if members.is_empty() {
            " unless the server's --initial-cluster names them"
        } else {
            ""
        };
        eprintln!(
            "warning: the snapshot lists members that the new cluster lacks{condition}: {}. That is fine for a trial. To \
             replace a running etcd, use `stentor migrate` instead",
            missing.join(",")
        );
    }
    Ok(())
}

/// Warns if root has restored into another user's directory, since the server probably runs as that user.
#[cfg(unix)]
fn warn_about_owner(dir: &Path, ancestor: &Path) {
    let (Ok(restored), Ok(ancestor)) = (dir.join(MEMBER).metadata(), ancestor.metadata()) else {
        return;
    };

    if restored.uid() == 0 && ancestor.uid() != 0 {
        let user = ancestor.uid();
        let group = ancestor.gid();
        let dir = crate::escape::shell(dir.as_os_str().as_encoded_bytes());
        eprintln!(
            "warning: only root can read the files. If the server isn't root, run: chown -R {user}:{group} {dir}"
        );
    }
}

#[cfg(windows)]
fn warn_about_owner(_: &Path, _: &Path) {}

fn normalize_urls<'a>(urls: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut urls: Vec<_> = urls
        .map(|url| url.trim().trim_end_matches('/').to_owned())
        .collect();
    urls.sort();
    urls
}

/// Checks that a directory is missing or empty.
///
/// Ignores `lost+found`, and the folders that repairs have set aside, since a runbook for etcd deletes only `member`
/// before it restores.
fn ensure_empty(flag: &str, dir: &Path) -> Result<()> {
    let detail = match first_content(dir) {
        Ok(None) => return Ok(()),
        Ok(Some(name)) => format!(
            "it contains {name:?}. Restore into a new directory, and keep this one until the restored cluster works"
        ),
        Err(error) => error.to_string(),
    };

    // The message starts with etcdutl's wording.
    Err(CliFailure::error(format!(
        "{flag} \"{}\" not empty or could not be read: {detail}",
        dir.display()
    )))
}

/// Returns the name of the first entry that keeps a directory from counting as empty.
fn first_content(dir: &Path) -> io::Result<Option<OsString>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };

    for entry in entries {
        let name = entry?.file_name();
        if name != "lost+found" && !layout::is_set_aside(&name.to_string_lossy()) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Writes the restore options and the snapshot into the directory. The file gets its final name only when it is complete
/// and synced. After a failure, removes what it has created. `write_snapshot` returns the hash of the original snapshot.
fn populate_data_dir(
    restore: storagepb::Restore,
    dir: &Path,
    write_snapshot: impl FnOnce(&mut BufWriter<Uncached<&File>>) -> Result<Sha256Hash>,
) -> Result<()> {
    let member_dir = &dir.join(MEMBER);
    let new_dirs: Vec<_> = member_dir
        .ancestors()
        .take_while(|ancestor| !ancestor.exists())
        .collect();
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    builder
        .recursive(true)
        .create(member_dir)
        .map_err(io_failure("create", dir))?;

    // First write a note that marks the directory as being restored. If this process is killed, the note keeps a server
    // from treating the directory as new.
    let note_path = member_dir.join(MEMBER_FILE);
    write_restore_note(&note_path).map_err(io_failure("write", &note_path))?;

    if let Err(failure) = write_snapshot_file(&member_dir.join(SNAPSHOT), restore, write_snapshot) {
        // Cleaning up is best effort. If the note remains, the user can still restore into another directory.
        let _ = fs::remove_file(&note_path)
            .and_then(|()| new_dirs.into_iter().try_for_each(fs::remove_dir));
        return Err(failure);
    }

    placeholder::complete(member_dir).map_err(io_failure("write", member_dir))?;
    // Put a second note into `wal`, so that a server notices if only `snap` and `wal` were moved into place.
    durable::replace(
        &member_dir.join(placeholder::WAL),
        RESTORE_NOTE.as_bytes(),
        0o600,
    )
    .map_err(io_failure("write", member_dir))?;

    durable::sync(dir).map_err(io_failure("write", dir))?;
    // The directory may be new, so make its own name durable as well.
    fs::canonicalize(dir)
        .and_then(|dir| durable::sync(durable::parent(&dir)))
        .map_err(io_failure("write", dir))
}

fn write_restore_note(path: &Path) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    file.write_all(RESTORE_NOTE.as_bytes())?;
    file.sync_all()
}

/// Writes the restore options and then the snapshot to a new file, atomically.
fn write_snapshot_file(
    path: &Path,
    mut restore: storagepb::Restore,
    write_snapshot: impl FnOnce(&mut BufWriter<Uncached<&File>>) -> Result<Sha256Hash>,
) -> Result<()> {
    let part = PartialFile::create_new(path)?;
    let write_failure = io_failure("write", &part.path);

    // The options contain the hash, which is known only at the end. So they are written twice, with the same length.
    restore.sha256 = Bytes::from_static(&[0; HASH as usize]);
    let mut out = BufWriter::with_capacity(1 << 20, Uncached::new(&part.file));
    out.write_all(&encode_restore(&restore))
        .map_err(write_failure)?;
    restore.sha256 = write_snapshot(&mut out)?.to_vec().into();

    out.rewind()
        .and_then(|()| out.write_all(&encode_restore(&restore)))
        .and_then(|()| out.flush())
        .map_err(write_failure)?;
    drop(out);

    part.persist()
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::failure::Exit;
    use sha2::{Digest as _, Sha256};
    use stentor_cli::snapshot::{MAGIC, summarize};
    use stentor_mvcc::internal::snapshot_header::read_restore;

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
            initial_memory_map_size: None,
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
        let dir = temp.path().join("new/data");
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
        assert!(!temp.path().join("new").exists());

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
        fs::create_dir(&dir).unwrap();
        let record = storagepb::Restore::default();
        populate_data_dir(record, &dir, |_| Err(CliFailure::silent(Exit::Interrupted)))
            .unwrap_err();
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

    fn summarize_file(file: &Path) -> SnapshotSummary {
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
