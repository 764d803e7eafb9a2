# shellcheck shell=bash disable=SC2034,SC2154
# Finds what xtask/pack/pack.sh has made, for the tests. Source it after test.sh.
#
# STENTOR_TEST_ARTIFACTS is their directory, as an absolute path. STENTOR_TEST_CPU is x86_64 or aarch64.

artifacts=${STENTOR_TEST_ARTIFACTS:-$repo/target/dist/artifacts}
cpu=${STENTOR_TEST_CPU:-$(uname -m)}
[[ $cpu == aarch64 ]] && arch=arm64 || arch=amd64
sboms=("$artifacts"/stentor-*-linux-"$arch".cdx.json)
[[ -f ${sboms[0]} ]] || fail "$artifacts has nothing for $arch: run cargo xtask dist, or set STENTOR_TEST_ARTIFACTS"
# The path of the archive and the image, without the extension.
artifact=${sboms[0]%.cdx.json}

is_foreign() {
    [[ $cpu != "$(uname -m)" ]]
}

# has_value KEY VALUE STENTORCTL...
has_value() {
    [[ $("${@:3}" get "$1" --print-value-only) == "$2" ]]
}
