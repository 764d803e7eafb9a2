//! Connects to the members of a running etcd, with the variables of etcdctl.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::time::Duration;

use bytes::Bytes;
use stentor_client::raw::settings::{ConnectionSettings, SettingSources, SettingsError};
use stentor_client::raw::{self, Client};
use stentor_mvcc::internal::Uncached;
use stentor_mvcc::snapshot::Trailer;
use stentor_proto::etcdserverpb::{MemberListRequest, StatusRequest, StatusResponse};
use stentor_transport::Url;

use crate::config::Config;
use crate::migration::note::EtcdMember;

/// Size in bytes of the writes of a download. A guess.
const WRITE_BYTES: usize = 1 << 20;

/// Reason why etcd's API can't be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum EtcdApiError {
    #[error(transparent)]
    Settings(#[from] SettingsError),
    #[error(
        "can't ask {whom} ({}). Check that etcd is healthy, and set ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_CERT, \
         ETCDCTL_KEY and ETCDCTL_USER as for `etcdctl snapshot save`. On the machine of a learner, the \
         endpoints must include a voter",
        .failures.join("; ")
    )]
    Unreachable { whom: String, failures: Vec<String> },
    #[error(
        "a call to etcd has failed: {0}. With authentication, this command needs the role root"
    )]
    Call(#[from] raw::Error),
    #[error("can't save etcd's snapshot: {0}")]
    Save(#[from] io::Error),
    #[error("etcd's snapshot doesn't match its hash: run the command again")]
    WrongHash,
}

/// One cluster of etcd. Responses of other clusters are refused.
pub(super) struct EtcdApi {
    cluster_id: u64,
    /// Those in `ETCDCTL_ENDPOINTS`, and then the client URLs in the server's settings.
    endpoints: Vec<String>,
    connection: ConnectionSettings,
    call_timeout: Duration,
}

impl EtcdApi {
    pub(super) fn from_env(config: &Config, cluster_id: u64) -> Result<EtcdApi, EtcdApiError> {
        let sources = SettingSources {
            flags: &[],
            env: &|name| std::env::var_os(name),
        };

        let mut endpoints = Vec::new();
        if !sources.text("endpoints", "")?.is_empty() {
            endpoints = sources.endpoints()?;
        }
        endpoints.extend(config.node.advertise_client_urls.iter().map(Url::to_string));

        Ok(EtcdApi {
            cluster_id,
            endpoints,
            connection: ConnectionSettings::read(&sources, || Err(SettingsError::NoPassword))?,
            call_timeout: sources.command_timeout()?,
        })
    }

    /// Returns a connection to any voter.
    pub(super) async fn connect_to_voter(&self) -> Result<(Client, StatusResponse), EtcdApiError> {
        self.find("a voter of etcd", &self.endpoints, |status| {
            !status.is_learner
        })
        .await
    }

    /// Returns a connection to this very member.
    pub(super) async fn connect_to(
        &self,
        member: &EtcdMember,
    ) -> Result<(Client, StatusResponse), EtcdApiError> {
        let endpoints = [&member.client_urls[..], &self.endpoints].concat();
        self.find(&format!("etcd's member {member}"), &endpoints, |status| {
            status
                .header
                .is_some_and(|header| header.member_id == member.id)
        })
        .await
    }

    async fn find(
        &self,
        whom: &str,
        endpoints: &[String],
        is_wanted: impl Fn(&StatusResponse) -> bool,
    ) -> Result<(Client, StatusResponse), EtcdApiError> {
        let mut failures = Vec::new();
        for (n, endpoint) in endpoints.iter().enumerate() {
            if endpoints[..n].contains(endpoint) {
                continue;
            }

            let failure = match self.connect(endpoint).await {
                Ok((_, status))
                    if status
                        .header
                        .is_none_or(|header| header.cluster_id != self.cluster_id) =>
                {
                    "it belongs to another cluster than --etcd-data-dir".to_owned()
                }
                Ok((client, status)) if is_wanted(&status) => return Ok((client, status)),
                Ok(_) => "another member responds there".to_owned(),
                Err(error) => error.to_string(),
            };
            failures.push(format!("{endpoint}: {failure}"));
        }

        let whom = whom.to_owned();
        Err(EtcdApiError::Unreachable { whom, failures })
    }

    async fn connect(&self, endpoint: &str) -> raw::Result<(Client, StatusResponse)> {
        let builder = self.connection.builder(&[endpoint.to_owned()]);
        let client = Client::connect_with(builder.call_timeout(self.call_timeout)).await?;
        let status = client.call(StatusRequest {}).await?;
        Ok((client, status))
    }
}

/// Returns the members, in the order of their ids.
pub(super) async fn members(client: &Client) -> Result<Vec<EtcdMember>, EtcdApiError> {
    let response = client
        .call(MemberListRequest { linearizable: true })
        .await?;
    let members = response.members.into_iter().map(|member| EtcdMember {
        id: member.id,
        name: member.name,
        peer_urls: member.peer_ur_ls,
        client_urls: member.client_ur_ls,
        is_learner: member.is_learner,
    });

    let mut members: Vec<_> = members.collect();
    members.sort_by_key(|member| member.id);
    Ok(members)
}

/// Saves a member's snapshot without its hash, and checks that hash.
///
/// It runs at full speed, because etcd can't reuse free pages meanwhile, so that its file grows with every write.
pub(super) async fn download(client: &Client, file: &File) -> Result<(), EtcdApiError> {
    let mut chunks = client.snapshot().await?;
    let out = BufWriter::with_capacity(WRITE_BYTES, Uncached::new(file));
    save_chunks(
        async || Ok(chunks.next().await?.map(|chunk| chunk.blob)),
        out,
    )
    .await
}

async fn save_chunks(
    mut next_chunk: impl AsyncFnMut() -> raw::Result<Option<Bytes>>,
    mut out: impl Write,
) -> Result<(), EtcdApiError> {
    let mut hash = Trailer::default();

    // Each chunk is written when the next one arrives, since the last one is the hash.
    let mut last = Bytes::new();
    while let Some(chunk) = next_chunk().await? {
        hash.update(&last);
        out.write_all(&last)?;
        last = chunk;
    }
    out.flush()?;

    if last[..] == hash.finish() {
        Ok(())
    } else {
        Err(EtcdApiError::WrongHash)
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;

    async fn save(chunks: &[&[u8]]) -> Result<Vec<u8>, EtcdApiError> {
        let mut chunks = chunks.iter().copied().map(Bytes::copy_from_slice);
        let mut saved = Vec::new();
        save_chunks(async || Ok(chunks.next()), &mut saved).await?;
        Ok(saved)
    }

    #[tokio::test]
    async fn a_damaged_or_incomplete_snapshot_is_refused() {
        let hash = &Sha256::digest(b"ab")[..];
        assert_eq!(save(&[b"a", b"b", hash]).await.unwrap(), b"ab");

        let damaged = save(&[b"a", b"c", hash]).await;
        let incomplete = save(&[b"a", b"b"]).await;
        assert!(matches!(damaged, Err(EtcdApiError::WrongHash)));
        assert!(matches!(incomplete, Err(EtcdApiError::WrongHash)));
    }
}
