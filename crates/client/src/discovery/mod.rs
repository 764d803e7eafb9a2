//! Service discovery for gRPC clients: a [`Channel`] of tonic that balances over the instances of a service, as registered
//! in Stentor or etcd.
//!
//! ```no_run
//! # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
//! // In each instance of the service:
//! let registration = client.register("/services/greeter/1", "10.0.0.1:50051").await?;
//!
//! // In its clients:
//! let channel = stentor_client::discovery::channel(&client, "/services/greeter/").await?;
//! # Ok(())
//! # }
//! ```
//!
//! The channel is given to the generated client, for example `GreeterClient::new(channel)`. It follows the registrations
//! until all of its clones are dropped:
//!
//! - New instances receive calls immediately. Instances that are no longer registered are removed after 2 seconds, or up
//!   to 10 seconds if others follow. An instance should therefore continue to serve for some seconds after it has closed
//!   its registration. Calls in progress continue.
//! - If the store can't be reached, or the client is closed, the channel keeps the last known instances. It also keeps
//!   them if all registrations disappear within these seconds, for example because all leases have expired during an
//!   outage, until there is a new one.
//! - The channel also keeps its instances after an error that [needs an operator](crate#errors-in-the-background). That is
//!   logged; to handle it, use [`channel_from`].
//! - An instance that dies remains registered until its TTL ends. Calls to it fail with `Unavailable` and should be
//!   retried. If its host dies or is disconnected, calls in progress fail within 35 seconds; see [`channel`].
//! - Before the first instance is registered, calls wait. Set a timeout for them.

mod instances;

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc::Sender;
use tokio::time::Instant;
use tonic::transport::channel::Change;
use tonic::transport::{Channel, Endpoint};

use crate::discovery::instances::Instances;
use crate::reason::BoxError;
use crate::transport::sleep_until;
use crate::{Client, Entry, IntoBytes, KeyRange, KeyValue, Reflector, Result};

/// Capacity of the queue of endpoint changes. tonic applies them only when the channel is called.
const QUEUED_CHANGES: usize = 1024;

/// Timeout for connections to instances.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time without data after which a connection with open calls is checked by a ping, and the maximum time until the
/// response. Without pings, a call to a dead host would never end.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a channel that balances over all instances below a prefix. Each key is an instance, and its value an address:
/// `host:port`, or a URL.
///
/// Waits until the instances are known, for as long as the store can't be reached.
///
/// While calls are open and an instance sends nothing, the channel sends it an HTTP/2 ping every 30 seconds. If there is no
/// response within 5 seconds, the calls fail with `Unavailable`. Servers based on tonic accept these pings. The gRPC
/// servers for Go, Java and C++ by default accept one every 5 minutes, and close the connection after a few more: calls
/// that receive no data for about two minutes then fail. For such calls, allow the pings on the server (in Go with
/// `keepalive.EnforcementPolicy`), or set a longer interval with [`channel_with`].
///
/// # Errors
/// Returns the errors of [`Reflector::ready`].
///
/// # Cancel safety
/// Dropping the future cancels the request, which has no side effects.
pub async fn channel(client: &Client, prefix: impl IntoBytes) -> Result<Channel> {
    channel_with(client, prefix, endpoint).await
}

/// Like [`channel`], for registrations with other values, or endpoints with TLS or other options.
///
/// ```no_run
/// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
/// use std::time::Duration;
///
/// use tonic::transport::Endpoint;
///
/// let channel = stentor_client::discovery::channel_with(&client, "/services/greeter/", |instance| {
///     let endpoint = Endpoint::from_shared(format!("http://{}", instance.value_str().unwrap_or_default()))?;
///     let endpoint = endpoint.connect_timeout(Duration::from_secs(5)).timeout(Duration::from_secs(2));
///     // Notices dead hosts.
///     let endpoint = endpoint.http2_keep_alive_interval(Duration::from_secs(30));
///     Ok::<_, tonic::transport::Error>(endpoint.keep_alive_timeout(Duration::from_secs(5)))
/// })
/// .await?;
/// # Ok(())
/// # }
/// ```
///
/// The endpoints have only the options that the function sets: without an interval for keepalive pings, calls to a dead host
/// end only with their timeout.
///
/// If the function returns an error, the instance keeps its previous endpoint, and the error is logged.
///
/// # Errors
/// Returns the errors of [`channel`].
///
/// # Cancel safety
/// The same as for [`channel`].
pub async fn channel_with<E, F>(
    client: &Client,
    prefix: impl IntoBytes,
    endpoint: F,
) -> Result<Channel>
where
    E: Into<BoxError>,
    F: Fn(&KeyValue) -> std::result::Result<Endpoint, E> + Send + Sync + 'static,
{
    let registered = client
        .reflect(KeyRange::prefix(prefix))
        .decode(endpoint)
        .start();
    channel_from(&registered).await
}

