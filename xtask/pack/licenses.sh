# shellcheck shell=bash disable=SC2154
# Finds the crates that an artifact links, and their licences. Needs $repo, $cpu, and $work with metadata.json.

# linked_crates PACKAGE...: prints their metadata. Cargo.lock also has the crates of tests, builds and other systems.
linked_crates() {
    (cd "$repo" && cargo tree --locked "${@/#/--package=}" --target "$cpu-unknown-linux-gnu" \
        --edges normal,no-proc-macro --prefix none --format '{p}' --color never) >"$work/tree"
    jq --rawfile tree "$work/tree" '($tree | split("\n") | map(split(" ")[:2] | join(" "))) as $linked
        | .packages | map(select("\(.name) v\(.version)" | IN($linked[]))) | sort_by(.name)' "$work/metadata.json"
}

# license_texts FILE: prints the licences for the output of linked_crates.
license_texts() {
    local crate license dir file
    jq -r '.[] | select(.source) | ["\(.name) \(.version)", .license, (.manifest_path | rtrimstr("/Cargo.toml"))] | @tsv' \
        "$1" | while IFS=$'\t' read -r crate license dir; do
        printf '\n======== %s: %s\n' "$crate" "$license"
        # The second line has the libraries in C and C++. RocksDB is used under the Apache License.
        for file in "$dir"/{LICEN[CS]E,[Ll]icen[cs]e,COPYING,COPYRIGHT,NOTICE}* "$dir"/src/*/LICENSE \
            "$dir"/{rocksdb/LICENSE.*,jemalloc/COPYING,liblz4/lib/LICENSE,aws-lc/{,third_party/*/}LICENSE}; do
            [[ ! -f $file ]] || printf '\n-------- %s\n\n%s\n' "${file#"$dir"/}" "$(<"$file")"
        done
    done
}
