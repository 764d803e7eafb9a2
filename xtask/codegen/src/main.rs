//! The generators behind `cargo xtask`. They are a separate program, so that they are compiled only when needed.
//! It runs in the root of the workspace.

mod proto;
mod serialize;

use anyhow::{Result, bail};

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["proto"] => proto::update(),
        ["proto", "--check"] => proto::check(),
        ["api", rustdoc_json] => print_api(rustdoc_json),
        _ => bail!("usage: xtask-codegen proto [--check] | api RUSTDOC_JSON"),
    }
}

/// Prints the public items of a crate, one per line.
fn print_api(rustdoc_json: &str) -> Result<()> {
    let api = public_api::Builder::from_rustdoc_json(rustdoc_json)
        .omit_blanket_impls(true)
        .omit_auto_trait_impls(true)
        .omit_auto_derived_impls(true)
        .build()?;
    print!("{api}");
    Ok(())
}