/// Like [`channel`], for the instances in a reflector, which tells when they are no longer updated.
///
/// ```no_run
/// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
/// # async fn work(_: tonic::transport::Channel) {}
/// use stentor_client::{KeyRange, discovery};
///
/// let instances = client.reflect(KeyRange::prefix("/services/greeter/")).decode(discovery::endpoint).start();
/// let channel = discovery::channel_from(&instances).await?;
/// tokio::select! {
///     () = work(channel) => Ok(()),
///     error = instances.failed() => Err(error),
/// }
/// # }
/// ```
///
/// # Errors
/// Returns the errors of [`channel`].
///
/// # Cancel safety
/// The same as for [`channel`].
pub async fn channel_from(registered: &Reflector<Entry<Endpoint>>) -> Result<Channel> {
    registered.ready().await?;
    let (channel, changes) = Channel::balance_channel(QUEUED_CHANGES);
    tokio::spawn(forward(registered.clone(), changes));
    Ok(channel)
}

/// Creates the endpoint of an instance with its address as the value, as [`channel`] does.
///
/// # Errors
/// Returns an error if the value is neither `host:port` nor a URL.
pub fn endpoint(instance: &KeyValue) -> std::result::Result<Endpoint, BoxError> {
    let address = std::str::from_utf8(instance.value())?.trim();
    let url = if address.contains("://") {
        address.to_owned()
    } else {
        format!("http://{address}")
    };

    let endpoint = Endpoint::from_shared(url)?.connect_timeout(CONNECT_TIMEOUT);
    Ok(endpoint
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT))
}

/// Forwards changes of the instances to a channel, until the channel is dropped.
async fn forward(registered: Reflector<Entry<Endpoint>>, channel: Sender<Change<Bytes, Endpoint>>) {
    let (mut current, mut changes) = registered.subscribe();
    let mut instances = Instances::default();

    loop {
        let by_key = current
            .iter()
            .map(|entry| (entry.key(), (entry.pair().value(), entry.value())))
            .collect();
        for change in instances.update(&by_key, Instant::now()) {
            if channel.send(change).await.is_err() {
                return;
            }
        }

        tokio::select! {
            () = channel.closed() => return,
            () = sleep_until(instances.removal_due()) => {}
            changed = changes.changed() => {
                if let Err(error) = changed && registered.status().ended {
                    tracing::warn!(
                        error = format_args!("{error:#}"),
                        "the instances of a service are no longer updated"
                    );
                    return;
                }
            }
        }
        current = registered.snapshot();
    }
}

#[cfg(test)]
mod tests {
    use hyper_util::rt::TokioIo;
    use stentor_testkit::TestServer;
    use tokio::io::AsyncWriteExt as _;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;

    /// An HTTP/2 frame with the server's settings, which are empty.
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

    #[tokio::test(start_paused = true)]
    async fn calls_to_a_dead_host_end() {
        let store = TestServer::start().await.unwrap();
        store.put("/s/a", "10.0.0.1:80").await.unwrap();
        let instance = store.client().get("/s/a").await.unwrap().unwrap();

        // Accepts the connection, and then neither sends nor closes anything.
        let (near, mut far) = tokio::io::duplex(1 << 16);
        far.write_all(&SETTINGS).await.unwrap();
        let mut connection = Some(TokioIo::new(near));
        let connector = tower::service_fn(move |_| {
            let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
            std::future::ready(connection.take().ok_or(refused))
        });

        let channel = endpoint(&instance)
            .unwrap()
            .connect_with_connector(connector)
            .await
            .unwrap();
        let mut client = HealthClient::new(channel);

        let call = client.check(HealthCheckRequest::default());
        let response = tokio::time::timeout(Duration::from_secs(3600), call)
            .await
            .expect("a response");
        assert_eq!(response.unwrap_err().code(), tonic::Code::Unavailable);
    }
}
