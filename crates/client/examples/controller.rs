//! A controller, which keeps a route for each site. Sites are configured in the store; their routes are derived from them,
//! and repaired if somebody changes them. Only the leader can write routes.
//!
//! ```text
//! cargo run -p stentor-client --features controller,json --example controller -- 127.0.0.1:2379
//! etcdctl put /sites/blog '{"host":"10.0.0.1","port":8080}'
//! etcdctl del /routes/blog
//! etcdctl get /routes/blog
//! etcdctl put /config/scheme '"https"'
//! ```

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stentor_client::controller::{Context, Next};
use stentor_client::typed::Collection;
use stentor_client::{Client, Entry, Result, Snapshot};
use tokio::sync::watch;

#[derive(Serialize, Deserialize)]
pub(crate) struct Site {
    pub(crate) host: String,
    pub(crate) port: u16,
}

struct RoutingState {
    routes: Collection<String>,
    scheme: watch::Receiver<Result<Option<Arc<Entry<String>>>>>,
}

/// Runs until `shutdown` completes. Of several programs, one does the work, and another one takes over if it dies.
pub(crate) async fn run(client: &Client, shutdown: impl Future + Send + 'static) -> Result<()> {
    let routes = client.json::<String>("/routes/");
    // A missing or invalid value means the default.
    let scheme = client
        .json::<String>("/config/")
        .latest("scheme")
        .allow_invalid()
        .await?;

    let controller = client
        .json::<Site>("/sites/")
        .controller()
        .concurrency(16)
        .while_leading(&client.election("/leader/routes"))
        .owns(&routes)
        .rerun_when_changed(&scheme)
        .with_state(RoutingState { routes, scheme })
        .on_start(remove_orphans)
        .shutdown(shutdown);
    controller.run_with_cleanup(route, remove_route).await
}

/// A failed run is retried, so errors can simply be returned.
async fn route(site: Arc<Entry<Site>>, context: Context<RoutingState>) -> Result<Next> {
    let RoutingState { routes, scheme } = context.state();
    let configured = scheme.borrow().clone()?;
    let scheme = match &configured {
        Some(entry) => entry.value(),
        None => "http",
    };
    let url = format!("{scheme}://{}:{}", site.host, site.port);

    // The server refuses this write if another program has become the leader, however late it arrives.
    context.fenced(routes)?.put(site.key(), &url).await?;
    Ok(Next::on_change())
}

async fn remove_route(site: Arc<Entry<Site>>, context: Context<RoutingState>) -> Result<()> {
    let routes = context.fenced(&context.state().routes)?;
    routes.delete(site.key()).await?;
    Ok(())
}

/// Removes the routes of sites that were deleted while no controller ran.
async fn remove_orphans(
    sites: Snapshot<Entry<Site>>,
    context: Context<RoutingState>,
) -> Result<()> {
    let routes = context.fenced(&context.state().routes)?;
    for route in &routes.list().await? {
        if !sites.contains_key(route.key()) {
            routes.delete(route.key()).await?;
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
#[allow(dead_code, reason = "a test includes this file for the rest of it")]
async fn main() -> Result<()> {
    let endpoints = std::env::args()
        .nth(1)
        .unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let client = Client::connect(endpoints.split(',')).await?;

    let ended = run(&client, tokio::signal::ctrl_c()).await;
    if let Err(error) = client.close().await {
        eprintln!("{error:#}");
    }
    ended
}
