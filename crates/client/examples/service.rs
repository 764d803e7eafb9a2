//! Service registration and discovery: registers an instance, and shows all instances whenever they change.
//!
//! ```text
//! cargo run -p stentor-client --features coordination --example service -- 127.0.0.1:2379 one 10.0.0.1:80
//! cargo run -p stentor-client --features coordination --example service -- 127.0.0.1:2379 two 10.0.0.2:80
//! ```
//!
//! To connect gRPC clients to the instances, use the feature `discovery`.

use std::time::Duration;

use stentor_client::{Client, KeyRange};

/// Prefix of the instances' keys.
const INSTANCES: &str = "/services/web/";

/// Time after which an instance disappears if it dies.
const TTL: Duration = Duration::from_secs(5);

/// Registers an instance, and passes the addresses of all instances to `show`, until the future is dropped.
pub(crate) async fn run(
    client: &Client,
    name: &str,
    address: &str,
    mut show: impl FnMut(Vec<String>),
) -> stentor_client::Result<()> {
    // Registers the instance again if its lease has expired during an outage.
    let registration = client
        .register(format!("{INSTANCES}{name}"), address)
        .ttl(TTL)
        .await?;

    let instances = client.reflect(KeyRange::prefix(INSTANCES)).start();
    let (_, mut changes) = instances.subscribe();
    loop {
        tokio::select! {
            changed = changes.changed() => changed?,
            error = registration.failed() => return Err(error),
        };

        let snapshot = instances.snapshot();
        let addresses = snapshot.iter().filter_map(|instance| instance.value_str());
        show(addresses.map(str::to_owned).collect());
    }
}

#[tokio::main(flavor = "current_thread")]
#[allow(dead_code, reason = "a test includes this file for the rest of it")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [endpoints, name, address] = &arguments[..] else {
        return Err("usage: service ENDPOINT[,ENDPOINT...] NAME ADDRESS".into());
    };

    let client = Client::connect(endpoints.split(',')).await?;
    tokio::select! {
        ended = run(&client, name, address, |instances| println!("{instances:?}")) => ended?,
        _ = tokio::signal::ctrl_c() => {}
    }

    // Removes the instance immediately, not after its TTL.
    if let Err(error) = client.close().await {
        eprintln!("{error:#}");
    }
    Ok(())
}
