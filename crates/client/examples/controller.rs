//! A controller, which keeps a route for each site. Sites are configured in the store; their routes are derived from them.
//!
//! ```text
//! cargo run -p stentor-client --features json --example controller -- 127.0.0.1:2379
//! etcdctl put /sites/blog '{"host":"10.0.0.1","port":8080}'
//! etcdctl get /routes/blog
//! etcdctl put /config/scheme '"https"'
//! ```

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use stentor_client::controller::Next;
use stentor_client::{Client, Entry};

#[derive(Serialize, Deserialize)]
pub(crate) struct Site {
    pub(crate) host: String,
    pub(crate) port: u16,
}

/// Runs until `shutdown` completes. Of several programs, one does the work, and another one takes over if it dies.
pub(crate) async fn run(client: &Client, shutdown: impl Future + Send + 'static) -> stentor_client::Result<()> {
    let sites = client.json::<Site>("/sites/");
    let routes = client.json::<String>("/routes/");
    // A missing or invalid value means the default.
    let scheme = client.json::<String>("/config/").latest("scheme").allow_invalid().await?;
    let controller = sites
        .controller()
        .concurrency(16)
        .while_leading(&client.election("/leader/routes"))
        .rerun_when_changed(&scheme)
        .shutdown(shutdown)
        // Removes the routes of sites that were deleted while no controller ran.
        .on_start(async |sites, _| {
            for route in &routes.list().await? {
                if !sites.contains_key(route.pair().key()) {
                    routes.delete(route.pair().key()).await?;
                }
            }
            Ok(())
        });
    // A failed run is retried, so errors can simply be returned.
    let route = async |site: Arc<Entry<Site>>, _| {
        let scheme = scheme.borrow().as_ref().map_or_else(|| "http".to_owned(), |scheme| scheme.value().clone());
        routes.put(site.pair().key(), &format!("{scheme}://{}:{}", site.host, site.port)).await?;
        Ok(Next::on_change())
    };
    let cleanup = async |site: Arc<Entry<Site>>, _| {
        routes.delete(site.pair().key()).await?;
        Ok(())
    };
    controller.run_with_cleanup(route, cleanup).await
}

#[tokio::main(flavor = "current_thread")]
#[allow(dead_code, reason = "a test includes this file for the rest of it")]
async fn main() -> stentor_client::Result<()> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let client = Client::connect(endpoints.split(',')).await?;
    let ended = run(&client, tokio::signal::ctrl_c()).await;
    if let Err(error) = client.close().await {
        eprintln!("{error}");
    }
    ended
}
