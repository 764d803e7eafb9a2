#!/usr/bin/env bash
# Builds and runs two examples from the packages that would be published, and from nothing else of this repository.
#
# The projects are outside the workspace and get none of its settings, so cargo builds RocksDB as it does for a user.
# The builds need the registry, and share STENTOR_TEST_TARGET (by default target/packages).

set -euo pipefail
repo=$(realpath "$(dirname "$0")/../../..")
STENTOR_TEST_TARGET=$(realpath -m "${STENTOR_TEST_TARGET:-$repo/target/packages}")
export STENTOR_TEST_TARGET CARGO_TARGET_DIR=$STENTOR_TEST_TARGET

# Unpacks the package of each published crate into the current directory, and lets them stand in for the registry's.
unpack_packages() {
    local names name
    mapfile -t names < <(cargo metadata --manifest-path "$repo/Cargo.toml" --no-deps --format-version 1 |
        jq -r '.packages[] | select(.publish != []) | .name')
    # The step `publish` builds each package.
    rm -rf "$CARGO_TARGET_DIR/package"
    cargo package --quiet --locked --no-verify --manifest-path "$repo/Cargo.toml" "${names[@]/#/--package=}"

    echo '[patch.crates-io]' >patch.toml
    for name in "${names[@]}"; do
        mkdir "$name"
        tar -xmf "$CARGO_TARGET_DIR/package/$name"-[0-9]*.crate -C "$name" --strip-components 1
        echo "$name.path = \"$PWD/$name\"" >>patch.toml
    done
}

# build CRATE EXAMPLE [DEPENDENCY]: builds an example of a package as a project of its own.
build() {
    echo "[${SECONDS}s] building the example $2 of $1"
    cargo new --quiet --vcs none "$2"
    cp "$1/examples/$2.rs" "$2/src/main.rs"
    printf '%s\n' "$1 = \"*\"" "${3:-}" | cat - patch.toml >>"$2/Cargo.toml"
    CARGO_PROFILE_DEV_DEBUG=false timeout 3600 cargo build --quiet --manifest-path "$2/Cargo.toml"
}

# The library runs this script again, without a network.
if [[ -z ${STENTOR_TEST_TMP:-} ]]; then (
    # `cargo xtask` has put these settings of the clone into the environment.
    unset ROCKSDB_LIB_DIR PROTOC
    projects=$(mktemp -d)
    trap 'rm -rf "$projects"' EXIT
    cd "$projects"

    unpack_packages
    build stentor-client agent 'tokio = { version = "1", features = ["macros", "rt"] }'
    build stentor-watch resume
); fi

# shellcheck source=xtask/release/lib/test.sh
source "$repo/xtask/release/lib/test.sh"
PATH=$CARGO_TARGET_DIR/debug:$PATH

step "the agent starts a task"
stentor --data-dir server 2>server.log &
poll 30 stentorctl put /task/17/first water
ETCDCTL_ENDPOINTS=127.0.0.1:2379 agent state >agent.log 2>&1 &
poll 30 test -e state/tasks/first

step "the agent catches up after it was killed"
kill -KILL $!
wait $! 2>/dev/null || true
stentorctl del /task/17/first >/dev/null
stentorctl put /task/17/second feed >/dev/null
ETCDCTL_ENDPOINTS=127.0.0.1:2379 agent state >>agent.log 2>&1 &
poll 30 test -e state/tasks/second
poll 30 test ! -e state/tasks/first

step "the embedded store bills each order once"
resume store order tea milk
resume store bill >invoices.log
resume store bill >>invoices.log
[[ $(wc -l <invoices.log) == 2 ]] || fail "expected two invoices"
