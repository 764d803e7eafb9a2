//! A bulk copy: copies all keys with a prefix, as of one revision, to another prefix or cluster.
//!
//! ```text
//! cargo run -p stentor-client --example copy -- 127.0.0.1:2379 /old/ 10.0.0.1:2379 /new/
//! ```

use std::time::Duration;

use stentor_client::request::PutAll;
use stentor_client::{Client, KeyRange, Result, Revision};

/// Time to wait for a server before giving up.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Copies all keys that `from` sees to `to`. Returns their number and the copied revision.
pub(crate) async fn run(from: &Client, to: &Client) -> Result<(usize, Revision)> {
    let from = from.with_call_timeout(CALL_TIMEOUT);
    let to = to.with_call_timeout(CALL_TIMEOUT);

    // Reads page by page, so the data doesn't have to fit into memory.
    let mut pages = from.list(KeyRange::all()).pages();
    let mut copied = 0;
    while let Some(page) = pages.next().await {
        let page = page?;
        copied += page.len();
        let pairs = page.into_iter().map(|pair| pair.into_parts());
        write(to.put_all(pairs)).await?;
    }

    Ok((copied, pages.revision()))
}

/// Writes a page, and repeats it if the outcome is unknown. That is safe, since no other program changes the copy.
async fn write(page: PutAll) -> Result<()> {
    loop {
        match page.clone().await {
            Ok(_) => return Ok(()),
            Err(error) if error.may_have_applied() => {}
            Err(error) => return Err(error),
        }
    }
}

#[tokio::main(flavor = "current_thread")]
#[allow(dead_code, reason = "a test includes this file for the rest of it")]
async fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [from, old, to, new] = &arguments[..] else {
        return Err(
            "usage: copy ENDPOINT[,ENDPOINT...] PREFIX ENDPOINT[,ENDPOINT...] PREFIX".into(),
        );
    };

    let from = Client::connect(from.split(',')).await?.namespaced(old);
    let to = Client::connect(to.split(',')).await?.namespaced(new);

    let (copied, revision) = run(&from, &to).await?;
    println!("{copied} keys copied as of revision {revision}");
    Ok(())
}
