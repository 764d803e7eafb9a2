#!/usr/bin/env bash
# Packs programs that are already built into everything that a release has. `cargo xtask dist` runs it.
#
#     xtask/pack/pack.sh PROGRAMS [OUT]
#
# PROGRAMS is a directory with stentor and stentorctl. OUT is target/dist/artifacts by default.
set -euo pipefail
umask 022

# The oldest libraries that the programs must work with. docs/guides/install.md promises them.
glibc=2.34
glibcxx=3.4.30 # Comes with GCC 12.

fail() {
    echo "error: $*" >&2
    exit 1
}

(($# == 1 || $# == 2)) || fail "usage: $0 PROGRAMS [OUT]"
for tool in cargo apt-get dpkg-deb help2man jq readelf umoci; do
    command -v $tool >/dev/null || fail "packing needs $tool, which is not on the PATH"
done
programs=$(realpath "$1")
[[ -x $programs/stentor && -x $programs/stentorctl ]] || fail "$programs must have both stentor and stentorctl"
repo=$(realpath "$(dirname "$0")/../..")

case $(LC_ALL=C readelf --file-header "$programs/stentor") in
*X86-64*) cpu=x86_64 arch=amd64 ;;
*AArch64*) cpu=aarch64 arch=arm64 ;;
*) fail "$programs/stentor is neither for x86-64 nor for aarch64" ;;
esac
emulator=() objcopy=objcopy
if [[ $cpu != "$(uname -m)" ]]; then
    emulator=("qemu-$cpu-static" -L "/usr/$cpu-linux-gnu") objcopy=$cpu-linux-gnu-objcopy
    command -v "${emulator[0]}" >/dev/null || fail "packing for $cpu needs the package qemu-user-static"
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
(cd "$repo" && cargo metadata --locked --format-version 1 --filter-platform "$cpu-unknown-linux-gnu") >"$work/metadata.json"
version=$(jq -r '.packages[] | select(.name == "stentor-server").version' "$work/metadata.json")
out=$(realpath -m "${2:-$(jq -r .target_directory "$work/metadata.json")/dist/artifacts}")
name=stentor-$version-linux-$arch
# The same programs and the same commit result in the same files.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repo" log -1 --format=%ct)} LC_ALL=C.UTF-8
created=$(date --utc --date="@$SOURCE_DATE_EPOCH" +%FT%TZ)
# The content of the archive, from which the package and the image take their files.
files=$work/$name

make_tar() {
    tar --create --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner --owner=0 --group=0 "$@"
}

# check_libraries PROGRAM
check_libraries() {
    local limit newest others
    for limit in "GLIBC_$glibc" "GLIBCXX_$glibcxx"; do
        newest=$({ readelf --version-info "$1" && echo "$limit"; } | grep -oE "\b${limit%_*}_[0-9.]+" | sort -V | tail -n 1)
        [[ $newest == "$limit" ]] || fail "$1 needs $newest, but must work with $limit: build it on Debian 12"
    done
    others=$(readelf --dynamic "$1" | grep NEEDED | grep -vE '\[(libc|libm|libgcc_s|libstdc\+\+|ld-linux-.*)\.so' || true)
    [[ -z $others ]] || fail "$1 needs libraries that the package and the image don't have:"$'\n'"$others"
}

add_programs() {
    local program
    mkdir -p "$files" "$work/$name-debug" "$work/run"
    for program in stentor stentorctl; do
        check_libraries "$programs/$program"
        "$objcopy" --only-keep-debug "$programs/$program" "$work/$name-debug/$program.debug"
        "$objcopy" --strip-all --remove-section=.comment --add-gnu-debuglink="$work/$name-debug/$program.debug" \
            "$programs/$program" "$files/$program"
        printf '#!/bin/sh\nexec %s "%s" "$@"\n' "${emulator[*]}" "$files/$program" >"$work/run/$program"
        chmod 755 "$files/$program" "$work/run/$program"
    done
    PATH=$work/run:$PATH
    [[ $(stentor --version) == *"Stentor Version: $version"$'\n'* ]] || fail "$programs/stentor isn't version $version"
    [[ $(stentorctl version) == *"version: $version"$'\n'* ]] || fail "$programs/stentorctl isn't version $version"
}

# add_manual SUMMARY PROGRAM [COMMAND...]: adds its page, and those of the commands that its help lists.
add_manual() {
    local summary=$1 page="${*:2}" command about
    page=${page// /-}
    COLUMNS=1000 help2man --no-info --name="$summary" --source="Stentor $version" --version-string="$version" \
        --help-option="${*:3} --help | sed '2,/^$/ s/^ *stentor /  or:  stentor /'" "$2" |
        sed "s/^\(.TH \)[A-Z]*/\1${page^^}/; s/^$2 \\\\- /$page \\\\- /" >"$files/man/$page.1"
    while read -r command about; do
        [[ $command == help ]] || add_manual "$about" "${@:2}" "$command"
    done < <(COLUMNS=1000 "${@:2}" --help | sed -n '/^Commands.*:$/,/^$/ s/^  \([a-z]\)/\1/p')
}

add_documents() {
    mkdir "$files"/{man,completions,monitoring}
    add_manual "key-value store that speaks the etcd v3 protocol" stentor
    add_manual "command-line client of Stentor and etcd" stentorctl
    stentorctl completion bash >"$files/completions/stentorctl"
    stentorctl completion zsh >"$files/completions/_stentorctl"
    stentorctl completion fish >"$files/completions/stentorctl.fish"
    install -m 644 -t "$files" "$repo"/{CHANGELOG.md,LICENSE-APACHE,LICENSE-MIT} "$repo"/deploy/systemd/stentor.{service,yml}
    install -m 644 -t "$files/monitoring" "$repo"/deploy/{prometheus/stentor.rules.yml,grafana/stentor.json}
}

add_components() {
    linked_crates stentor-server stentor-cli >"$work/crates.json"
    jq --from-file "$repo/xtask/pack/sbom.jq" --rawfile lock "$repo/Cargo.lock" --arg version "$version" \
        --arg created "$created" "$work/crates.json" >"$files/sbom.cdx.json"
    license_texts "$work/crates.json" >"$files/LICENSE-THIRD-PARTY"
}

# shellcheck source=xtask/pack/debian.sh
source "$repo/xtask/pack/debian.sh"
# shellcheck source=xtask/pack/image.sh
source "$repo/xtask/pack/image.sh"
# shellcheck source=xtask/pack/licenses.sh
source "$repo/xtask/pack/licenses.sh"

add_programs
add_documents
add_components
mkdir "$work/out"
make_tar --gzip --file "$work/out/$name.tar.gz" -C "$work" "$name"
make_tar --gzip --file "$work/out/$name-debug.tar.gz" -C "$work" "$name-debug"
cp "$files/sbom.cdx.json" "$work/out/$name.cdx.json"
pack_debian "$work/out"
pack_image "$work/out/$name.oci.tar"

# The files for other processors stay, so that one SHA256SUMS covers a release.
mkdir -p "$out"
cd "$out"
rm -f stentor-*-linux-"$arch"[.-]* stentor_*_"$arch".deb
mv "$work"/out/* .
sha256sum stentor[-_]* >SHA256SUMS
du --si --apparent-size "$out"/stentor*"$arch"*
