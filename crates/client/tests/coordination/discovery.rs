//! Calls through a channel that follows the registered instances.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use stentor_client::Client;
use stentor_testkit::TestServer;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Channel;
use tonic_health::ServingStatus;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Time limit on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

const NAMES: [&str; 3] = ["a", "b", "c"];

/// An instance of a service that knows its own name.
struct Instance {
    address: String,
    serving: JoinHandle<()>,
}

impl Instance {
    async fn start(name: &'static str) -> Result<Instance> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let (reporter, service) = tonic_health::server::health_reporter();
        reporter
            .set_service_status(name, ServingStatus::Serving)
            .await;
        let server = tonic::transport::Server::builder().add_service(service);
        let serving = tokio::spawn(async move {
            // Ends with the test.
            let _ = server
                .serve_with_incoming(TcpListenerStream::new(listener))
                .await;
        });
        Ok(Instance { address, serving })
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

/// Returns the name of the instance that serves a call, or `None` if the call fails.
async fn responder(channel: &Channel) -> Option<&'static str> {
    let mut client = HealthClient::new(channel.clone());
    // Balancing is random, and an instance knows only its own name: try names until an instance knows the name.
    for name in NAMES.iter().cycle().take(100) {
        let request = HealthCheckRequest {
            service: (*name).to_owned(),
        };
        match client.check(request).await {
            Ok(_) => return Some(name),
            Err(status) if status.code() == tonic::Code::NotFound => {}
            Err(_) => return None,
        }
    }
    None
}

/// Calls until exactly these instances respond.
async fn until_served_by(channel: &Channel, names: &[&str]) -> Result {
    let due = Instant::now() + TIMEOUT;
    let expected = names.iter().copied().collect::<BTreeSet<_>>();
    loop {
        let mut seen = BTreeSet::new();
        for _ in 0..30 {
            seen.extend(responder(channel).await);
        }
        if seen == expected {
            return Ok(());
        }
        if Instant::now() >= due {
            return Err(format!("{seen:?} respond instead of {expected:?}").into());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn channels_follow_the_registered_instances() -> Result {
    let store = TestServer::start().await?;
    let [a, b, c] = [
        Instance::start("a").await?,
        Instance::start("b").await?,
        Instance::start("c").await?,
    ];
    let register = async |client: &Client, name: &str, instance: &Instance| {
        client
            .register(format!("/services/test/{name}"), &instance.address)
            .await
    };
    let services = store.client();
    let first = register(&services, "a", &a).await?;
    let client = store.client();
    let channel = stentor_client::discovery::channel(&client, "/services/test/").await?;
    until_served_by(&channel, &["a"]).await?;
    let second = register(&services, "b", &b).await?;
    until_served_by(&channel, &["a", "b"]).await?;
    first.close().await?;
    until_served_by(&channel, &["b"]).await?;

    // An invalid address is ignored.
    store.put("/services/test/x", "not an address").await?;
    // Without any instance, and without the store, the last one is kept.
    second.close().await?;
    store.unreachable();
    until_served_by(&channel, &["b"]).await?;
    store.reachable();
    let _third = register(&services, "c", &c).await?;
    until_served_by(&channel, &["c"]).await?;
    client.close().await?;
    until_served_by(&channel, &["c"]).await
}
