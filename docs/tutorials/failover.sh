#!/usr/bin/env bash
# Starts three members, a writer and a watcher, kills each member in turn, and checks that the watcher has seen every write.
# It uses the ports 23791 to 23793 and 23801 to 23803, and leaves nothing behind.
set -euo pipefail

PATH=$PATH:${CARGO_TARGET_DIR:-$(CDPATH='' cd "$(dirname "$0")/../.." && pwd)/target}/serve
command -v stentorctl >/dev/null || { echo "stentorctl is missing: 'cargo xtask serve' builds it" >&2 && exit 1; }
dir=$(mktemp -d)
cd "$dir"
trap 'exec 2>/dev/null; jobs -p | xargs kill -9 || true; wait; rm -rf "$dir"' EXIT

# Settings that are meant for another cluster must not apply here.
unset "${!ETCD@}" "${!STENTOR@}"
export ETCDCTL_ENDPOINTS=127.0.0.1:23791,127.0.0.1:23792,127.0.0.1:23793

start() {
    stentor --name "m$1" \
        --listen-client-urls "http://127.0.0.1:2379$1" --advertise-client-urls "http://127.0.0.1:2379$1" \
        --listen-peer-urls "http://127.0.0.1:2380$1" --initial-advertise-peer-urls "http://127.0.0.1:2380$1" \
        --initial-cluster m1=http://127.0.0.1:23801,m2=http://127.0.0.1:23802,m3=http://127.0.0.1:23803 >"m$1.log" 2>&1 &
    members[$1]=$!
}

wait_for() {
    local deadline=$((SECONDS + 60))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || { tail -n 3 ./*.log && echo "timed out: $*" && exit 1; } >&2
        sleep 0.1
    done
}

# The version of a key counts its writes, so the watcher must see 1, 2, 3 and so on.
versions() { grep -o '"version":[0-9]*' | cut -d: -f2; }
seen() { versions <events | tail -n 1; }
has_seen() { (($(seen) >= $1)); }

for port in 2379{1..3} 2380{1..3}; do
    if (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then echo "port $port is in use" >&2 && exit 1; fi
done
for member in 1 2 3; do start $member; done
for member in 1 2 3; do wait_for grep 'ready to serve' m$member.log; done

stentorctl watch counter --rev=1 --write-out=json >events 2>watcher.log &
# A write may fail when its member dies, or while the others elect a leader.
until [[ -e stop ]]; do stentorctl put counter tick --command-timeout=1s || true; done >writer.log 2>&1 &
writer=$!
wait_for has_seen 50

for member in 1 2 3; do
    echo "kill -9 member $member, after event $(seen)"
    { kill -9 "${members[member]}" && wait "${members[member]}"; } 2>/dev/null || true
    wait_for has_seen $(($(seen) + 50))
    start $member
    wait_for stentorctl endpoint health
done

touch stop
wait $writer
written=$(stentorctl get counter --write-out=json | versions)
wait_for has_seen "$written"
diff <(seq "$written") <(versions <events)
echo "$written writes, $(seen) events: none lost, none repeated, all in order"
