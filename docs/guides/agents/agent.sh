#!/bin/sh
# An agent that keeps a file in DIR/tasks for each task below /task/17/, even if it crashes.
# Usage: agent.sh DIR
# stentorctl takes the endpoints, certificates and user from ETCDCTL_ENDPOINTS, ETCDCTL_CERT_DIR and so on.
set -eu
# The tasks are as confidential as their keys in the store.
umask 077

# stentorctl runs this script again for each update.
if [ "${1-}" != --handle ]; then
    [ $# = 1 ] || { echo "usage: agent.sh DIR" >&2; exit 2; }
    mkdir -p "$1/tasks" "$1/stale"
    # This may fail for a file that the handler of an earlier run is just removing.
    chmod -R go= "$1/tasks" "$1/stale" || true
    exec stentorctl watch --prefix /task/17/ --follow --state "$1/position" \
        -- sh "$0" --handle "$1" 3>&1 >/dev/null
fi
dir=$2
# stentorctl's own output is discarded above, so print to the original one.
exec >&3

# A task may be started or stopped more than once. Its value is on standard input.
start() {
    cat >"$dir/tasks/$1"
    echo "start $1"
}

stop() {
    rm -f "$dir/tasks/$1"
    echo "stop $1"
}

case $STENTOR_WATCH_EVENT in
reset)
    # All tasks follow. Those that don't have been withdrawn.
    for task in "$dir"/tasks/*; do
        [ -e "$task" ] || continue
        : >"$dir/stale/${task##*/}"
    done
    ;;
put | delete)
    # The rest of the key after the prefix, encoded so that it can't lead out of the directory.
    name=$STENTOR_WATCH_FILE_NAME
    if [ -z "$name" ]; then
        printf 'skipping %.100s: its name is empty or too long for a file\n' "${ETCD_WATCH_KEY-a key}" >&2
        exit 0
    fi
    if [ "$STENTOR_WATCH_EVENT" = put ]; then start "$name"; else stop "$name"; fi
    rm -f "$dir/stale/$name"
    ;;
synced)
    for task in "$dir"/stale/*; do
        [ -e "$task" ] || continue
        stop "${task##*/}"
        rm "$task"
    done
    ;;
esac
