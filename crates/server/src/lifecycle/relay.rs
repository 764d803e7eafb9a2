//! Runs a member as a relay, which keeps a *copy* of the keys of another cluster, its *source*. The member's services
//! are unaware of this: [`attach`] wraps them.

use std::time::Duration;

use stentor_client::{Client, Secret};
use stentor_node::{Node, StartError};
use stentor_proto::storagepb::Identity;
use stentor_relay::requests::RelayLayer;
use stentor_relay::{CopyError, Relay, SourceCluster};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::ServerFailure;
use super::data::MemberData;
use crate::config::RelayConfig;
#[cfg(feature = "rocksdb")]
use crate::data_dir::CopyDir;
use crate::member::Member;

/// Delay before the source is asked again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The location of a relay's copy, which outlasts the runs of its member.
pub(crate) struct CopyLocation {
    /// `None` if the copy is in memory.
    #[cfg(feature = "rocksdb")]
    directory: Option<CopyDir>,
    /// True once a damaged copy was replaced.
    was_damaged: bool,
}

impl CopyLocation {
    #[cfg_attr(not(feature = "rocksdb"), expect(unused_variables))]
    pub(crate) fn lock(relay: &RelayConfig) -> Result<CopyLocation, ServerFailure> {
        Ok(CopyLocation {
            #[cfg(feature = "rocksdb")]
            directory: match &relay.directory {
                Some(path) => Some(CopyDir::lock(path, &relay.prefix)?),
                None => None,
            },
            was_damaged: false,
        })
    }

    /// Deletes the copy if starting with an empty one fixes `failure`. Otherwise returns the failure as an error.
    pub(crate) fn discard(&mut self, failure: ServerFailure) -> Result<(), ServerFailure> {
        let new_copy_helps = match &failure {
            ServerFailure::Copy(error) => error.needs_new_copy(),
            other => other.is_damage() || other.is_too_new(),
        };
        if !new_copy_helps {
            return Err(failure);
        }

        #[cfg(feature = "rocksdb")]
        if let Some(directory) = &self.directory {
            directory.remove()?;
        }

        // Only one damaged copy is replaced, or a failing disk would make the source list all keys again and again.
        if failure.is_damage() && std::mem::replace(&mut self.was_damaged, true) {
            return Err(failure.unrepaired(
                "this is the second damaged copy: check the disk and the memory of this machine",
            ));
        }

        warn!(error = %failure, "starting again with an empty store");
        Ok(())
    }
}

/// Returns the new cluster id of a relay's source, if its migration from etcd is what has ended a run.
pub(crate) fn migrated_to(failure: &ServerFailure) -> Option<u64> {
    match failure {
        ServerFailure::Copy(CopyError::Migrated { cluster_id }) => Some(*cluster_id),
        _ => None,
    }
}

/// Gives a relay the new cluster id of its source, for its next run. A crash between the two writes looks like damage,
/// and so costs a new copy.
pub(super) fn change_cluster(
    node: &Node,
    data: &dyn MemberData,
    cluster_id: u64,
) -> Result<(), ServerFailure> {
    let identity = Identity {
        cluster_id,
        ..*node.identity()
    };
    node.store()
        .set_identity(&identity)
        .map_err(StartError::from)?;
    data.record_cluster(cluster_id)
}

/// Makes a member a relay of `source`.
pub(crate) fn attach(member: Member, source: SourceCluster) -> Member {
    let relay = Relay::new(member.node.clone(), source, member.metrics.relay.clone());
    member.with_requests(&RelayLayer::new(relay))
}

/// Copies the source's changes until that fails. Never returns if the member isn't a relay.
pub(crate) async fn copy(member: &Member) -> ServerFailure {
    let Some(requests) = &member.requests else {
        return std::future::pending().await;
    };

    let copying = AbortOnDropHandle::new(tokio::spawn(requests.relay().clone().run()));
    copying
        .await
        .map_or(ServerFailure::Panicked, ServerFailure::from)
}

/// Waits until a relay's copy can serve clients. Returns at once for a normal member, with an error if its store is a
/// relay's copy. Cancel safe.
pub(crate) async fn ready(member: &Member) -> Result<(), ServerFailure> {
    match &member.requests {
        Some(requests) => requests.ready().await,
        None if member.node.view().is_relay() => return Err(ServerFailure::IsCopy),
        None => {}
    }
    Ok(())
}

/// Creates the client for the source. It connects when it is used.
pub(crate) fn source(relay: &RelayConfig) -> Result<SourceCluster, stentor_client::Error> {
    // If another cluster replaces the source, the relay copies that cluster and reports its id. The relay's clients
    // then decide for themselves whether to accept the replacement.
    let mut builder = Client::builder(&relay.source)
        .name("stentor-relay")
        .accept_replaced_cluster();

    // Without the feature, the configuration refuses these endpoints.
    #[cfg(feature = "tls")]
    if relay
        .source
        .iter()
        .any(|endpoint| endpoint.starts_with("https://"))
    {
        builder = builder.tls(source_tls(relay));
    }

    if let Some((user, file)) = relay.user.clone() {
        // The file is read for each login, so that the password can be changed without a restart.
        builder = builder.credentials_from(move || {
            let user = user.clone();
            let file = file.clone();
            async move {
                let read = || stentor_conventions::password::read(file);
                let password = tokio::task::spawn_blocking(read).await??;
                Ok(Secret::password(user, password))
            }
        });
    }

    Ok(SourceCluster::new(builder.build()?)
        .with_directory(relay.directory.clone())
        .with_prefix(relay.prefix.clone()))
}

#[cfg(feature = "tls")]
fn source_tls(relay: &RelayConfig) -> stentor_client::Tls {
    let tls = match &relay.trusted_ca_file {
        Some(file) => stentor_client::Tls::new().ca_file(file),
        None => stentor_client::Tls::new().native_roots(),
    };

    match &relay.identity {
        Some((certificate, key)) => tls.identity_files(certificate, key),
        None => tls,
    }
}

/// Returns the cluster id of the source, retrying until the source responds.
pub(crate) async fn cluster_id(source: &SourceCluster) -> u64 {
    let mut has_logged = false;
    loop {
        match source.newest().await {
            Ok(newest) => return newest.cluster_id(),
            Err(error) if !has_logged => {
                has_logged = true;
                warn!(error = format_args!("{error:#}"), "waiting for the source");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
