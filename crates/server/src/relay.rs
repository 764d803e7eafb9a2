//! Connects a relay to its source, and prepares the storage for its copy.

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use stentor_client::{Client, ClientBuilder, Secret, Tls};
use stentor_proto::relaypb::status_response::State;
use stentor_relay::requests::Requests;
use stentor_relay::{Promoter, PromotionSettings, Source, client_name};
use tokio::time::timeout;
use tracing::warn;

use crate::config::relay::COPY;
use crate::config::{Config, RelayConfig};
use crate::data_dir::{self, Contents, DataDirError, LOG};
use crate::member::Member;
use crate::private;

/// Name of a copy that is being removed.
const REMOVED: &str = "copy.removed";

/// Name of the last copy that was replaced without knowing whether the source still has its data.
const PREVIOUS: &str = "node.previous";

/// File next to the copy with the prefix of its keys, which is empty if all keys were copied.
const PREFIX: &str = "prefix";

/// Delay before the source is asked again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Reason why a relay can't start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RelayError {
    /// The settings for the source are invalid.
    #[error("can't connect to --source: {0}")]
    Client(#[from] stentor_client::Error),
    /// The directory belongs to a normal member.
    #[error("--data-dir contains the data of a cluster member, which is no copy: choose another directory")]
    OfMember,
    /// The old copy can't be removed.
    #[error("can't remove the old copy of the source: {0}")]
    Remove(#[source] io::Error),
    /// The copy has other keys than those that `--prefix` selects.
    #[error("the copy in --data-dir was created with --prefix={0:?}: use that prefix, or a new directory")]
    OtherPrefix(String),
    /// The prefix of the copy can't be read or written.
    #[error("can't use the file `{PREFIX}` in --data-dir, which must contain the --prefix of the copy: {0}")]
    PrefixFile(#[source] io::Error),
    /// The storage can't be opened.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Creates the client for the source. It connects when it is used.
pub(crate) fn source(config: &Config, relay: &RelayConfig) -> Result<Source, RelayError> {
    let name = client_name(config.advertise_client_urls.first().map_or("", |url| url.as_str()));
    let source = Source::new(client(relay, &relay.source).name(name).build()?);
    Ok(source.with_prefix(relay.prefix.clone()).keep_diverged_copy(relay.keeps_diverged_copy))
}

/// Logs a warning if clients without a certificate can use the relay's certificate for the source.
pub(crate) fn warn_if_exposed(config: &Config, relay: &RelayConfig) {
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

/// Adds the parts of a relay to a member.
pub(crate) fn attach(member: Member, requests: &Requests, relay: &RelayConfig) -> Member {
    let (directory, relay) = (relay.directory.clone(), relay.clone());
    let client = Box::new(move |endpoint: &str| client(&relay, &[endpoint.to_owned()]));
    member
        .with_requests(requests)
        .with_promoter(Promoter::start(requests.clone(), PromotionSettings { directory, client }))
}

/// Waits until a relay can serve clients. If it has a copy but no source, that is the case after `patience`: it
/// still refuses reads, but can be inspected and promoted. Cancel safe.
pub(crate) async fn ready(requests: &Requests, patience: Duration) {
    let relay = requests.relay();
    let mut ready = pin!(requests.ready());
    while timeout(patience.max(RETRY_DELAY), &mut ready).await.is_err() {
        if !matches!(relay.state(), State::Starting | State::Verifying) && relay.node().view().compacted().is_some() {
            warn!("can't reach the source: calls fail until it answers or this relay is promoted");
            return;
        }
    }
}

/// Returns the configuration with the place of the data, if `stentor relay` has created the data directory.
pub(crate) fn locate_data(config: &Config) -> Result<Cow<'_, Config>, DataDirError> {
    if config.relay.is_some() || Contents::of(&config.data_dir, &config.wal_dir)?.is_of_member() {
        return Ok(Cow::Borrowed(config));
    }
    let data_dir = config.data_dir.join(COPY);
    if Contents::of(&data_dir, &data_dir.join(LOG))?.is_new() {
        return Ok(Cow::Borrowed(config));
    }
    let wal_dir = if config.wal_dir == config.data_dir.join(LOG) { data_dir.join(LOG) } else { config.wal_dir.clone() };
    Ok(Cow::Owned(Config { data_dir, wal_dir, ..config.clone() }))
}

/// Returns the settings for connections to some endpoints of the source.
fn client(relay: &RelayConfig, endpoints: &[String]) -> ClientBuilder {
    let mut builder = Client::builder(endpoints).name("stentor-relay");
    if relay.source.iter().any(|endpoint| endpoint.starts_with("https://")) {
        let mut tls = match &relay.trusted_ca_file {
            Some(file) => Tls::new().ca_file(file),
            None => Tls::new().native_roots(),
        };
        if let Some((certificate, key)) = &relay.identity {
            tls = tls.identity_files(certificate, key);
        }
        builder = builder.tls(tls);
    }
    if let Some((user, file)) = relay.user.clone() {
        // Read for each login, so that the password can be changed without a restart.
        builder = builder.credentials_from(move || {
            let (user, file) = (user.clone(), file.clone());
            async move {
                let password = std::fs::read_to_string(&file)?;
                Ok(Secret::password(user, password.trim_end_matches(['\r', '\n'])))
            }
        });
    }
    builder
}

/// Prepares the directory around the copy. An old copy that was being removed is gone afterwards.
pub(crate) fn prepare(config: &Config, relay: &RelayConfig) -> Result<(), RelayError> {
    let Some(directory) = &relay.directory else { return Ok(()) };
    if Contents::of(directory, &directory.join(LOG))?.is_of_member() {
        return Err(RelayError::OfMember);
    }
    data_dir::keep_etcd_out(directory)?;
    private::protect(directory, |name| [COPY, PREVIOUS].contains(&name) || data_dir::holds_data(name));
    finish_removing(directory).map_err(RelayError::Remove)?;
    let has_copy = Contents::of(&config.data_dir, &config.wal_dir)?.holds_keys();
    let prefix = copied_prefix(directory, &relay.prefix, has_copy).map_err(RelayError::PrefixFile)?;
    if prefix == relay.prefix { Ok(()) } else { Err(RelayError::OtherPrefix(prefix)) }
}

/// Returns the prefix with which the copy was created. If there is no copy yet, that is `wanted`.
fn copied_prefix(directory: &Path, wanted: &str, has_copy: bool) -> io::Result<String> {
    let path = directory.join(PREFIX);
    if has_copy {
        return std::fs::read_to_string(&path);
    }
    std::fs::write(&path, wanted)?;
    File::open(&path)?.sync_all()?;
    File::open(directory)?.sync_all()?;
    Ok(wanted.to_owned())
}

/// Removes the copy, after its store was closed. If this is interrupted, the next start finishes it.
pub(crate) fn remove_copy(config: &Config, relay: &RelayConfig) -> Result<(), RelayError> {
    let Some(directory) = &relay.directory else { return Ok(()) };
    remove(directory, &config.data_dir).map_err(RelayError::Remove)
}

/// Renames the copy to [`PREVIOUS`], and deletes any older copy with that name. Its store must be closed.
pub(crate) fn set_copy_aside(config: &Config, relay: &RelayConfig) -> Result<(), RelayError> {
    let Some(directory) = &relay.directory else { return Ok(()) };
    let previous = directory.join(PREVIOUS);
    if previous.try_exists().map_err(RelayError::Remove)? {
        remove(directory, &previous).map_err(RelayError::Remove)?;
    }
    std::fs::rename(&config.data_dir, &previous).map_err(RelayError::Remove)?;
    warn!(path = %previous.display(), "kept the old copy: delete it unless the source has lost data");
    Ok(())
}

/// Removes a copy in `directory`, so that no part of it remains under its name.
fn remove(directory: &Path, copy: &Path) -> io::Result<()> {
    finish_removing(directory)?;
    std::fs::rename(copy, directory.join(REMOVED))?;
    finish_removing(directory)
}

fn finish_removing(directory: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(directory.join(REMOVED)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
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
