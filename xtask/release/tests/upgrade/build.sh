#!/usr/bin/env bash
# Builds the server of the next release from a copy of this tree and next.patch, and prints its path.
set -euo pipefail

repo=$(realpath "$(dirname "$0")/../../../..")
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
cd "$repo"
target=$(cargo metadata --no-deps --format-version 1 | jq -r .target_directory)
git ls-files -z --cached --others --exclude-standard |
    tar -c --null --files-from - --ignore-failed-read | tar -xC "$copy"
[[ ! -e .cargo/native.toml ]] || cp .cargo/native.toml "$copy/.cargo"

cd "$copy"
git apply xtask/release/tests/upgrade/next.patch
# The build shares compiled dependencies with this tree, but must replace nothing of it. Another version keeps its
# crates apart, and another target directory its programs.
sed -i -E '/^(version|stentor-.*path) = /s/(version = "[^"]*)"/\1-next"/' Cargo.toml
export CARGO_BUILD_BUILD_DIR=$target CARGO_TARGET_DIR=$target/next
cargo run --package xtask-codegen --bin xtask-codegen -- proto >&2
cargo build --package stentor-server --bin stentor >&2
echo "$CARGO_TARGET_DIR/debug/stentor"
