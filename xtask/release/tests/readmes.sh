#!/usr/bin/env bash
# Builds and runs the first example in the README of each library, in a new project outside the workspace.
#
#     xtask/release/tests/readmes.sh [CRATE...]
#
# A project gets only what the `cargo add` lines of the README's `sh` blocks add; `../stentor` is this repository.
# The builds need the registry, and share STENTOR_TEST_TARGET (by default target/readmes). They use the RocksDB of
# `cargo xtask native` if there is one, unless STENTOR_TEST_STOCK is set.

set -euo pipefail
crates=$(realpath "$(dirname "$0")/../../../crates")
export CARGO_TARGET_DIR=${STENTOR_TEST_TARGET:-$crates/../target/readmes}

name_of() {
    sed -n 's/^name = "\(.*\)"/\1/p' "$1/Cargo.toml" | head -n 1
}

declare -A directories
for directory in "$crates"/*; do
    if [[ -f $directory/src/lib.rs && $directory != */cli ]] && ! grep -q '^publish = false' "$directory/Cargo.toml"; then
        directories[$(name_of "$directory")]=$directory
    fi
done
mapfile -t names < <(if (($#)); then printf '%s\n' "$@"; else printf '%s\n' "${!directories[@]}" | sort; fi)

# build CRATE: creates the project in the current directory, and builds it.
build() {
    local readme=${directories[$1]:?there is no library $1}/README.md words config=()
    cargo new --quiet --vcs none "readme-$1"
    cd "readme-$1"
    awk '/^```/ && inside { exit } inside; /^```rust(,no_run)?$/ { inside = 1 }' "$readme" >src/main.rs
    if ! grep -q 'fn main' src/main.rs; then
        echo "FAILED: $readme has no complete example" >&2
        exit 1
    fi
    while read -ra words; do
        cargo add --quiet "${words[@]:2}"
    done < <(awk '/^```rust/ { exit } /^```/ { inside = /^```sh$/ } inside && /^cargo add /' "$readme" | sed 's/ --dev//')
    if [[ -f $crates/../.cargo/native.toml && -z ${STENTOR_TEST_STOCK:-} ]]; then
        config=(--config "$crates/../.cargo/native.toml")
    fi
    CARGO_PROFILE_DEV_DEBUG=false timeout 3600 cargo build --quiet "${config[@]}"
}

# The library runs this script again, without a network.
if [[ -z ${STENTOR_TEST_TMP:-} ]]; then
    : "${STENTOR_TEST_SERVER:?set it to the path of stentor}" "${STENTOR_TEST_CTL:?set it to the path of stentorctl}"
    CARGO_TARGET_DIR=$(realpath -m "$CARGO_TARGET_DIR")
    export STENTOR_TEST_TARGET=$CARGO_TARGET_DIR
    projects=$(mktemp -d)
    trap 'rm -rf "$projects"' EXIT
    ln -s "$(dirname "$crates")" "$projects/stentor"
    for name in "${names[@]}"; do
        echo "[${SECONDS}s] building the example of $name"
        (
            cd "$projects"
            build "$name"
        )
    done
    rm -rf "$projects"
    trap - EXIT
fi

# shellcheck source=xtask/release/lib/test.sh
source "$crates/../xtask/release/lib/test.sh"

# The addresses that the examples connect to.
for host in 1 2 3; do
    ip address add "10.0.0.$host/32" dev lo
done
stentor --data-dir server --listen-client-urls http://10.0.0.1:2379,http://10.0.0.2:2379,http://10.0.0.3:2379 \
    --advertise-client-urls http://10.0.0.1:2379 --listen-peer-urls http://127.0.0.1:12380 2>server.log &
poll 30 stentorctl --endpoints 10.0.0.1:2379 endpoint health

for name in "${names[@]}"; do
    step "running the example of $name"
    mkdir "$tmp/$name"
    cd "$tmp/$name"
    if [[ $name == stentor-client ]]; then
        # It watches for ever.
        "$CARGO_TARGET_DIR/debug/readme-$name" >"$tmp/$name.log" 2>&1 &
        stentorctl --endpoints 10.0.0.1:2379 put /task/17/1 water >/dev/null
        poll 30 grep -q '^start /task/17/1' "$tmp/$name.log"
    else
        timeout 60 "$CARGO_TARGET_DIR/debug/readme-$name" >"$tmp/$name.log" 2>&1 || fail "the example of $name"
    fi
done
step "all ${#names[@]} examples have run"
