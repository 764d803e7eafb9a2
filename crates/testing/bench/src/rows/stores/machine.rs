//! What the machine needs for as many bytes as a store of a million keys has, without a server.

use std::fs::File;
use std::io::Write as _;
use std::time::Instant;

use anyhow::Result;
use aws_lc_rs::digest;

use super::million::{VALUE_BYTES, key_count};
use crate::account;
use crate::figures::{Figures, Unit};
use crate::load::keys::pseudo_random;
use crate::rows::large_store::copies::copy_into;
use crate::size::Size;

/// Values in each piece that is hashed or written. Every size of the store is a multiple.
const VALUES_PER_PIECE: u64 = 500;

/// Measures hashing the bytes in memory, and copying them from a file in the page cache.
pub(crate) async fn machine(size: Size) -> Result<Figures> {
    let words = 0..VALUES_PER_PIECE * VALUE_BYTES as u64 / 8;
    let piece: Vec<u8> = words
        .flat_map(|word| pseudo_random(word).to_le_bytes())
        .collect();
    let pieces = key_count(size) / VALUES_PER_PIECE;

    let start = Instant::now();
    let mut hash = digest::Context::new(&digest::SHA256);
    for _ in 0..pieces {
        hash.update(&piece);
    }
    std::hint::black_box(hash.finish());
    let hashing = start.elapsed();

    let source = tempfile::tempdir()?;
    let mut file = File::create(source.path().join("values"))?;
    for _ in 0..pieces {
        file.write_all(&piece)?;
    }
    account::sync_file_system(source.path())?;
    let destination = tempfile::tempdir()?;
    let copying = copy_into(source.path(), destination.path()).await?;

    let mut figures = Figures::default();
    figures.push("hashing with SHA-256", Unit::Seconds, hashing.as_secs_f64());
    figures.push("copying with a sync", Unit::Seconds, copying.as_secs_f64());
    Ok(figures)
}
