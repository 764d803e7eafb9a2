//! What the disk of a member without data says about an earlier cluster.
//!
//! Two notes in the folder [`MEMBER`] belong here. They exist only until the member has data, and whoever deletes that
//! folder or loses the disk loses them too. So the consent to an empty cluster never covers a later loss.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use stentor_conventions::db_backup::{self, Database};
use stentor_conventions::durable;
use stentor_conventions::layout::{MEMBER, MEMBER_FILE};
use stentor_node::Sighting;

use super::contents::has_log_of_etcd;
use super::error::InDirectory as _;
use super::member_file::Id;
use super::{DataDirError, generation, quoted};
use crate::config::GenerationConfig;
use crate::os::files::{create_private, names, unless_missing};

/// Name of the note that `stentor init` leaves.
const AFRESH: &str = "afresh";

/// Name of the note about a cluster that has called or responded.
const SIGHTING: &str = "earlier-cluster.json";

/// The content of [`SIGHTING`].
#[derive(Serialize, Deserialize)]
struct SightingNote {
    cluster_id: Id,
    name: String,
    peer_urls: Vec<String>,
}

/// Records that the operator wants an empty cluster, whatever shows that one existed. Returns the path of the note.
#[cfg(feature = "binary")]
pub(crate) fn allow_empty_cluster(data_dir: &Path) -> Result<PathBuf, DataDirError> {
    let text = "`stentor init` has allowed this member to create an empty cluster.\n";
    write_note(data_dir, AFRESH, text.as_bytes())?;
    Ok(data_dir.join(MEMBER).join(AFRESH))
}

pub(crate) fn allows_empty_cluster(data_dir: &Path) -> Result<bool, DataDirError> {
    let note = data_dir.join(MEMBER).join(AFRESH);
    note.try_exists().in_directory(data_dir)
}

/// Records durably that a cluster counts this member among its own.
pub(crate) fn remember(data_dir: &Path, sighting: &Sighting) -> Result<(), DataDirError> {
    let note = SightingNote {
        cluster_id: Id(sighting.cluster_id),
        name: sighting.name.clone(),
        peer_urls: sighting.peer_urls.clone(),
    };
    let json = serde_json::to_vec(&note).map_err(io::Error::from);
    write_note(data_dir, SIGHTING, &json.in_directory(data_dir)?)
}

/// Returns the sighting of an earlier start. A damaged note still shows that there was one.
pub(crate) fn remembered(data_dir: &Path) -> Result<Option<Sighting>, DataDirError> {
    let read = fs::read(data_dir.join(MEMBER).join(SIGHTING));
    let Some(json) = unless_missing(read).in_directory(data_dir)? else {
        return Ok(None);
    };

    let note = serde_json::from_slice::<SightingNote>(&json);
    Ok(Some(note.map_or_else(
        |_| Sighting::default(),
        |note| Sighting {
            cluster_id: note.cluster_id.0,
            name: note.name,
            peer_urls: note.peer_urls,
        },
    )))
}

/// Removes the notes from the folder [`MEMBER`] of a member that has data now.
pub(super) fn remove_notes(member: &Path) -> io::Result<()> {
    for name in [AFRESH, SIGHTING] {
        if unless_missing(fs::remove_file(member.join(name)))?.is_some() {
            durable::sync(member)?;
        }
    }
    Ok(())
}

fn write_note(data_dir: &Path, name: &str, content: &[u8]) -> Result<(), DataDirError> {
    let write = || {
        let member = data_dir.join(MEMBER);
        create_private(data_dir)?;
        create_private(&member)?;
        durable::replace(&member.join(name), content, 0o600)
    };
    write().map_err(|cause| DataDirError::io_or_wrong_owner(data_dir, cause))
}

/// Describes the data of etcd within the data directory. If the directory is one `generation` among several on a volume,
/// also describes the data of etcd and of other generations beside it.
pub(crate) fn other_data(
    data_dir: &Path,
    generation: Option<GenerationConfig>,
) -> Result<Vec<String>, DataDirError> {
    let mut findings = Vec::new();
    // A folder that can't be read shows nothing here: the root of a file system often has some.
    for folder in folders(data_dir)? {
        if is_of_etcd(&folder).unwrap_or(false) {
            findings.push(describe_etcd(&folder));
        }
    }

    let Some(generation) = generation else {
        return Ok(findings);
    };
    for folder in folders(durable::parent(data_dir))? {
        if folder.file_name() != data_dir.file_name() {
            findings.extend(describe_neighbour(&folder));
        }
    }
    if let Some(other) = generation::served_instead(data_dir, generation)? {
        findings.push(format!(
            "generation {other} has served on this volume, and no backup was restored into this one"
        ));
    }
    Ok(findings)
}

/// Describes a folder beside the data directories, unless it certainly has no data.
fn describe_neighbour(folder: &Path) -> Option<String> {
    let is_of_stentor = folder.join(MEMBER).join(MEMBER_FILE).is_file();
    match is_of_etcd(folder) {
        _ if is_of_stentor => Some(format!(
            "{} has the data of another generation",
            quoted(folder)
        )),
        Ok(true) => Some(describe_etcd(folder)),
        Ok(false) => None,
        Err(error) => Some(format!(
            "{} may have data, but can't be read ({error})",
            quoted(folder)
        )),
    }
}

fn describe_etcd(folder: &Path) -> String {
    format!(
        "{} has data of etcd, which `stentor migrate` imports, or `takeover.enabled` in the Helm chart",
        quoted(folder)
    )
}

/// Returns the folders in a directory that may have data.
fn folders(directory: &Path) -> Result<Vec<PathBuf>, DataDirError> {
    let mut names = names(directory).in_directory(directory)?;
    names.retain(|name| name != "lost+found");

    let paths = names.iter().map(|name| directory.join(name));
    Ok(paths.filter(|path| path.is_dir()).collect())
}

/// Returns whether a folder is a data directory of etcd, sealed or not, or the folder [`MEMBER`] from one.
fn is_of_etcd(folder: &Path) -> io::Result<bool> {
    let inner = folder.join(MEMBER);
    if inner.is_file() {
        return Ok(true);
    }

    for member in [folder, &inner] {
        if member.join(MEMBER_FILE).try_exists()? {
            return Ok(false);
        }
        if has_log_of_etcd(member)? || db_backup::inspect(member)? == Database::Foreign {
            return Ok(true);
        }
    }
    Ok(false)
}
