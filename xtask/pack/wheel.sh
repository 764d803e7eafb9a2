#!/usr/bin/env bash
# Builds the wheel of the Python package, and adds it to the artifacts. `cargo xtask release wheel` runs it.
#
#     xtask/pack/wheel.sh CPU OUT
#
# A wheel for this machine's processor must pass its tests first.
set -euo pipefail

cpu=${1:?needs x86_64 or aarch64}
out=$(realpath -m "${2:?needs a directory}")
repo=$(realpath "$(dirname "$0")/../..")
# shellcheck source=xtask/pack/licenses.sh
source "$repo/xtask/pack/licenses.sh"

# maturin takes the licences from the package's directory.
licenses=$repo/crates/python/LICENSE-THIRD-PARTY
work=$(mktemp -d)
trap 'rm -rf "$work" "$licenses"' EXIT
cd "$repo"
cargo metadata --locked --format-version 1 --filter-platform "$cpu-unknown-linux-gnu" >"$work/metadata.json"
linked_crates stentor-python >"$work/crates.json"
license_texts "$work/crates.json" >"$licenses"

if [[ $cpu == "$(uname -m)" ]]; then
    cargo xtask python --release
else
    cargo xtask python --release --wheel-only --target "$cpu-unknown-linux-gnu"
fi

mkdir -p "$out"
cd "$out"
rm -f stentor-*_"$cpu".whl
cp "$(jq -r .target_directory "$work/metadata.json")"/python/wheel/*.whl .
sha256sum stentor[-_]* >SHA256SUMS
