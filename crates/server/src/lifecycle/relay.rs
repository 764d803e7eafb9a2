//! Runs a member as a relay. Its services need no part of this: [`attach`] wraps them.

use std::time::Duration;

use stentor_client::{Client, Secret};
use stentor_relay::requests::Requests;
use stentor_relay::{Relay, Source};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::Failure;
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
    was_damaged: bool,
}

impl CopyLocation {
    #[cfg_attr(not(feature = "rocksdb"), expect(unused_variables))]
    pub(crate) fn lock(relay: &RelayConfig) -> Result<CopyLocation, Failure> {
        Ok(CopyLocation {
            #[cfg(feature = "rocksdb")]
            directory: relay
                .directory
                .as_ref()
                .map(|path| CopyDir::lock(path, &relay.prefix))
                .transpose()?,
            was_damaged: false,
        })
    }

    /// Deletes the copy if a new one helps against the failure that has ended a run. Returns any other failure.
    pub(crate) fn discard(&mut self, failure: Failure) -> Result<(), Failure> {
        let is_unusable = failure.is_damage() || failure.is_too_new();
        if !is_unusable && !matches!(&failure, Failure::Copy(error) if error.needs_new_copy()) {
            return Err(failure);
        }
        #[cfg(feature = "rocksdb")]
        self.directory.iter().try_for_each(CopyDir::remove)?;
        // Otherwise a failing disk would make the source list all of its keys again and again.
        if failure.is_damage() && std::mem::replace(&mut self.was_damaged, true) {
            return Err(failure.unrepaired(
                "this is the second damaged copy: check the disk and the memory of this machine",
            ));
        }
        warn!(error = %failure, "starting again with an empty store");
        Ok(())
    }
}

/// Makes a member a relay of `source`.
pub(crate) fn attach(member: Member, source: Source) -> Member {
    let relay = Relay::new(member.node.clone(), source, member.metrics.relay.clone());
    member.with_requests(&Requests::new(relay))
}

/// Copies the changes of the source, and returns when that can't continue. Never returns if the member is no relay.
pub(crate) async fn copy(member: &Member) -> Failure {
    let Some(requests) = &member.requests else {
        return std::future::pending().await;
    };
    let copying = AbortOnDropHandle::new(tokio::spawn(requests.relay().clone().run()));
    copying.await.map_or(Failure::Panicked, Failure::from)
}

/// Waits until a member that has caught up with its own log may serve clients. Cancel safe.
pub(crate) async fn ready(member: &Member) -> Result<(), Failure> {
    match &member.requests {
        Some(requests) => requests.ready().await,
        None if member.node.view().is_relay() => return Err(Failure::IsCopy),
        None => {}
    }
    Ok(())
}

/// Creates the client for the source. It connects when it is used.
pub(crate) fn source(relay: &RelayConfig) -> Result<Source, stentor_client::Error> {
    // A relay copies whichever cluster replaces its source. It then has that id, so its clients decide for themselves.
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
        let mut tls = match &relay.trusted_ca_file {
            Some(file) => stentor_client::Tls::new().ca_file(file),
            None => stentor_client::Tls::new().native_roots(),
        };
        if let Some((certificate, key)) = &relay.identity {
            tls = tls.identity_files(certificate, key);
        }
        builder = builder.tls(tls);
    }
    if let Some((user, file)) = relay.user.clone() {
        // Read for each login, so that the password can be changed without a restart.
        builder = builder.credentials_from(move || {
            let user = user.clone();
            let file = file.clone();
            async move {
                let password =
                    tokio::task::spawn_blocking(|| std::fs::read_to_string(file)).await??;
                Ok(Secret::password(
                    user,
                    password.trim_end_matches(['\r', '\n']),
                ))
            }
        });
    }
    Ok(Source::new(builder.build()?)
        .with_directory(relay.directory.clone())
        .with_prefix(relay.prefix.clone()))
}

/// Returns the id of the source. Waits until it responds.
pub(crate) async fn cluster_id(source: &Source) -> u64 {
    let mut has_logged = false;
    loop {
        match source.newest().await {
            Ok(newest) => return newest.cluster_id(),
            Err(error) if !std::mem::replace(&mut has_logged, true) => {
                warn!(error = format_args!("{error:#}"), "waiting for the source");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
