//! A job that only the elected leader runs: it sends numbered invoices. Each one is recorded exactly once, even if leaders
//! change in the middle.
//!
//! ```text
//! cargo run -p stentor-client --features coordination --example leader -- 127.0.0.1:2379 this-host
//! etcdctl get --prefix /invoices/
//! ```

use std::time::Duration;

use stentor_client::txn::put;
use stentor_client::{Client, Leadership, Result};

/// Number of the next invoice.
const NEXT: &str = "/next-invoice";

/// Time after which another program takes over if the leader dies.
const TTL: Duration = Duration::from_secs(5);

/// Campaigns, and sends invoices up to number `last` as the leader. Returns when all have been sent.
pub(crate) async fn run(client: &Client, name: &str, last: u32) -> Result<()> {
    let campaign = client.election("/leader/invoices").campaign(name).ttl(TTL);
    // Campaigns again after an outage or a lost leadership. The next leader continues where this one stopped.
    campaign
        .lead(async |leadership| send_invoices(client, name, last, &leadership).await)
        .await
}

async fn send_invoices(
    client: &Client,
    name: &str,
    last: u32,
    leadership: &Leadership,
) -> Result<()> {
    loop {
        let next = client.get(NEXT).await?;
        let number = next
            .and_then(|next| next.value_str()?.parse().ok())
            .unwrap_or(1);
        if number > last {
            return Ok(());
        }

        // Both writes take effect together, and only if this program still leads. Otherwise the transaction fails, and
        // `lead` campaigns again.
        let invoice = put(format!("/invoices/{number:06}"), name);
        let advance_counter = put(NEXT, (number + 1).to_string());
        leadership.txn().then(invoice).then(advance_counter).await?;
    }
}

#[tokio::main(flavor = "current_thread")]
#[allow(dead_code, reason = "a test includes this file for the rest of it")]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let endpoints = arguments
        .next()
        .unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let name = arguments.next().unwrap_or_else(|| "somebody".to_owned());

    let client = Client::connect(endpoints.split(',')).await?;
    run(&client, &name, 100).await
}
