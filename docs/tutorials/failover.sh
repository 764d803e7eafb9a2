#!/usr/bin/env bash
# Starts three members, a writer and a watcher, kills each member in turn, and checks that the watcher has seen every write.
# A second watcher, of a quiet key, is away meanwhile, and must be able to resume after a compaction.
#
#     failover.sh [SERVER [CLIENT]]    stentor and stentorctl by default; try etcd and etcdctl
#
# It uses the ports 23791 to 23793 and 23801 to 23803, and leaves nothing behind.
set -euo pipefail

PATH=$PATH:${CARGO_TARGET_DIR:-$(CDPATH='' cd "$(dirname "$0")/../.." && pwd)/target}/serve
server=${1:-stentor}
client=${2:-stentorctl}
dir=$(mktemp -d)
cd "$dir"
trap 'exec 2>/dev/null; jobs -p | xargs kill -9 || true; wait; rm -rf "$dir"' EXIT
for program in "$server" "$client"; do
    command -v "$program" >/dev/null || { echo "$program isn't on the PATH: see the README" >&2 && exit 1; }
done

# Settings that are meant for another cluster must not apply here.
unset "${!ETCD@}" "${!STENTOR@}"
export ETCDCTL_ENDPOINTS=127.0.0.1:23791,127.0.0.1:23792,127.0.0.1:23793

start() {
    "$server" --name "m$1" \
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
quiet_is_done() { grep -x after quiet.log || ! kill -0 "$quiet"; }

for port in 2379{1..3} 2380{1..3}; do
    if (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then echo "port $port is in use" >&2 && exit 1; fi
done
for member in 1 2 3; do start $member; done
for member in 1 2 3; do wait_for grep 'ready to serve' m$member.log; done

"$client" put quiet before >/dev/null
"$client" watch quiet --rev=1 >quiet.log 2>&1 &
quiet=$!
wait_for grep -x before quiet.log
# Paused, it can't learn of newer revisions, and has to resume where it is now.
kill -STOP $quiet

"$client" watch counter --rev=1 --write-out=json >events 2>watcher.log &
# A write may fail when its member dies, or while the others elect a leader.
until [[ -e stop ]]; do "$client" put counter tick --command-timeout=1s || true; done >writer.log 2>&1 &
writer=$!
wait_for has_seen 50

for member in 1 2 3; do
    echo "kill -9 member $member, after event $(seen)"
    { kill -9 "${members[member]}" && wait "${members[member]}"; } 2>/dev/null || true
    wait_for has_seen $(($(seen) + 50))
    start $member
    wait_for "$client" endpoint health
done

touch stop
wait $writer
written=$("$client" get counter --write-out=json | versions)
wait_for has_seen "$written"
diff <(seq "$written") <(versions <events)
echo "$written writes, $(seen) events: none lost, none repeated, all in order"

"$client" compaction "$("$client" get counter --write-out=json | grep -o '"revision":[0-9]*' | cut -d: -f2)"
# This reads from each member, so all have applied the compaction afterwards.
wait_for "$client" endpoint health
kill -CONT $quiet
"$client" put quiet after >/dev/null
wait_for quiet_is_done
grep -qx after quiet.log || { tail -n 2 quiet.log && echo "the quiet watcher was cancelled" && exit 1; } >&2
echo "the quiet watcher, away since revision 2, has resumed and received the next change"
