//! Reads the users and roles of the source. Only its snapshots contain the password hashes.

use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _, Write as _};
use std::path::PathBuf;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use stentor_client::raw::{self, Client};
use stentor_mvcc::snapshot::{Content, SnapshotContents};
use stentor_proto::authpb::Permission;
use stentor_proto::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest, AuthUserGetRequest, AuthUserListRequest,
};
use stentor_state::snapshot::TableRows;
use tonic::Code;

use super::CONCURRENT_CALLS;
use super::error::PromoteError;
use crate::relay::Relay;

/// Number of bytes that are enough to recognize the format of a snapshot.
const FORMAT_BYTES: u64 = 4096;

/// Summary of users and roles, to notice changes after the snapshot. The fence doesn't prevent them.
#[derive(Debug, PartialEq)]
pub(super) enum Version {
    /// There are no users or roles.
    Empty,
    Revision {
        revision: u64,
        is_enabled: bool,
    },
    /// etcd 3.4 doesn't report a revision, so a changed password goes unnoticed.
    Listing {
        users: Vec<(String, Vec<String>)>,
        roles: Vec<(String, Vec<Permission>)>,
    },
}

/// Returns the current version. Requires the role `root`.
pub(super) async fn version(source: &Client) -> raw::Result<Version> {
    let (users, roles, status) = tokio::join!(
        source.call(AuthUserListRequest {}),
        source.call(AuthRoleListRequest {}),
        source.call(AuthStatusRequest {})
    );
    let users = users?.users;
    let roles = roles?.roles;
    match status {
        _ if users.is_empty() && roles.is_empty() => return Ok(Version::Empty),
        Ok(status) => return Ok(Version::Revision { revision: status.auth_revision, is_enabled: status.enabled }),
        Err(raw::Error::Server { code, .. }) if Code::from(code) == Code::Unimplemented => {}
        Err(error) => return Err(error),
    }
    let users = stream::iter(users).map(|name| async move {
        source.call(AuthUserGetRequest { name: name.clone() }).await.map(|user| (name, user.roles))
    });
    let roles = stream::iter(roles).map(|name| async move {
        source.call(AuthRoleGetRequest { role: name.clone() }).await.map(|role| (name, role.perm))
    });
    Ok(Version::Listing {
        users: users.buffered(CONCURRENT_CALLS).try_collect().await?,
        roles: roles.buffered(CONCURRENT_CALLS).try_collect().await?,
    })
}

/// Downloads a snapshot of the member at `endpoint` to an unnamed file in `directory`, and reads it.
pub(super) async fn download(relay: &Relay, endpoint: &str, directory: PathBuf) -> Result<TableRows, PromoteError> {
    let failed = |error: io::Error| PromoteError::Snapshot(error.into());
    let mut file = relay.blocking(|| tempfile::tempfile_in(directory)).await.map_err(failed)?;
    let member = relay.source().client().member(endpoint)?;
    let mut snapshot = member.snapshot().await?;
    while let Some(chunk) = snapshot.next().await {
        let chunk: Bytes = chunk?;
        file = relay.blocking(move || file.write_all(&chunk).map(|()| file)).await.map_err(failed)?;
    }
    relay.blocking(|| read(file)).await.map_err(PromoteError::Snapshot)
}

/// Reads a backup that the operator has provided. Returns `None` if there is none.
pub(super) async fn read_backup(relay: &Relay, path: PathBuf) -> Result<Option<TableRows>, PromoteError> {
    let rows = relay.blocking(|| match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Ok(file) if file.metadata()?.len() == 0 => Ok(Some(TableRows::default())),
        file => read(file?).map(Some),
    });
    rows.await.map_err(PromoteError::Snapshot)
}

/// Reads a snapshot of etcd or Stentor.
fn read(mut file: File) -> Result<TableRows, Box<dyn std::error::Error + Send + Sync>> {
    let mut start = Vec::new();
    file.rewind()?;
    (&file).take(FORMAT_BYTES).read_to_end(&mut start)?;
    file.rewind()?;
    if stentor_state::etcd_snapshot::is_bbolt(&start) {
        return Ok(stentor_state::etcd_snapshot::read_tables(file)?);
    }
    let mut rows = TableRows::default();
    for content in SnapshotContents::open(BufReader::new(file))? {
        if let Content::ExtensionRecord { key, value } = content? {
            rows.add_record(&key, value)?;
        }
    }
    Ok(rows)
}
