//! Hot configuration: applies new settings while the program runs.
//!
//! ```text
//! cargo run -p stentor-client --features json --example config -- 127.0.0.1:2379
//! etcdctl put /config/app '{"limit":20,"greeting":"Hello"}'
//! ```

use serde::{Deserialize, Serialize};
use stentor_client::Client;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) limit: u32,
    pub(crate) greeting: String,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            limit: 100,
            greeting: "Welcome".to_owned(),
        }
    }
}

/// Passes the settings to `apply`, now and after each change, until the client is closed.
pub(crate) async fn run(
    client: &Client,
    mut apply: impl FnMut(Settings),
) -> stentor_client::Result<()> {
    // Fails if the current settings are invalid. Later, a typo is logged, and the last good settings remain.
    let mut settings = client.json::<Settings>("/config/").latest("app").await?;

    loop {
        let current = settings.borrow_and_update().clone()?;
        match current {
            Some(entry) => apply(entry.value().clone()),
            None => apply(Settings::default()),
        }

        if settings.changed().await.is_err() {
            return Ok(());
        }
    }
}

#[tokio::main(flavor = "current_thread")]
#[allow(dead_code, reason = "a test includes this file for the rest of it")]
async fn main() -> stentor_client::Result<()> {
    let endpoints = std::env::args()
        .nth(1)
        .unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let client = Client::connect(endpoints.split(',')).await?;

    run(&client, |settings| println!("{settings:?}")).await
}
