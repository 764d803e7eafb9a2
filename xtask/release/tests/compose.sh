#!/usr/bin/env bash
# Lets Docker Compose resolve compose.yaml, and runs its services as processes, each with its own address and volumes.

time_limit=120
# shellcheck source=xtask/release/lib/test.sh
source "$(dirname "$0")/../lib/test.sh"
require docker-compose jq nsenter

STENTOR_IMAGE='' docker-compose --file "$repo/deploy/compose/compose.yaml" config --format json >config.json
setting() { jq -r ".services.$1 | $2" config.json; }
[[ $(stentor --version) == *"$(setting m1 '.image | ltrimstr("stentor:")')"* ]] || fail "the image's tag is outdated"

mount -t tmpfs none /run
touch hosts
mount --bind hosts /etc/hosts
ip link add compose up type bridge
ip address add 10.0.0.254/24 dev compose
for n in 1 2 3; do
    ip netns add m$n
    ip link add veth$n master compose up type veth peer eth0 netns m$n
    printf '%s\n' "address add 10.0.0.$n/24 dev eth0" "link set eth0 up" "link set lo up" | ip -n m$n -batch -
    echo "10.0.0.$n m$n" >>hosts
done

declare -A pids
start() {
    local variables command mounts
    mapfile -t variables < <(setting "$1" '.environment | to_entries[] | "\(.key)=\(.value)"')
    mapfile -t command < <(setting "$1" '.command[]')
    mounts=$(setting "$1" '.volumes[] | "mkdir -p volumes/\(.source) \(.target); mount --bind volumes/\(.source) \(.target)"')
    # ETCD_DATA_DIR is set by the image.
    nsenter --net="/run/netns/$1" unshare --mount sh -ec \
        "mount -t tmpfs none /var/lib; mount -t tmpfs none /var/backups; $mounts; exec env -i \"\$@\"" - \
        PATH="$PATH" ETCD_DATA_DIR=/var/lib/stentor/data "${variables[@]}" stentor "${command[@]}" &>>"$1.log" &
    pids[$1]=$!
}

wait_until_healthy() {
    local check
    for service in m1 m2 m3; do
        mapfile -t check < <(setting $service '.healthcheck.test[1:][]')
        poll 60 nsenter --net=/run/netns/$service "${check[@]}"
    done
}

step "The services form a cluster, and take backups"
for service in m1 m2 m3; do start $service; done
wait_until_healthy
stentorctl --endpoints m1:2379 put greeting hello
poll 30 compgen -G 'volumes/backups/m1-*.snap'
! grep unrecognized ./*.log || fail "a variable has no effect"

step "After a restart, one of them has lost its volume"
kill "${pids[@]}"
wait
rm -r volumes/m3
for service in m3 m2 m1; do start $service; done
wait_until_healthy
[[ $(stentorctl --endpoints m3:2379 get greeting --print-value-only) == hello ]] || fail "m3 lacks the key"
step "Passed"
