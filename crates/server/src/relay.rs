//! Runs a member as a relay. Its services need no part of this: [`attach`] wraps them.

use std::pin::pin;
use std::time::Duration;

use stentor_client::{Client, ClientBuilder, Secret};
use stentor_node::Node;
use stentor_proto::relaypb::status_response::State;
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_relay::requests::Requests;
use stentor_relay::{CopyError, PromotionSettings, Relay, Source, client_name};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::warn;

use crate::config::{Config, RelayConfig};
use crate::instance::Instance;
use crate::member::Member;
use crate::server::Failure;

/// Delay before the source is asked again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Creates the client for the source. It connects when it is used.
pub(crate) fn source(config: &Config, relay: &RelayConfig) -> Result<Source, stentor_client::Error> {
    let name = client_name(config.node.advertise_client_urls.first().map_or("", |url| url.as_str()));
    let source = Source::new(client(relay, &relay.source).name(name).build()?).with_directory(relay.directory.clone());
    Ok(source.with_prefix(relay.prefix.clone()).keep_diverged_copy(relay.keeps_diverged_copy))
}

/// Logs a warning if clients without a certificate can use the relay's certificate for the source.
fn warn_if_exposed(config: &Config, relay: &RelayConfig) {
    let verifies_clients = config.client_tls.as_ref().is_some_and(|tls| tls.trusted_ca.is_some());
    for url in config.listen_client_urls.iter().filter(|url| !url.is_loopback() && url.socket().is_none()) {
        if relay.identity.is_some() && !(url.is_secure() && verifies_clients) {
            warn!(
                url = url.as_str(),
                "clients without a certificate reach the source with --source-cert-file: use https:// with \
                 --trusted-ca-file and --client-cert-auth"
            );
        }
    }
}

/// Makes a member a relay of `source`.
pub(crate) fn attach(instance: Instance, source: Source, config: &Config, relay: &RelayConfig) -> Instance {
    warn_if_exposed(config, relay);
    let relay = relay.clone();
    let settings = PromotionSettings {
        directory: relay.directory.clone(),
        client: Box::new(move |endpoint| client(&relay, &[endpoint.to_owned()])),
    };
    let relay = Relay::new(instance.member.node.clone(), source, instance.metrics.relay.clone());
    instance.map(|member, _| member.with_requests(&Requests::new(relay).with_promotion(settings)))
}

/// Starts to copy the changes of the source, if there is one.
pub(crate) fn start_copying(member: &Member) -> JoinSet<CopyError> {
    member.requests.iter().map(|requests| requests.relay().clone().run()).collect()
}

/// Waits until the relay can't continue its copy. Never returns if there is no relay.
pub(crate) async fn copying_ended(copying: &mut JoinSet<CopyError>, member: &Member) -> Failure {
    match copying.join_next().await {
        // A member that removed its log would forget its votes.
        Some(Ok(error)) if error.needs_new_copy() && member.node.view().members().iter().count() > 1 => match error {
            CopyError::Unverifiable => Failure::UnverifiableCluster,
            error => Failure::OutdatedCluster(error),
        },
        Some(Ok(error)) => error.into(),
        Some(Err(_)) => Failure::Panicked,
        None => std::future::pending().await,
    }
}

/// Returns the failure to act on, once the member has stopped and no promotion can begin any more.
pub(crate) fn after_stop(node: &Node, failure: Failure) -> Failure {
    match failure {
        // Unlike a discarded copy, this one could be promoted until now.
        Failure::Copy(CopyError::Unverifiable) if node.promotion.state().phase() != Phase::Relaying => {
            Failure::PromotedMeanwhile
        }
        failure => failure,
    }
}

/// Waits until a member that has caught up with its own log may serve clients. Cancel safe.
pub(crate) async fn ready(member: &Member, patience: Duration) -> Result<(), Failure> {
    match &member.requests {
        Some(requests) => copy_ready(requests, patience).await,
        // Checked only now, since the log may have contained a promotion.
        None if member.node.view().is_relay() => return Err(Failure::IsCopy),
        None if member.node.view().leases().inherited().len() > 0 => warn!(
            "leases inherited by the promotion don't expire until a member with --source sees them expire there: \
             once the source has stopped for good, run `stentorctl relay detach`"
        ),
        None => {}
    }
    Ok(())
}

/// Waits until a relay can serve clients. If it has a copy but no source, that is the case after `patience`: it
/// still refuses reads, but can be inspected and promoted. Cancel safe.
async fn copy_ready(requests: &Requests, patience: Duration) {
    let relay = requests.relay();
    let mut ready = pin!(requests.ready());
    while timeout(patience.max(RETRY_DELAY), &mut ready).await.is_err() {
        if !matches!(relay.state(), State::Starting | State::Verifying) && relay.node().view().compacted().is_some() {
            warn!("can't reach the source: calls fail until it answers or this relay is promoted");
            return;
        }
    }
}

/// Returns the settings for connections to some endpoints of the source.
fn client(relay: &RelayConfig, endpoints: &[String]) -> ClientBuilder {
    let mut builder = Client::builder(endpoints).name("stentor-relay");
    // Without the feature, the configuration refuses these endpoints.
    #[cfg(feature = "tls")]
    if relay.source.iter().any(|endpoint| endpoint.starts_with("https://")) {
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
                let password = std::fs::read_to_string(&file)?;
                Ok(Secret::password(user, password.trim_end_matches(['\r', '\n'])))
            }
        });
    }
    builder
}

/// Returns the id of the source. Waits until it answers.
pub(crate) async fn cluster_id(source: &Source) -> u64 {
    let mut is_told = false;
    loop {
        match source.newest().await {
            Ok(newest) => return newest.cluster_id(),
            Err(error) if !std::mem::replace(&mut is_told, true) => {
                warn!(%error, "waiting for the source");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
