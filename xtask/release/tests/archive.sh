#!/usr/bin/env bash
# Checks the checksums and the SBOM, and runs the programs of the archive under qemu.

# shellcheck source=xtask/release/lib/test.sh
source "$(dirname "$0")/../lib/test.sh"
# shellcheck source=xtask/release/lib/artifacts.sh
source "$repo/xtask/release/lib/artifacts.sh"
require jq readelf

step "checksums"
(cd "$artifacts" && sha256sum --check --strict --quiet SHA256SUMS)
[[ $(grep -c "$arch" "$artifacts/SHA256SUMS") == 5 ]] || fail "SHA256SUMS doesn't have all five files"
tar -xf "$artifact.tar.gz" --strip-components 1

step "the SBOM has what is linked, and nothing else"
cmp sbom.cdx.json "$artifact.cdx.json"
jq --exit-status '.components | (["rocksdb", "jemalloc", "tokio", "stentor-cli"] - map(.name) == [])
    and all(.name | IN("divan", "bindgen", "windows-sys") | not)
    and all(select(.name == "tokio").hashes[0].content | length == 64)' sbom.cdx.json >/dev/null
grep -q '^-------- rocksdb/LICENSE.Apache' LICENSE-THIRD-PARTY || fail "the licence of RocksDB is missing"

step "the programs are stripped"
[[ $(readelf --sections stentor stentorctl) != *@(.symtab|.debug_info|.debug_line)* ]] || fail "they have symbols"

step "a write survives kill -9"
require "qemu-$cpu-static"
emulator=("qemu-$cpu-static")
if is_foreign; then
    emulator+=(-L "/usr/$cpu-linux-gnu")
fi
if [[ $cpu == x86_64 ]]; then
    # This processor has x86-64-v2 and nothing newer.
    emulator+=(-cpu Nehalem)
fi
ctl=("${emulator[@]}" ./stentorctl --command-timeout 30s)
for round in first second; do
    "${emulator[@]}" ./stentor --data-dir data 2>>stentor.log &
    poll 120 "${ctl[@]}" put $round yes
    has_value first yes "${ctl[@]}" || fail "the value is lost"
    "${ctl[@]}" snapshot save $round.snap
    kill -KILL $!
    wait $! 2>/dev/null || true
done
