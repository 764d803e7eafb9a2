//! Plays the scenes with a reflector: keeps the file in its argument equal to the keys that have changed.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use stentor_client::{ClientBuilder, KeyRange};

const PREFIX: &str = "/task/17/";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let file = PathBuf::from(std::env::args_os().nth(1).context("name a file")?);
    let client = ClientBuilder::from_env()?.build()?;
    let copy = client.reflect(KeyRange::prefix(PREFIX)).start();
    let (_, mut changes) = copy.subscribe();

    let mut lines = BTreeMap::new();
    loop {
        let changed = match changes.changed().await {
            Ok(changed) => changed,
            Err(error) => {
                ensure!(!copy.status().ended, error);
                eprintln!("{error:#}");
                continue;
            }
        };

        for (key, pair) in changed {
            let name = BASE64_STANDARD.encode(&key[PREFIX.len()..]);
            match pair {
                Some(pair) => lines.insert(
                    key,
                    format!("{name} {}\n", BASE64_STANDARD.encode(pair.value())),
                ),
                None => lines.remove(&key),
            };
        }

        let new = file.with_extension("new");
        fs::write(&new, lines.values().map(String::as_str).collect::<String>())?;
        fs::rename(new, &file)?;
    }
}
