//! Compiles `proto/` to Rust without protoc. The result is checked in.

use std::path::Path;

use anyhow::{Context, Result, bail};
use prost::Message;

const GENERATED: &str = "crates/proto/src/generated";

/// The protocol files, both etcd's and our own.
const FILES: &[&str] = &[
    "mvccpb/kv.proto",
    "authpb/auth.proto",
    "etcdserverpb/rpc.proto",
    "v3lockpb/lock.proto",
    "v3electionpb/election.proto",
    "stentor/relay/v1/relay.proto",
    "stentor/freeze/v1/freeze.proto",
    "stentor/history/v1/history.proto",
    "stentor/introspection/v1/introspection.proto",
    "stentor/storage/v1/storage.proto",
    "stentor/peer/v1/peer.proto",
];

/// Messages with passwords or tokens.
const SECRET: &[&str] = &[
    "authpb.User",
    "etcdserverpb.AuthenticateRequest",
    "etcdserverpb.AuthenticateResponse",
    "etcdserverpb.AuthUserAddRequest",
    "etcdserverpb.AuthUserChangePasswordRequest",
    "stentor.storage.v1.Login",
];

pub(crate) fn update() -> Result<()> {
    generate(Path::new(GENERATED))
}

/// Fails if the generated code is outdated.
pub(crate) fn check() -> Result<()> {
    let fresh = std::env::temp_dir().join(format!("stentor-proto-{}", std::process::id()));
    std::fs::create_dir_all(&fresh)?;
    let result = generate(&fresh).and_then(|()| compare(&fresh, Path::new(GENERATED)));
    std::fs::remove_dir_all(&fresh)?;
    result
}

fn generate(out: &Path) -> Result<()> {
    let descriptors = protox::compile(FILES, ["proto"])?;

    // Reflection uses the file descriptors without comments.
    let mut bare = descriptors.clone();
    for file in &mut bare.file {
        file.source_code_info = None;
    }
    std::fs::write(out.join("descriptors.bin"), bare.encode_to_vec())?;

    let mut prost = tonic_prost_build::Config::new();
    prost.bytes(["."]);
    // The messages with passwords and tokens have their own `Debug`, so that no log can contain these.
    prost.skip_debug(SECRET);
    crate::serialize::derive(&descriptors, &mut prost);

    tonic_prost_build::configure()
        .client_mod_attribute(".", "#[cfg(feature = \"client\")]")
        .server_mod_attribute(".", "#[cfg(feature = \"server\")]")
        .out_dir(out)
        .compile_fds_with_config(descriptors, prost)
        .context("cannot compile proto/")
}

fn compare(fresh: &Path, checked_in: &Path) -> Result<()> {
    let expected = file_names(fresh)?;
    if file_names(checked_in)? != expected {
        bail!(
            "{} contains unexpected files: run `cargo xtask proto`",
            checked_in.display()
        );
    }

    for name in expected {
        if std::fs::read(fresh.join(&name))? != std::fs::read(checked_in.join(&name))? {
            bail!(
                "{} is outdated: run `cargo xtask proto`",
                name.to_string_lossy()
            );
        }
    }

    println!("proto: current");
    Ok(())
}

/// Returns the sorted names of the files in a directory.
fn file_names(dir: &Path) -> Result<Vec<std::ffi::OsString>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        names.push(entry?.file_name());
    }
    names.sort();
    Ok(names)
}
