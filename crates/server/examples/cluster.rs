//! An application with a cluster of three members inside. One of them is restarted, and misses nothing.
//!
//! Run it with `cargo run -p stentor-server --example cluster`. In production, each instance of the application would
//! run one member, at an address that is known in advance.

use std::error::Error;
use std::net::TcpListener;
use std::path::Path;

use stentor_server::client::KeyRange;
use stentor_server::{Server, ServerBuilder};

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;

    // Members must know each other's addresses before they start. Binding first lets the system choose the ports.
    let mut listeners = Vec::new();
    let mut members = Vec::new();
    for name in ["a", "b", "c"] {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        members.push((name, listener.local_addr()?.to_string()));
        listeners.push((name, listener));
    }

    // No member is ready without a majority, so all are started before any is awaited.
    let mut servers = Vec::new();
    for (name, listener) in listeners {
        let builder = member(name, &members, directory.path());
        servers.push(builder.peer_listener(listener).spawn()?);
    }
    for server in &servers {
        server.ready().await?;
    }

    // Every member sees a write, whichever one has received it.
    let client = servers[0].client();
    let first = client.put("/jobs/1", "queued").await?;
    let job = servers[2]
        .client()
        .get("/jobs/1")
        .await?
        .ok_or("the job is missing")?;
    println!("c has {:?}", job.value_str());

    // Two members are still a majority. If c leads, it hands over before it stops.
    servers.remove(2).shutdown().await?;
    client.put("/jobs/1", "done").await?;

    // The restarted member resumes from its directory, and gets the changes that it missed.
    let restarted = member("c", &members, directory.path()).start().await?;
    let mut events = restarted
        .client()
        .watch(KeyRange::prefix("/jobs/"))
        .from(first)
        .await?
        .into_events();
    for expected in ["queued", "done"] {
        let event = events.next().await.ok_or("the watch has ended")??;
        println!(
            "revision {}: {:?}",
            event.revision(),
            event.kv().value_str()
        );
        assert_eq!(event.kv().value_str(), Some(expected));
    }

    servers.push(restarted);
    for server in servers {
        server.shutdown().await?;
    }
    Ok(())
}

/// Returns the settings of one of the `members`, which keeps its data in a folder of `directory`.
fn member(name: &str, members: &[(&str, String)], directory: &Path) -> ServerBuilder {
    Server::builder()
        .name(name)
        .data_dir(directory.join(name))
        .initial_cluster(members.to_vec())
}
