//! A service with 2,000 watches: each user has an inbox, and receives every message in order. All watches share a few
//! connections, and resume after an outage.
//!
//! ```text
//! cargo run -p stentor-client --example watches -- 127.0.0.1:2379
//! etcdctl put /inbox/7 hello
//! ```

use stentor_client::{Client, KeyRange, Result, Revision};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// A message for a user.
pub(crate) type Message = (usize, String);

/// Delivers all messages that arrive after a revision, until the client is closed.
pub(crate) async fn run(
    client: &Client,
    users: usize,
    after: Revision,
    deliver: mpsc::UnboundedSender<Message>,
) -> Result<()> {
    let mut inboxes = JoinSet::new();
    for user in 0..users {
        inboxes.spawn(inbox(client.clone(), user, after, deliver.clone()));
    }

    // Dropping the set ends the other watches.
    match inboxes.join_next().await {
        Some(Ok(ended)) => ended,
        Some(Err(_)) | None => Ok(()),
    }
}

async fn inbox(
    client: Client,
    user: usize,
    after: Revision,
    deliver: mpsc::UnboundedSender<Message>,
) -> Result<()> {
    // The watch resumes after an outage. An error means that messages may be missing, since their history was compacted.
    let mut messages = client
        .watch(KeyRange::key(format!("/inbox/{user}")))
        .after(after)
        .await?
        .into_events();

    while let Some(message) = messages.next().await {
        let text = String::from_utf8_lossy(message?.kv().value()).into_owned();
        if deliver.send((user, text)).is_err() {
            break;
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
    let inboxes = client.list(KeyRange::prefix("/inbox/")).limit(1).await?;
    let now = inboxes.revision();

    let (deliver, mut messages) = mpsc::unbounded_channel();
    let show = async {
        while let Some((user, message)) = messages.recv().await {
            println!("user {user}: {message}");
        }
        Ok(())
    };

    tokio::select! {
        ended = run(&client, 2000, now, deliver) => ended,
        ended = show => ended,
    }
}
