#!/bin/sh
# An agent that keeps a file in DIR/tasks for each task below /task/17/, even if it crashes.
# Usage: agent.sh ENDPOINTS DIR
set -eu
prefix=/task/17/
dir=$2

# stentorctl runs this script again for each update.
if [ "$1" != --handle ]; then
    mkdir -p "$dir/tasks" "$dir/stale"
    exec stentorctl --endpoints "$1" watch --prefix "$prefix" --follow --state "$dir/position" \
        -- sh "$0" --handle "$dir" 3>&1 >/dev/null
fi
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
    key=${STENTOR_WATCH_KEY-}
    name=${key#"$prefix"}
    # A name must not lead out of the directory.
    case $name in '' | *[!A-Za-z0-9_-]*) exit 0 ;; esac
    [ ${#name} -le 255 ] || exit 0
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
