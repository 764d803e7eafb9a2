#!/usr/bin/env bash
# Runs the image with runc: as its own user, with a read-only root and without capabilities. Needs root.

# shellcheck source=xtask/release/lib/test.sh
source "$(dirname "$0")/../lib/test.sh"
# shellcheck source=xtask/release/lib/artifacts.sh
source "$repo/xtask/release/lib/artifacts.sh"
require jq runc umoci

step "unpacking"
mkdir image
tar -xf "$artifact.oci.tar" -C image
umoci unpack --image "image:$(umoci list --layout image)" bundle
[[ $(ls bundle/rootfs/usr/bin) == $'stentor\nstentorctl' && ! -e bundle/rootfs/bin ]] || fail "it has other programs"
jq --exit-status '.process.user.uid == 65532' bundle/config.json >/dev/null || fail "it runs as another user"

if is_foreign; then
    step "the image is for another processor: its programs only have to find their libraries, under qemu"
    require "qemu-$cpu-static"
    cp "$(command -v "qemu-$cpu-static")" bundle/rootfs/qemu
    chroot bundle/rootfs /qemu /usr/bin/stentor --version
    chroot bundle/rootfs /qemu /usr/bin/stentorctl version
    exit
fi

# Container engines make a volume like this, and provide /etc/hosts.
cp --archive bundle/rootfs/var/lib/stentor volume
printf '127.0.0.1 localhost member\n' >bundle/rootfs/etc/hosts
cp bundle/config.json image.json
container=stentor-test-$SRANDOM
runc=(runc --root "$tmp/runc")
ctl=("${runc[@]}" exec "$container" stentorctl)
trap '"${runc[@]}" delete --force "$container"' EXIT

# start FLAG...
start() {
    jq --arg volume "$tmp/volume" '.root.readonly = true
        | .process += {terminal: false, capabilities: {}, args: (.process.args + $ARGS.positional)}
        | .linux.namespaces |= map(select(.type != "network"))
        | .mounts |= map(if .destination == "/var/lib/stentor" then {destination, source: $volume, options: ["bind"]} else . end)' \
        image.json --args -- "$@" >bundle/config.json
    "${runc[@]}" run --bundle bundle "$container" </dev/null >>stentor.log 2>&1 &
}

stop() {
    "${runc[@]}" kill "$container" TERM
    wait $! || fail "the server ended with status $?"
}

step "without flags"
start
poll 30 "${ctl[@]}" put hello world
"${ctl[@]}" snapshot save backup.snap
stop
[[ -f volume/data/member/identity ]] || fail "the data isn't in the volume"

step "a new container has the data, resolves names, and serves others"
start --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://member:2379
poll 30 has_value hello world "${ctl[@]}" --endpoints member:2379
has_value hello world stentorctl --endpoints 127.0.0.2:2379 || fail "it can't be reached from outside"
stop
