//! Emulates protoc's command line with protox, for the build scripts of the crates raft-proto and etcd-client.

use std::path::PathBuf;

use anyhow::{Context, Result};

/// Handles the arguments of prost-build and protobuf-build: `-o FILE`, `-I DIR` or `-IDIR` (or `--descriptor_set_out`,
/// `--proto_path`), and files. Ignores other flags.
fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let mut out = None;
    let mut includes = Vec::new();
    let mut files = Vec::new();

    while let Some(argument) = arguments.next() {
        if let Some(path) = argument.strip_prefix("--descriptor_set_out=") {
            out = Some(PathBuf::from(path));
        } else if let Some(path) = argument.strip_prefix("--proto_path=") {
            includes.push(PathBuf::from(path));
        } else if argument == "-o" {
            out = arguments.next().map(PathBuf::from);
        } else if argument == "-I" {
            includes.extend(arguments.next().map(PathBuf::from));
        } else if let Some(path) = argument.strip_prefix("-I") {
            includes.push(PathBuf::from(path));
        } else if argument == "--version" {
            // protobuf-build checks for this format of the version.
            println!("libprotoc 3.27.0");
            return Ok(());
        } else if !argument.starts_with('-') {
            files.push(PathBuf::from(argument));
        }
    }
    let out = out.context("no output file: pass -o FILE")?;

    let mut compiler = protox::Compiler::new(&includes)?;
    compiler
        .include_imports(true)
        .include_source_info(true)
        .open_files(&files)?;

    // Includes custom options, for which the typed set has no fields.
    let set = compiler.encode_file_descriptor_set();
    std::fs::write(&out, set).with_context(|| format!("cannot write {}", out.display()))
}
